//! Lists a database's records without their values, so that an open need not read the values.
//!
//!     db/000002.index   "BLSTIDX4", then the chunks of chunk.rs
//!
//! The file is only appended to. A record is listed after the engine has synced it, and a removal
//! before the engine is asked for it. So a crash leaves a file that may lack the newest records,
//! which an open reads from the database, and that may end with removals that never happened, which
//! an open looks up (read.rs). Once removed records take up half of the file, a compaction replaces
//! it (rewrite.rs). Only a power cut during a compaction can lose removals; the next open then
//! reads all records.
//!
//! Promises: the file is only an optimization, so no failure here is an error. An open trusts it
//! only if its records add up to the database's tally. It is dropped if it outgrows half of the
//! database.
//!
//! etcd: none; it reads all records at each start.

use std::fs::File;
use std::io::{self, ErrorKind, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use bytes::BytesMut;

use crate::backend::current;
use crate::record::Entry;

mod chunk;
mod read;
mod rewrite;

use chunk::Kind;
pub(crate) use read::{Listing, Usable};
pub(crate) use rewrite::rewrite_if_stale;

/// Raise the last byte whenever a record gains a field, so that older releases read the records.
const MAGIC: [u8; 8] = *b"BLSTIDX4";
/// A chunk is written once its entries take this much.
const CHUNK_BYTES: usize = 64 << 10;
/// It is also written once their values take this much, since an open reads what the file lacks.
const CHUNK_VALUE_BYTES: u64 = 4 << 20;
/// The file is synced after this much. Left to the kernel, a large write-back would delay the log.
const UNSYNCED_BYTES_MAX: u64 = 512 << 10;
/// A file up to this size is kept, however small its database is.
const KEPT_BYTES_MIN: u64 = 8 << 20;

/// Appends to an index file. After a failure, and by default, it does nothing.
#[derive(Debug, Default)]
pub(crate) struct IndexFile(Option<Appender>);

#[derive(Debug)]
struct Appender {
    file: File,
    /// None if the file has no name.
    path: Option<PathBuf>,
    written: Usable,
    unsynced_bytes: u64,
    /// The entries of the next chunk, their number, and the size of their values.
    chunk: BytesMut,
    chunk_records: u64,
    chunk_value_bytes: u64,
}

impl IndexFile {
    /// Starts the index file of a new database.
    pub(crate) fn create(database: &Path) -> Self {
        Self::resume(database, Usable::default(), None)
    }

    /// Starts a file without a name, for entries that must not change the directory yet.
    pub(crate) fn unnamed(database: &Path) -> Self {
        let path = temporary_path(&current::index_path(database));
        let created = open(&path).and_then(|file| {
            std::fs::remove_file(&path)?;
            Ok(Appender::new(file, None, Usable::default()))
        });
        Self(created.map_err(|error| give_up(None, &error)).ok())
    }

    /// Continues a database's index file after its `usable` part with the entries of `unnamed`.
    pub(crate) fn resume(database: &Path, usable: Usable, unnamed: Option<Self>) -> Self {
        let path = current::index_path(database);
        let resumed = Appender::resume(&path, usable).and_then(|mut appender| {
            if let Some(Self(later)) = unnamed {
                let mut later = later.ok_or_else(|| io::Error::other("entries are missing"))?;
                later.write_chunk()?;
                appender.copy(&later.file, Usable::default(), later.written)?;
            }
            Ok(appender)
        });
        Self(resumed.map_err(|error| give_up(Some(&path), &error)).ok())
    }

    /// Lists a record. Records must ascend.
    pub(crate) fn add(&mut self, entry: &Entry) {
        self.attempt(|appender| appender.add(entry));
    }

    /// Lists the removal of the records with these engine keys, which one batch is about to delete.
    pub(crate) fn remove(&mut self, keys: &[&[u8]]) {
        if keys.is_empty() {
            return;
        }
        self.attempt(|appender| {
            appender.write_chunk()?;
            appender.written.removals += keys.len() as u64;
            appender.write(Kind::Removals, &chunk::of_removals(keys))
        });
    }

    /// Writes the entries that wait for a full chunk.
    pub(crate) fn flush(&mut self) {
        self.attempt(Appender::write_chunk);
    }

    /// Makes what is written survive a power cut.
    pub(crate) fn sync(&mut self) {
        self.attempt(Appender::sync);
    }

    /// Gives the file to another database with the same records.
    pub(crate) fn move_to(&mut self, database: &Path) {
        self.attempt(|appender| appender.rename(current::index_path(database)));
    }

    /// Drops a file that is large beside its database: small records are as quickly read there.
    pub(crate) fn limit_to_half_of(&mut self, database_bytes: u64) {
        let bytes_max = KEPT_BYTES_MIN.max(database_bytes / 2);
        if let Some(appender) = self.0.take_if(|it| it.written.bytes > bytes_max) {
            tracing::info!("removing the index file, which has outgrown half of the database");
            remove(appender.path.as_deref());
        }
    }

    fn attempt(&mut self, work: impl FnOnce(&mut Appender) -> io::Result<()>) {
        if let Some(Err(error)) = self.0.as_mut().map(work) {
            give_up(self.0.take().and_then(|it| it.path).as_deref(), &error);
        }
    }
}

impl Appender {
    fn new(file: File, path: Option<PathBuf>, written: Usable) -> Self {
        Self {
            file,
            path,
            written,
            unsynced_bytes: 0,
            chunk: BytesMut::new(),
            chunk_records: 0,
            chunk_value_bytes: 0,
        }
    }

    fn resume(path: &Path, mut usable: Usable) -> io::Result<Self> {
        let mut file = open(path)?;
        file.set_len(usable.bytes)?;
        file.seek(SeekFrom::End(0))?;
        if usable.bytes == 0 {
            file.write_all(&MAGIC)?;
            usable.bytes = MAGIC.len() as u64;
        }
        Ok(Self::new(file, Some(path.to_owned()), usable))
    }

    fn add(&mut self, entry: &Entry) -> io::Result<()> {
        chunk::put_entry(&mut self.chunk, entry);
        self.chunk_records += 1;
        self.chunk_value_bytes += u64::from(entry.head.bytes);
        if self.chunk.len() < CHUNK_BYTES && self.chunk_value_bytes < CHUNK_VALUE_BYTES {
            return Ok(());
        }
        self.write_chunk()
    }

    fn write_chunk(&mut self) -> io::Result<()> {
        if self.chunk.is_empty() {
            return Ok(());
        }
        let entries = std::mem::take(&mut self.chunk);
        self.written.records += std::mem::take(&mut self.chunk_records);
        self.chunk_value_bytes = 0;
        self.write(Kind::Records, &entries)
    }

    fn write(&mut self, kind: Kind, content: &[u8]) -> io::Result<()> {
        let chunk = chunk::pack(kind, content)?;
        self.file.write_all(&chunk)?;
        self.count_written(chunk.len() as u64)
    }

    /// Appends the chunks between two positions of another file.
    fn copy(&mut self, mut from: &File, since: Usable, until: Usable) -> io::Result<()> {
        from.seek(SeekFrom::Start(since.bytes))?;
        let mut left = until.bytes - since.bytes;
        while left > 0 {
            let piece = left.min(UNSYNCED_BYTES_MAX);
            if io::copy(&mut from.take(piece), &mut self.file)? < piece {
                return Err(ErrorKind::UnexpectedEof.into());
            }
            self.count_written(piece)?;
            left -= piece;
        }
        self.written.records += until.records - since.records;
        self.written.removals += until.removals - since.removals;
        Ok(())
    }

    fn count_written(&mut self, bytes: u64) -> io::Result<()> {
        self.written.bytes += bytes;
        self.unsynced_bytes += bytes;
        if self.path.is_some() && self.unsynced_bytes >= UNSYNCED_BYTES_MAX {
            self.sync()?;
        }
        Ok(())
    }

    fn sync(&mut self) -> io::Result<()> {
        match std::mem::take(&mut self.unsynced_bytes) {
            0 => Ok(()),
            _ => self.file.sync_data(),
        }
    }

    fn rename(&mut self, to: PathBuf) -> io::Result<()> {
        if let Some(from) = &self.path {
            std::fs::rename(from, &to)?;
        }
        self.path = Some(to);
        Ok(())
    }
}

fn open(path: &Path) -> io::Result<File> {
    let mut options = File::options();
    options.read(true).write(true).create(true).truncate(false);
    options.open(path)
}

/// A new name beside an index file, which the next start removes.
fn temporary_path(index: &Path) -> PathBuf {
    let nonce = crate::files::nonce();
    index.with_file_name(format!("{nonce:016x}.index{}", current::UNPUBLISHED))
}

/// Renames the closed index file of database `from` to match database `to`.
pub(crate) fn rename(from: &Path, to: &Path) {
    let (from, to) = (current::index_path(from), current::index_path(to));
    match std::fs::rename(&from, &to) {
        Ok(()) => {}
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => give_up(Some(&from), &error),
    }
}

fn give_up(path: Option<&Path>, error: &io::Error) {
    tracing::warn!(
        path = path.map(|path| tracing::field::display(path.display())),
        %error,
        "failed to write the index file; the next start reads all records"
    );
    remove(path);
}

fn remove(path: Option<&Path>) {
    if let Some(Err(error)) = path.map(current::remove) {
        tracing::warn!(%error, "failed to remove the index file; the next start removes it");
    }
}
