//! Implements the engine trait on sled. Only this file uses sled directly.
//!
//!     key                 the engine key, whose first byte is below 0xff
//!       -> value 0        a value of up to [`CHUNK_BYTES`], and a zero byte
//!       -> head 1         for a longer value: set number, length, CRC32C
//!     0xff 'c' set index  a chunk of a longer value
//!     0xff 't'            the tally of all pairs and the next set number, in every batch
//!
//! Promises: each batch is one sled batch that includes the tally, and is flushed when `write`
//! returns.
//!
//! This file works around sled's gaps:
//!
//! - sled's sync is not durable. `ballast-sync-shim` replaces it, and the open fails if the shim is
//!   not called.
//! - sled syncs neither its settings nor its directories. Each open does.
//! - sled puts records above a quarter of a segment into separate files that it never syncs. A leaf
//!   holds about 16 values, so segments are 16 MiB and values are split at 100 KiB.
//! - sled's recovery silently skips unreadable data. Full scans are compared with the tally.
//! - sled writes on open. A file next to its own lists the kinds of data stored (contents.rs).
//! - sled panics on damage. The panic becomes an error, and all later operations fail.
//! - A flush can hang when a background write fails, so the caller polls for that failure.
//!
//! A set of chunks is immutable: an overwrite creates a new set and deletes the old one in the same
//! batch. A reader that finds a chunk missing therefore finds a new head when it retries.

#![expect(
    clippy::disallowed_types,
    reason = "this file is the one place where the engine is named"
)]

use std::collections::BTreeMap;
use std::fs::{self, File, TryLockError};
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use parking_lot::Mutex;
use sled::Db;

use super::contents::ContentsFile;
use super::current::present_path;
use super::tally::Digest;
use super::{
    Batch, Engine, EngineSize, Pairs, RESERVED_PREFIX, SIZE_MIN, STAT_BLOCK_BYTES, Tally,
    catch_panic,
};
use crate::error::{Cause, StorageError};
use crate::lock::Lock;

/// The segment size of sled's log: the largest it allows. Fixed when the database is created.
const SEGMENT_BYTES: usize = 16 << 20;
/// The expected contents of sled's `conf` file, before its four-byte checksum.
const CONF: &[u8] = b"segment_size: 16777216\nuse_compression: false\nversion: 0.34\n";
const CONF_CHECKSUM_BYTES: usize = 4;
/// Longer values are split into chunks of this size.
const CHUNK_BYTES: usize = 100 << 10;

const TALLY_KEY: [u8; 2] = [RESERVED_PREFIX, b't'];
const CHUNK_PREFIX: [u8; 2] = [RESERVED_PREFIX, b'c'];

/// The last stored byte tells a whole value from the head of a chunked one.
const WHOLE: u8 = 0;
const HEAD: u8 = 1;

/// The size of an empty database: each open fills the last log segment with zeros.
const EMPTY_DATABASE_BYTES: u64 = SEGMENT_BYTES as u64;

/// How often a waiting flush checks for a failed background write.
const FLUSH_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A handle that was just dropped keeps the file locked until its last write finishes.
const LOCK_RETRY_INTERVAL: Duration = Duration::from_millis(2);
const LOCK_RETRIES_MAX: usize = 2_500;
/// How often a reader retries after a concurrent overwrite removed the chunks it was reading.
const READ_RETRIES_MAX: usize = 1_000;

pub(super) struct Sled {
    opened_path: PathBuf,
    db: Db,
    /// A second descriptor, used only for the size.
    file: File,
    /// Bytes in the files other than the log. They change only on open.
    small_files: u64,
    written: Mutex<Totals>,
    contents: Mutex<ContentsFile>,
    /// The panic message after which all operations fail.
    broken: OnceLock<String>,
}

/// Running totals as of the last batch.
#[derive(Clone, Copy, Debug, Default)]
struct Totals {
    tally: Tally,
    next_set: u64,
}

/// A parsed sled value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stored<'a> {
    Whole(&'a [u8]),
    Chunked(Head),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Head {
    set: u64,
    digest: Digest,
}

impl std::fmt::Debug for Sled {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Sled")
            .field("path", &self.path())
            .finish_non_exhaustive()
    }
}

fn engine_error(op: &'static str, path: &Path, error: &sled::Error) -> StorageError {
    let cause = match error {
        sled::Error::Corruption { .. } => Cause::Damage,
        sled::Error::Io(error) => Cause::of_io(error),
        _ => Cause::Other,
    };
    StorageError::engine(op, path, cause, error)
}

impl Sled {
    pub(super) fn open(path: &Path, cache_bytes: u64) -> Result<Self, StorageError> {
        let fail = |detail: String| StorageError::engine("open", path, Cause::Other, &detail);
        let is_new = !path.exists();
        if !is_new {
            check_files(path)?;
            wait_for_lock(path)?;
        }
        let opened = catch_panic(|| {
            sled::Config::new()
                .path(path)
                .segment_size(SEGMENT_BYTES)
                .cache_capacity(cache_bytes)
                .flush_every_ms(None)
                .open()
        });
        let db = opened
            .map_err(fail)?
            .map_err(|error| engine_error("open", path, &error))?;
        if !is_new && !db.was_recovered() {
            return Err(fail("none of its data can be read".to_owned()));
        }
        let file = path.join("db");
        let file = File::open(&file).map_err(|e| StorageError::io("open", &file, e))?;
        let mut engine = Self {
            opened_path: path.to_owned(),
            db,
            file,
            small_files: 0,
            written: Mutex::default(),
            contents: Mutex::new(
                ContentsFile::open(path)
                    .map_err(|e| StorageError::io("open the list of contents in", path, e))?,
            ),
            broken: OnceLock::new(),
        };
        if !is_new {
            engine.written = Mutex::new(engine.read_totals()?);
        }
        let calls = ballast_sync_shim::calls();
        engine.write(&Batch::default())?; // creates the tally in a new database
        if ballast_sync_shim::calls() == calls {
            return Err(fail(
                "this binary was linked without ballast-sync-shim, so sled cannot sync".to_owned(),
            ));
        }
        engine.sync_metadata()?;
        engine.small_files = small_files(path)?;
        Ok(engine)
    }

    fn read_totals(&self) -> Result<Totals, StorageError> {
        let bytes = self.run("open", || self.db.get(TALLY_KEY))?;
        bytes
            .as_deref()
            .and_then(Totals::from_bytes)
            .ok_or_else(|| self.error("open", "the tally is missing, so the last batches are lost"))
    }

    /// Syncs the settings file and the directories, which sled does not.
    fn sync_metadata(&self) -> Result<(), StorageError> {
        let dir = &self.opened_path;
        let parent = dir.parent().unwrap_or(Path::new("."));
        for path in [&dir.join("conf"), &dir.join("blobs"), dir, parent] {
            crate::dirs::sync(path)?;
        }
        Ok(())
    }

    /// The path to name in an error.
    fn path(&self) -> PathBuf {
        present_path(&self.opened_path)
    }

    fn error(&self, op: &'static str, detail: impl Into<String>) -> StorageError {
        StorageError::engine(op, &self.path(), Cause::Other, &detail.into())
    }

    /// Runs `work` unless the engine is broken; a panic breaks it.
    fn run<T>(
        &self,
        op: &'static str,
        work: impl FnOnce() -> Result<T, sled::Error>,
    ) -> Result<T, StorageError> {
        if let Some(first) = self.broken.get() {
            return Err(self.error(op, format!("stopped after: {first}")));
        }
        match catch_panic(work) {
            Ok(result) => result.map_err(|error| engine_error(op, &self.path(), &error)),
            Err(reason) => {
                let reason = self.broken.get_or_init(|| reason).clone();
                Err(self.error(op, reason))
            }
        }
    }

    /// Waits until sled's log is synced.
    fn flush(&self) -> Result<(), sled::Error> {
        let (send, done) = channel();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                // The result is not needed if the poll found the failure first.
                let _ = send.send(catch_unwind(AssertUnwindSafe(|| self.db.flush())));
            });
            loop {
                match done.recv_timeout(FLUSH_POLL_INTERVAL) {
                    Ok(Ok(flushed)) => return flushed.map(drop),
                    Ok(Err(panic)) => std::panic::resume_unwind(panic),
                    Err(RecvTimeoutError::Timeout) => {
                        if let Err(error) = self.db.context.global_error() {
                            // This flush fails at once and wakes the waiting one.
                            let _ = self.db.flush();
                            return Err(error);
                        }
                    }
                    Err(RecvTimeoutError::Disconnected) => {
                        return Err(sled::Error::ReportableBug("a flush ended early".to_owned()));
                    }
                }
            }
        })
    }

    /// Reads a value, reassembling it from its chunks if necessary.
    fn read(&self, op: &'static str, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let mut seen = None;
        for _ in 0..READ_RETRIES_MAX {
            let Some(found) = self.run(op, || self.db.get(key))? else {
                return Ok(None);
            };
            match self.parse(op, key, &found)? {
                Stored::Whole(value) => return Ok(Some(Bytes::copy_from_slice(value))),
                Stored::Chunked(head) => {
                    if let Some(value) = self.chunks(op, head)? {
                        return Ok(Some(value));
                    }
                    if seen.replace(head) == Some(head) {
                        break;
                    }
                }
            }
        }
        Err(self.damaged(op, key, "a piece of its value is missing or changed"))
    }

    /// Reassembles a chunked value; None if a chunk is missing or the digest does not match.
    fn chunks(&self, op: &'static str, head: Head) -> Result<Option<Bytes>, StorageError> {
        let Ok(len) = usize::try_from(head.digest.len) else {
            return Ok(None);
        };
        let mut value = BytesMut::new();
        for key in chunk_keys(head) {
            match self.run(op, || self.db.get(key))? {
                Some(chunk) => value.extend_from_slice(&chunk),
                None => return Ok(None),
            }
        }
        Ok((value.len() == len && Digest::of(&value) == head.digest).then(|| value.freeze()))
    }

    fn parse<'a>(
        &self,
        op: &'static str,
        key: &[u8],
        stored: &'a [u8],
    ) -> Result<Stored<'a>, StorageError> {
        Stored::parse(stored).ok_or_else(|| self.damaged(op, key, "unknown encoding"))
    }

    fn damaged(&self, op: &'static str, key: &[u8], what: &str) -> StorageError {
        let detail = format!("record {} is damaged: {what}", key.escape_ascii());
        StorageError::engine(op, &self.path(), Cause::Damage, &detail)
    }

    /// Adds a put or delete of `key` to the batch and updates the totals.
    fn put(
        &self,
        batch: &mut sled::Batch,
        written: &mut Totals,
        key: &[u8],
        value: Option<&Bytes>,
    ) -> Result<(), StorageError> {
        let old = self.run("write", || self.db.get(key))?;
        if let Some(old) = &old {
            let digest = match self.parse("write", key, old)? {
                Stored::Whole(value) => Digest::of(value),
                Stored::Chunked(head) => {
                    for chunk in chunk_keys(head) {
                        batch.remove(&chunk[..]);
                    }
                    head.digest
                }
            };
            written.tally.remove(key, digest);
        }
        let Some(value) = value else {
            if old.is_some() {
                batch.remove(key);
            }
            return Ok(());
        };
        let digest = Digest::of(value);
        written.tally.add(key, digest);
        let mut stored;
        if value.len() <= CHUNK_BYTES {
            stored = Vec::with_capacity(value.len() + 1);
            stored.extend_from_slice(value);
            stored.push(WHOLE);
        } else {
            let head = Head {
                set: written.next_set,
                digest,
            };
            written.next_set += 1;
            for (key, chunk) in chunk_keys(head).zip(value.chunks(CHUNK_BYTES)) {
                batch.insert(&key[..], chunk);
            }
            stored = head.to_bytes();
        }
        batch.insert(key, stored);
        Ok(())
    }
}

impl Drop for Sled {
    /// Leaks a broken database: sled flushes on its last drop, which can hang after a panic.
    fn drop(&mut self) {
        if self.broken.get().is_some() {
            std::mem::forget(self.db.clone());
        }
    }
}

impl Engine for Sled {
    fn write(&self, batch: &Batch) -> Result<(), StorageError> {
        // The last write to a key wins.
        let latest: BTreeMap<&[u8], Option<&Bytes>> = batch
            .ops
            .iter()
            .map(|(key, value)| (&key[..], value.as_ref()))
            .collect();
        let mut written = self.written.lock();
        let mut after = *written;
        let mut ops = sled::Batch::default();
        for (key, value) in latest {
            if key.first().is_none_or(|first| *first == RESERVED_PREFIX) {
                return Err(self.error("write", "key is empty or has the reserved prefix"));
            }
            self.put(&mut ops, &mut after, key, value)?;
        }
        ops.insert(&TALLY_KEY, after.to_bytes());
        let listed = self.contents.lock().add(batch);
        listed.map_err(|e| StorageError::io("write the list of contents in", &self.path(), e))?;
        self.run("write", || self.db.apply_batch(ops))?;
        self.run("flush", || self.flush())?;
        *written = after;
        Ok(())
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.read("get", key)
    }

    fn scan(&self, start: &[u8], end: &[u8], bytes_max: usize) -> Result<Pairs, StorageError> {
        let end = end.min(&[RESERVED_PREFIX][..]);
        if start >= end {
            return Ok(Pairs::new());
        }
        let mut out = Pairs::new();
        let mut bytes = 0;
        let mut range = self.run("scan", || Ok(self.db.range::<&[u8], _>(start..end)))?;
        while bytes < bytes_max || out.is_empty() {
            let Some((key, stored)) = self.run("scan", || range.next().transpose())? else {
                break;
            };
            let value = match self.parse("scan", &key, &stored)? {
                Stored::Whole(value) => Some(Bytes::copy_from_slice(value)),
                Stored::Chunked(_) => self.read("scan", &key)?,
            };
            // The key was deleted after the iterator returned it.
            let Some(value) = value else { continue };
            bytes += key.len() + value.len();
            out.push((Bytes::copy_from_slice(&key), value));
        }
        Ok(out)
    }

    fn size(&self) -> Result<EngineSize, StorageError> {
        let meta = self
            .file
            .metadata()
            .map_err(|e| StorageError::io("stat", &self.path(), e))?;
        let allocated = meta.blocks() * STAT_BLOCK_BYTES + self.small_files;
        // The data may be in the segment that `EMPTY_DATABASE_BYTES` excludes.
        let pairs = self.written.lock().tally.bytes;
        Ok(EngineSize {
            allocated: allocated
                .saturating_sub(EMPTY_DATABASE_BYTES)
                .max(pairs)
                .max(SIZE_MIN),
            ..EngineSize::default()
        })
    }

    fn tally(&self) -> Result<Option<Tally>, StorageError> {
        Ok(Some(self.written.lock().tally))
    }
}

impl Totals {
    fn to_bytes(self) -> Vec<u8> {
        let mut out = self.tally.to_bytes().to_vec();
        out.put_u64(self.next_set);
        out
    }

    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (tally, next_set) = bytes.split_first_chunk::<{ Tally::LEN }>()?;
        Some(Self {
            tally: Tally::from_bytes(tally),
            next_set: u64::from_be_bytes(next_set.try_into().ok()?),
        })
    }
}

impl Head {
    const LEN: usize = 20;

    fn to_bytes(self) -> Vec<u8> {
        let mut out = Vec::with_capacity(Self::LEN + 1);
        out.put_u64(self.set);
        out.put_u64(self.digest.len);
        out.put_u32(self.digest.crc);
        out.push(HEAD);
        out
    }
}

impl<'a> Stored<'a> {
    /// None when it is neither a value nor a head.
    fn parse(stored: &'a [u8]) -> Option<Self> {
        let (form, rest) = stored.split_last()?;
        match *form {
            WHOLE => Some(Self::Whole(rest)),
            HEAD => {
                let rest: &[u8; Head::LEN] = rest.try_into().ok()?;
                let (set, rest) = rest.split_first_chunk::<8>()?;
                let (len, crc) = rest.split_first_chunk::<8>()?;
                Some(Self::Chunked(Head {
                    set: u64::from_be_bytes(*set),
                    digest: Digest {
                        len: u64::from_be_bytes(*len),
                        crc: u32::from_be_bytes(crc.try_into().ok()?),
                    },
                }))
            }
            _ => None,
        }
    }
}

/// The keys of a head's chunks, in order.
fn chunk_keys(head: Head) -> impl Iterator<Item = [u8; 14]> {
    let chunks = head.digest.len.div_ceil(CHUNK_BYTES as u64);
    (0..u32::try_from(chunks).unwrap_or(u32::MAX)).map(move |index| {
        let mut key = [0; 14];
        key[..2].copy_from_slice(&CHUNK_PREFIX);
        key[2..10].copy_from_slice(&head.set.to_be_bytes());
        key[10..].copy_from_slice(&index.to_be_bytes());
        key
    })
}

/// Checks that the database's files exist, because sled would silently recreate them.
fn check_files(path: &Path) -> Result<(), StorageError> {
    let conf = path.join("conf");
    let found = fs::read(&conf).map_err(|e| StorageError::io("read", &conf, e))?;
    if found.len() != CONF.len() + CONF_CHECKSUM_BYTES || !found.starts_with(CONF) {
        return Err(StorageError::Damaged {
            path: conf,
            offset: 0,
            what: "unexpected sled settings".to_owned(),
        });
    }
    for name in ["db", "blobs"] {
        let path = path.join(name);
        fs::metadata(&path).map_err(|e| StorageError::io("find", &path, e))?;
    }
    Ok(())
}

/// Waits until the database can be locked, because sled itself tries only once.
fn wait_for_lock(path: &Path) -> Result<(), StorageError> {
    let path = path.join("db");
    for _ in 0..LOCK_RETRIES_MAX {
        let file = File::open(&path).map_err(|e| StorageError::io("open", &path, e))?;
        match Lock::try_acquire(file) {
            Ok(_released) => return Ok(()),
            Err(TryLockError::WouldBlock) => std::thread::sleep(LOCK_RETRY_INTERVAL),
            Err(TryLockError::Error(error)) => return Err(StorageError::io("lock", &path, error)),
        }
    }
    Err(StorageError::io(
        "lock",
        &path,
        std::io::Error::other("another process has it open"),
    ))
}

/// Bytes allocated to the files other than the log.
fn small_files(path: &Path) -> Result<u64, StorageError> {
    let fail = |e| StorageError::io("list", path, e);
    let mut bytes = 0;
    for entry in fs::read_dir(path).map_err(fail)? {
        let entry = entry.map_err(fail)?;
        if entry.file_name() != "db" {
            bytes += entry.metadata().map_err(fail)?.blocks() * STAT_BLOCK_BYTES;
        }
    }
    Ok(bytes)
}

#[cfg(test)]
mod tests;
