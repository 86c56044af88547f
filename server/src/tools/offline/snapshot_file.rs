//! Writes or opens a snapshot file, and says why if it is packed, truncated or damaged.
//!
//! Not here: the file format (`ballast_storage::bolt`).

use std::fs::File;
use std::io::{Read as _, Write as _};
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread;

use anyhow::{Context as _, bail};
use ballast_storage::bolt::etcd::{self, MetaEntry};
use ballast_storage::bolt::{self, BoltFile, Trailer};
use ballast_storage::mvcc::Store;
use ballast_storage::{Revision, StorageError};

use crate::runtime::progress::Progress;

/// Each packing with the offset and the bytes of its mark. A snapshot begins with eight zeros, and
/// its first page is empty after byte 80.
const MARKS: [(&str, usize, &[u8]); 8] = [
    ("age", 0, b"age-encryption.org/"),
    ("gzip", 0, b"\x1f\x8b"),
    ("zip", 0, b"PK\x03\x04"),
    ("zstd", 0, b"\x28\xb5\x2f\xfd"),
    ("xz", 0, b"\xfd7zXZ\0"),
    ("bzip2", 0, b"BZh"),
    ("lz4", 0, b"\x04\x22\x4d\x18"),
    ("tar", 257, b"ustar"),
];
const HEAD_BYTES: u64 = 512;
const CHUNK_BYTES: usize = 1 << 20;
const HASHING: &str = "checking the hash";

/// Why a file is refused. The texts about its hash are etcdutl's.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("snapshot missing hash but --skip-hash-check=false")]
    MissingHash,
    #[error("expected sha256 {expected}, got {got}")]
    WrongHash { expected: String, got: String },
    #[error("{} is packed with {}: unpack it first, or use `ballast restore --from`", .0.display(), .1)]
    Packed(PathBuf, &'static str),
}

/// Opens a file that is a snapshot and has the right hash.
pub(crate) fn open_verified(path: &Path) -> anyhow::Result<BoltFile> {
    read_verified(path, Ok)
}

/// Like [`open_verified`], but has `read` work on the file [`while_hashing`] it.
pub(crate) fn read_verified<T>(
    path: &Path,
    read: impl FnOnce(BoltFile) -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    refuse_packed(path)?;
    let file = open_complete(path)?;
    match while_hashing(path, || read(file)) {
        Err(FileError::MissingHash) => bail!(
            "{} has no hash: it is truncated, or is etcd's database without its log",
            path.display()
        ),
        checked => checked.with_context(|| format!("{} is damaged", path.display()))?,
    }
}

/// Opens a file that has all of its pages, with or without a hash.
pub(crate) fn open_complete(path: &Path) -> anyhow::Result<BoltFile> {
    let not_a_snapshot = || format!("{} is not a complete snapshot", path.display());
    let file = BoltFile::open(path).with_context(not_a_snapshot)?;
    file.bucket(etcd::KEY.as_bytes())?
        .with_context(not_a_snapshot)?;
    Ok(file)
}

/// Writes a snapshot of `store` to `file`, which is at `path`. `step` names that work for the user.
pub(crate) fn write(store: &Store, file: &mut File, path: &Path, step: &str) -> anyhow::Result<()> {
    let stream = store.snapshot(&|| true)?;
    let mut stream = stream.expect("the snapshot is never cancelled");
    let progress = Progress::bytes(step, Some(stream.size()));
    while let Some(chunk) = stream.next_chunk(CHUNK_BYTES)? {
        let written = file.write_all(&chunk);
        written.with_context(|| format!("write {}", path.display()))?;
        progress.advance(chunk.len() as u64);
    }
    Ok(())
}

/// The revision at which a store starts from this file: that of its last record or compaction.
pub(crate) fn revision_of(file: &BoltFile) -> anyhow::Result<i64> {
    let mut revision = compact_revision_of(file)?.max(1);
    for entry in file.scan(etcd::KEY)? {
        if let Some((at, _)) = Revision::from_bytes(&entry?.0) {
            revision = revision.max(at.main);
        }
    }
    Ok(revision)
}

/// The revision of the last compaction, finished or not; 0 for none.
pub(crate) fn compact_revision_of(file: &BoltFile) -> anyhow::Result<i64> {
    let mut revision = 0;
    for (key, value) in file.entries(etcd::META)? {
        if let MetaEntry::ScheduledCompact(at) | MetaEntry::FinishedCompact(at) =
            etcd::meta_entry(&key, &value).map_err(anyhow::Error::msg)?
        {
            revision = revision.max(at);
        }
    }
    Ok(revision)
}

/// Verifies the SHA-256 hash at the end of the file.
pub(crate) fn check_hash(file: &Path) -> Result<(), FileError> {
    judge(&trailer(file)?)
}

/// Verifies the hash of `file` on another thread during `work`, whose result is dropped unless the
/// hash is right. So `work` must expect any damage, and must publish nothing.
pub(crate) fn while_hashing<T>(file: &Path, work: impl FnOnce() -> T) -> Result<T, FileError> {
    let length = length_of(file);
    if !length.is_some_and(bolt::has_trailer) {
        return check_hash(file).map(|()| work());
    }

    // Until it is done, the work shows its own progress.
    let is_work_done = AtomicBool::new(false);
    let hash = || {
        let (mut progress, mut unreported) = (None, 0);
        bolt::verify_trailer_with_progress(file, &mut |bytes| {
            unreported += bytes;
            if is_work_done.load(Relaxed) {
                let shown = progress.get_or_insert_with(|| Progress::bytes(HASHING, length));
                shown.advance(std::mem::take(&mut unreported));
            }
        })
    };

    thread::scope(|scope| {
        let hashing = thread::Builder::new()
            .name("verify".to_owned())
            .spawn_scoped(scope, hash);
        let result = work();
        is_work_done.store(true, Relaxed);

        let trailer = match hashing {
            Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
            // The process may not start another thread.
            Err(_) => hash(),
        };
        judge(&trailer?).map(|()| result)
    })
}

fn judge(trailer: &Trailer) -> Result<(), FileError> {
    match trailer {
        Trailer::Good => Ok(()),
        Trailer::Missing => Err(FileError::MissingHash),
        Trailer::Bad { expected, got } => Err(FileError::WrongHash {
            expected: hex::encode(expected),
            got: hex::encode(got),
        }),
    }
}

/// Reads the whole file, and compares it with its hash if it has one.
pub(crate) fn trailer(file: &Path) -> Result<Trailer, StorageError> {
    let progress = Progress::bytes(HASHING, length_of(file));
    bolt::verify_trailer_with_progress(file, &mut |bytes| progress.advance(bytes))
}

/// None if the file cannot be read, which the attempt to read it reports.
pub(crate) fn length_of(file: &Path) -> Option<u64> {
    file.metadata().ok().map(|found| found.len())
}

/// Refuses a file that was compressed or archived. A file that cannot be read passes: the caller's
/// own attempt reports that.
pub(crate) fn refuse_packed(path: &Path) -> Result<(), FileError> {
    let mut head = Vec::new();
    let _ = File::open(path).and_then(|file| file.take(HEAD_BYTES).read_to_end(&mut head));
    for (packing, offset, mark) in MARKS {
        if head.get(offset..offset + mark.len()) == Some(mark) {
            return Err(FileError::Packed(path.to_owned(), packing));
        }
    }
    Ok(())
}
