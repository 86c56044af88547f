//! Fuzzes the readers of bbolt files. Each part of an input is a page without its trailing zeros.

use std::fs;
use std::path::Path;

use ballast_storage::StorageError;
use ballast_storage::bolt::{self, BoltFile, PAGE_SIZE, PageReceiver};
use ballast_storage::check::Problems;
use ballast_storage::mvcc::{self, RestoreOptions};
use bytes::Bytes;

use super::{SEPARATOR, Target, parts, store};

pub(super) const TARGET: Target = Target {
    name: "bbolt",
    seeds,
    check,
};

/// A restore takes far longer than the parsers, so only one readable file in so many gets one.
const RESTORE_ONE_IN: u32 = 16;

/// Gives a file to the tools that inspect it. Returns whether it is readable.
pub(crate) fn read(path: &Path) -> bool {
    let _ = bolt::verify(path, &mut Problems::default());
    bolt::status(path).is_ok()
}

/// With small values all buckets are inline. Large ones bring a branch and overflow pages.
fn seeds() -> Vec<Vec<u8>> {
    let seed = |value_bytes| {
        let dir = tempfile::tempdir().unwrap();
        let store = store::filled(dir.path(), value_bytes);
        let mut stream = store.snapshot(&|| true).unwrap().unwrap();
        let mut file = Vec::new();
        while let Some(chunk) = stream.next_chunk(1 << 20).unwrap() {
            file.extend(chunk);
        }
        drop(stream);
        store.close().unwrap();

        // This leaves out the trailing hash.
        let pages = file.as_chunks::<PAGE_SIZE>().0.iter().map(|page| {
            let last_used = page.iter().rposition(|byte| *byte != 0);
            &page[..=last_used.unwrap_or(0)]
        });
        pages.collect::<Vec<_>>().join(SEPARATOR)
    };
    vec![seed(1), seed(PAGE_SIZE)]
}

/// Recomputes the FNV-1a hash that ends the fields of a meta page.
fn repair_checksum(page: &mut [u8]) {
    let mut hash = 0xcbf2_9ce4_8422_2325_u64;
    for byte in &page[16..72] {
        hash = (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    }
    page[72..80].copy_from_slice(&hash.to_le_bytes());
}

/// Reads the pages as a follower reads those of its leader, in chunks that split them.
fn receive(file: &[u8], path: &Path) -> Result<(), StorageError> {
    let (metas, pages) = file.split_at(file.len().min(2 * PAGE_SIZE));
    let mut receiver = PageReceiver::new(path)?;
    for chunk in pages.chunks(PAGE_SIZE * 3 / 2) {
        receiver.write_records(&Bytes::copy_from_slice(chunk), &mut |_, _| Ok(()))?;
    }
    receiver.write_metas(metas)?;
    receiver.finish().map(drop)
}

fn check(input: &[u8]) -> bool {
    let parts = parts(input);
    let mut file = vec![0; parts.len() * PAGE_SIZE];
    for (page, part) in file.chunks_mut(PAGE_SIZE).zip(parts) {
        let length = part.len().min(PAGE_SIZE);
        page[..length].copy_from_slice(&part[..length]);
    }
    file.chunks_mut(PAGE_SIZE).take(2).for_each(repair_checksum);

    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("snapshot");
    fs::write(&path, &file).unwrap();
    let _ = receive(&file, &dir.path().join("received"));
    let is_readable = read(&path);

    if is_readable && crc32c::crc32c(input).is_multiple_of(RESTORE_ONE_IN) {
        let (file, restored) = (BoltFile::open(&path).unwrap(), dir.path().join("db"));
        // A restore promises that its database opens.
        if mvcc::restore(&file, &restored, &RestoreOptions::default()).is_ok() {
            store::open(&restored).close().unwrap();
        }
    }
    is_readable
}
