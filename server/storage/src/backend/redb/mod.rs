//! Implements the engine trait on redb. Only this file and its folder use redb directly.
//!
//!     key          the engine key, whose first byte is below 0xff
//!       -> value   followed by a CRC32C over key and value, little-endian
//!     0xff 't'     the tally of all pairs, written with every batch
//!     0xff 's'     bytes saved by compression, u64 big-endian; absent until some are saved
//!
//! That is all of format 2. New files have format 3, which keeps the revision records in separate
//! tables (redb/records.rs).
//!
//! Promises: each batch is one transaction that includes the tally, and is durable unless written
//! lazily. `quick_repair` saves the allocator state with each commit, which keeps crash recovery
//! short, and commits in two phases, so that a torn commit is never accepted. It is off for
//! unpublished databases.
//!
//! This file adds the checks that redb lacks:
//!
//! - redb verifies page checksums only during repair. So each value carries a checksum, and full
//!   scans are compared with the tally. A flipped bit in a key or value is detected on read; one in
//!   redb's own structures shows as a missing or duplicate pair.
//! - redb trusts its page pointers. A scan that yields keys out of order or out of range is
//!   reported as damage.
//! - redb may panic on a damaged file, even while closing. The panic becomes an error, and all
//!   later operations fail. A second panic during unwinding cannot be caught and aborts the
//!   process.
//!
//! After an I/O error redb refuses further use of the handle. That is fine: a failed write stops
//! the node.

#![expect(
    clippy::disallowed_types,
    reason = "this file is the one place where the engine is named"
)]

use std::fmt::Display;
use std::fs::File;
use std::ops::{Bound, ControlFlow};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use crc32c::{crc32c, crc32c_append};
use parking_lot::Mutex;
use redb::{
    BackendError, CursorError, Database, Durability, ReadTransaction, ReadableDatabase,
    ReadableTable, Table as Tree, TableDefinition, TableHandle,
};

use self::blocks::Fault;
use self::bulk_file::BulkFile;
use self::records::Records;
pub(crate) use self::records::{Unpacker, pack_uncompressed};
use super::current::present_path;
use super::overlay::Overlay;
use super::tally::Digest;
use super::{
    Batch, EachValue, Engine, EngineSize, Pairs, RESERVED_PREFIX, SIZE_MIN, STAT_BLOCK_BYTES,
    Tally, catch_panic, pack_all_uncompressed,
};
use crate::error::{Cause, StorageError};
use crate::schema::{self, Table};

/// One redb table holds all of the store's tables, distinguished by their prefix byte.
const TABLE: TableDefinition<'static, &[u8], &[u8]> = TableDefinition::new("ballast");

const TALLY_KEY: [u8; 2] = [RESERVED_PREFIX, b't'];
const SAVED_KEY: [u8; 2] = [RESERVED_PREFIX, b's'];
/// Length of the checksum that follows each value.
const CHECKSUM_BYTES: usize = 4;

/// At least this many consecutive puts with ascending keys are inserted through a cursor, which
/// fills pages and updates their parents once. Shorter runs are cheaper to insert one by one.
const RUN_MIN: usize = 8;

/// The durability of a commit.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Commit {
    /// Durable, with fast crash recovery.
    Synced,
    /// Not durable until the next synced commit.
    Lazy,
    /// Not durable; a crash may leave the database unusable.
    Unpublished,
}

/// The size that a nearly empty file reaches within a few commits (header, two roots, allocator
/// state). It does not count towards the quota: otherwise an empty database would exceed the quota
/// of a few pages that etcd's tests set.
const EMPTY_DATABASE_BYTES: u64 = 96 * 1024;

/// A synced commit saves the allocator state, about one byte per this many bytes of file.
const FILE_BYTES_PER_STATE_BYTE: u64 = 8 << 10;

/// Running totals over all batches.
#[derive(Clone, Copy)]
struct Totals {
    tally: Tally,
    /// Bytes saved by compression.
    saved: u64,
}

pub(super) struct Redb {
    opened_path: PathBuf,
    file: File,
    /// None only during drop.
    database: Option<Database>,
    cache_bytes: u64,
    /// During a bulk load: whether the current commit needs a real sync.
    must_sync: Option<Arc<AtomicBool>>,
    /// As of the last batch.
    tally: Mutex<Tally>,
    saved: AtomicU64,
    /// None in format 2.
    records: Option<Records>,
    /// The panic message after which all operations fail.
    broken: OnceLock<String>,
}

impl std::fmt::Debug for Redb {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Redb")
            .field("path", &self.path())
            .finish_non_exhaustive()
    }
}

impl Redb {
    pub(super) fn open(path: &Path, cache_bytes: u64) -> Result<Self, StorageError> {
        let is_new = !path.exists();
        let engine = Self::new("open", path, cache_bytes, |builder| builder.create(path))?;
        let engine = if is_new {
            engine.with_new_tables()
        } else {
            engine.loaded()
        }?;
        engine.write(&Batch::default())?; // creates the table and the tally in a new database
        Ok(engine)
    }

    /// Creates a database for bulk loading. It is not valid until the final synced write.
    pub(super) fn create_for_bulk_load(
        path: &Path,
        cache_bytes: u64,
    ) -> Result<Self, StorageError> {
        let must_sync = Arc::new(AtomicBool::new(true));
        let bulk_file = BulkFile::create(path, Arc::clone(&must_sync))
            .map_err(|e| StorageError::io("create", path, e))?;
        let mut engine = Self::new("create", path, cache_bytes, |builder| {
            builder.create_with_backend(bulk_file)
        })?;
        engine.must_sync = Some(must_sync);

        let engine = engine.with_new_tables()?;
        engine.set_bulk_load(true);
        Ok(engine)
    }

    /// Verifies every page checksum. Any repair after an unclean shutdown happens in memory.
    pub(super) fn open_unchanged(path: &Path, cache_bytes: u64) -> Result<Self, StorageError> {
        let overlay = overlay_of("check", path)?;
        Self::new("check", path, cache_bytes, |builder| {
            builder
                .set_check_integrity_on_open(true)
                .create_with_backend(overlay)
        })?
        .loaded()
    }

    /// Opens the database without changing the file or reading all of it.
    pub(super) fn peek(path: &Path, cache_bytes: u64) -> Result<Self, StorageError> {
        let overlay = overlay_of("open", path)?;
        Self::new("open", path, cache_bytes, |builder| {
            builder.create_with_backend(overlay)
        })?
        .loaded()
    }

    fn new(
        op: &'static str,
        path: &Path,
        cache_bytes: u64,
        open: impl FnOnce(&mut redb::Builder) -> Result<Database, redb::DatabaseError>,
    ) -> Result<Self, StorageError> {
        let cache_size = usize::try_from(cache_bytes).unwrap_or(usize::MAX);
        let database = catch_panic(|| open(Database::builder().set_cache_size(cache_size)))
            .map_err(|panic| StorageError::engine(op, path, Cause::Other, &panic))?
            .map_err(|error| engine_error(op, path, &error.into()))?;
        Ok(Self {
            opened_path: path.to_owned(),
            // A second descriptor, used only for the size. It stays valid after a rename.
            file: File::open(path).map_err(|e| StorageError::io("open", path, e))?,
            database: Some(database),
            cache_bytes,
            must_sync: None,
            tally: Mutex::default(),
            saved: AtomicU64::default(),
            records: None,
            broken: OnceLock::new(),
        })
    }

    /// Creates the tables of format 3. They become durable with the first batch.
    fn with_new_tables(mut self) -> Result<Self, StorageError> {
        let create = || {
            let mut txn = self.database().begin_write()?;
            txn.set_durability(Durability::None)?;
            let records = Records::create(&txn)?;
            txn.commit()?;
            Ok(records)
        };
        self.records = Some(self.run("create", create)?);
        Ok(self)
    }

    /// Loads the totals and dictionaries of an existing file. Refuses unknown tables.
    fn loaded(mut self) -> Result<Self, StorageError> {
        let tables: Vec<String> = self.run("open", || {
            let txn = self.database().begin_read()?;
            Ok(txn
                .list_tables()?
                .map(|table| table.name().to_owned())
                .collect())
        })?;
        let known = [
            TABLE.name(),
            blocks::TABLE.name(),
            records::DICTIONARIES.name(),
        ];
        if let Some(name) = tables.iter().find(|name| !known.contains(&name.as_str())) {
            return Err(StorageError::newer(
                &self.path(),
                &format!("the table {name:?}"),
            ));
        }
        self.tally = Mutex::new(self.read_tally()?);
        let saved = self
            .get(&SAVED_KEY)?
            .and_then(|bytes| bytes[..].try_into().ok());
        self.saved = saved.map_or(0, u64::from_be_bytes).into();
        if tables.iter().any(|name| name == blocks::TABLE.name()) {
            let load = || Records::load(&self.database().begin_read()?);
            self.records = Some(self.run("open", load)?);
        }
        Ok(self)
    }

    fn database(&self) -> &Database {
        self.database
            .as_ref()
            .expect("only drop takes the database")
    }

    fn read_tally(&self) -> Result<Tally, StorageError> {
        let bytes = self.get(&TALLY_KEY)?;
        bytes
            .as_deref()
            .and_then(|bytes| Some(Tally::from_bytes(bytes.try_into().ok()?)))
            .ok_or_else(|| {
                let what =
                    "the tally is missing: the database is damaged or predates the first release";
                self.error("open", &what)
            })
    }

    /// The path to name in an error.
    fn path(&self) -> PathBuf {
        present_path(&self.opened_path)
    }

    fn error(&self, op: &'static str, detail: &dyn Display) -> StorageError {
        StorageError::engine(op, &self.path(), Cause::Other, detail)
    }

    /// Runs `work` unless the engine is broken; a panic breaks it.
    fn run<T>(
        &self,
        op: &'static str,
        work: impl FnOnce() -> Result<T, Fault>,
    ) -> Result<T, StorageError> {
        if let Some(first) = self.broken.get() {
            return Err(self.error(op, &format!("stopped after: {first}")));
        }
        match catch_panic(work) {
            Ok(result) => result.map_err(|fault| error_of(fault, op, &self.path())),
            Err(reason) => Err(self.error(op, self.broken.get_or_init(|| reason))),
        }
    }

    /// Whether this key is stored in the table of blocks.
    fn is_packed(&self, key: &[u8]) -> bool {
        self.records.is_some() && Table::Key.has(key)
    }

    /// Applies a batch to a new transaction, without committing it.
    fn prepare(
        &self,
        batch: &Batch,
        commit: Commit,
        written: &mut Totals,
    ) -> Result<redb::WriteTransaction, Fault> {
        let mut txn = self.database().begin_write()?;
        txn.set_durability(match commit {
            Commit::Synced | Commit::Unpublished => Durability::Immediate,
            Commit::Lazy => Durability::None,
        })?;
        txn.set_quick_repair(commit != Commit::Unpublished);
        let saved_before = written.saved;
        let ops = batch
            .ops
            .iter()
            .map(|(key, value)| (&key[..], value.as_ref()));
        let (packed, plain): (Vec<_>, Vec<_>) = ops.partition(|(key, _)| self.is_packed(key));
        if let Some(records) = &self.records {
            records.write(&txn, packed, batch, written)?;
        }
        let mut tree = txn.open_table(TABLE)?;
        for run in plain.chunk_by(|a, b| a.1.is_some() && b.1.is_some() && a.0 < b.0) {
            let appended = if run.len() < RUN_MIN {
                0
            } else {
                append(&mut tree, run, &mut written.tally)?
            };
            change(&mut tree, &run[appended..], &mut written.tally)?;
        }
        let mut stored = Vec::new();
        add_checksum(&TALLY_KEY, &written.tally.to_bytes(), &mut stored);
        tree.insert(&TALLY_KEY[..], &stored[..])?;
        if written.saved != saved_before {
            add_checksum(&SAVED_KEY, &written.saved.to_be_bytes(), &mut stored);
            tree.insert(&SAVED_KEY[..], &stored[..])?;
        }
        drop(tree);
        Ok(txn)
    }

    fn write_with(&self, batch: &Batch, commit: Commit) -> Result<(), StorageError> {
        if batch.ops.iter().any(|(key, _)| !is_store_key(key)) {
            return Err(self.error("write", &"key is empty or has the reserved prefix"));
        }
        let mut tally = self.tally.lock();
        let mut after = Totals {
            tally: *tally,
            saved: self.saved.load(Ordering::Relaxed),
        };
        if let Some(must_sync) = &self.must_sync {
            must_sync.store(commit != Commit::Unpublished, Ordering::Release);
        }

        let committed = self.run("write", || {
            let txn = self.prepare(batch, commit, &mut after)?;
            let _reader = self.put_off_reclaiming(commit, after)?;
            Ok(txn.commit())
        })?;
        committed.map_err(|e| engine_error("commit", &self.path(), &e.into()))?;
        *tally = after.tally;
        self.saved.store(after.saved, Ordering::Relaxed);
        Ok(())
    }

    /// Returns a reader that must stay open during the commit, if the data exceeds the cache.
    ///
    /// After a durable commit, redb reclaims the replaced pages in a second commit, which stays in
    /// its write buffer. Each miss in a full cache then searches all 131 stripes of that buffer,
    /// which is a quarter of the cost of a list. An open reader leaves nothing to reclaim, and the
    /// next commit frees those pages in any case.
    fn put_off_reclaiming(
        &self,
        commit: Commit,
        totals: Totals,
    ) -> Result<Option<ReadTransaction>, Fault> {
        let stored_bytes = totals.tally.bytes.saturating_sub(totals.saved);
        if commit != Commit::Synced || stored_bytes <= self.cache_bytes {
            return Ok(None);
        }
        Ok(Some(self.database().begin_read()?))
    }

    fn values(&self, keys: &[impl AsRef<[u8]>], each: EachValue<'_>) -> Result<(), Fault> {
        let txn = self.database().begin_read()?;
        for run in keys.chunk_by(|a, b| a.as_ref().first() == b.as_ref().first()) {
            let keys = run.iter().map(AsRef::as_ref);
            if let Some(records) = &self.records
                && Table::Key.has(run[0].as_ref())
            {
                records.visit_many(&txn, keys, each)?;
                continue;
            }

            let table = txn.open_table(TABLE)?;
            for key in keys {
                match table.get(key)? {
                    Some(stored) => each(Some(verify_checksum(key, stored.value())?)),
                    None => each(None),
                }
            }
        }
        Ok(())
    }

    fn pairs(
        &self,
        start: &[u8],
        end: &[u8],
        bytes_max: usize,
        each: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), Fault> {
        let txn = self.database().begin_read()?;
        let mut bytes = 0;
        let mut each = |key: &[u8], value: &[u8]| {
            each(key, value);
            bytes += key.len() + value.len();
            if bytes < bytes_max {
                ControlFlow::Continue(())
            } else {
                ControlFlow::Break(())
            }
        };
        // Scan three ranges: the keys before the records, the records, and the keys after them.
        let borders: [&[u8]; 4] = [
            &[],
            &[Table::Key.prefix()],
            &[Table::Key.prefix() + 1],
            &[RESERVED_PREFIX],
        ];
        for part in borders.windows(2) {
            let range = (start.max(part[0]), end.min(part[1]));
            let flow = match &self.records {
                _ if range.0 >= range.1 => continue,
                Some(records) if Table::Key.has(part[0]) => {
                    records.visit(&txn, range, &mut each)?
                }
                _ => visit_plain(&txn, range, &mut each)?,
            };
            if flow.is_break() {
                break;
            }
        }
        Ok(())
    }
}

impl Drop for Redb {
    fn drop(&mut self) {
        let database = self.database.take();
        if let Err(reason) = catch_panic(move || drop(database)) {
            // All acknowledged writes are already synced; the next open repairs the file.
            tracing::error!(path = %self.path().display(), reason, "failed to close the database; the next start repairs it");
        }
    }
}

impl redb::StorageBackend for Overlay {
    fn len(&self) -> Result<u64, BackendError> {
        Ok(self.bytes())
    }
    fn read(&self, offset: u64, out: &mut [u8]) -> Result<(), BackendError> {
        Ok(self.read_at(offset, out)?)
    }
    fn set_len(&self, len: u64) -> Result<(), BackendError> {
        self.resize(len);
        Ok(())
    }
    fn sync_data(&self) -> Result<(), BackendError> {
        Ok(())
    }
    fn write(&self, offset: u64, data: &[u8]) -> Result<(), BackendError> {
        Ok(self.write_at(offset, data)?)
    }
}

impl Engine for Redb {
    fn write(&self, batch: &Batch) -> Result<(), StorageError> {
        self.write_with(batch, Commit::Synced)
    }

    fn write_lazily(&self, batch: &Batch) -> Result<(), StorageError> {
        self.write_with(batch, Commit::Lazy)
    }

    fn write_unpublished(&self, batch: &Batch) -> Result<(), StorageError> {
        self.write_with(batch, Commit::Unpublished)
    }

    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError> {
        let mut found = None;
        let mut copy = |value: Option<&[u8]>| found = value.map(Bytes::copy_from_slice);
        self.run("get", || self.values(&[key], &mut copy))?;
        Ok(found)
    }

    fn visit_many(&self, keys: &[Bytes], each: EachValue<'_>) -> Result<(), StorageError> {
        self.run("get", || self.values(keys, each))
    }

    fn scan(&self, start: &[u8], end: &[u8], bytes_max: usize) -> Result<Pairs, StorageError> {
        let mut out = Pairs::new();
        self.visit(start, end, bytes_max, &mut |key, value| {
            out.push((Bytes::copy_from_slice(key), Bytes::copy_from_slice(value)));
        })?;
        Ok(out)
    }

    fn visit(
        &self,
        start: &[u8],
        end: &[u8],
        bytes_max: usize,
        each: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), StorageError> {
        self.run("scan", || self.pairs(start, end, bytes_max, each))
    }

    fn scan_packed(
        &self,
        start: &[u8],
        end: &[u8],
        bytes_max: usize,
    ) -> Result<Pairs, StorageError> {
        if self.records.is_none() {
            return self.scan(start, end, bytes_max).map(pack_all_uncompressed);
        }
        self.run("scan", || {
            records::scan_packed(&self.database().begin_read()?, (start, end), bytes_max)
        })
    }

    fn dictionaries(&self) -> Result<Vec<Bytes>, StorageError> {
        if self.records.is_none() {
            return Ok(Vec::new());
        }
        self.run("scan", || {
            records::dictionaries(&self.database().begin_read()?)
        })
    }

    fn inherit(&self, dictionary: &[u8]) -> Result<(), StorageError> {
        let Some(records) = &self.records else {
            return Ok(());
        };
        self.run("write", || {
            // The dictionary becomes durable with the next batch.
            let mut txn = self.database().begin_write()?;
            txn.set_durability(Durability::None)?;
            records.inherit(&txn, dictionary)?;
            Ok(txn.commit()?)
        })
    }

    fn set_bulk_load(&self, is_bulk_load: bool) {
        if let Some(records) = &self.records {
            records.set_bulk_load(is_bulk_load);
        }
    }

    fn size(&self) -> Result<EngineSize, StorageError> {
        let meta = self
            .file
            .metadata()
            .map_err(|e| StorageError::io("stat", &self.path(), e))?;
        let bytes = meta.blocks() * STAT_BLOCK_BYTES;
        Ok(EngineSize {
            allocated: bytes.saturating_sub(EMPTY_DATABASE_BYTES).max(SIZE_MIN),
            saved: self.saved.load(Ordering::Relaxed),
            write_overhead: bytes / FILE_BYTES_PER_STATE_BYTE,
        })
    }

    fn tally(&self) -> Result<Option<Tally>, StorageError> {
        Ok(Some(*self.tally.lock()))
    }
}

fn error_of(fault: Fault, op: &'static str, path: &Path) -> StorageError {
    match fault {
        Fault::Engine(error) => engine_error(op, path, &error),
        Fault::Damaged { key, what } => StorageError::DamagedRecord {
            path: path.to_owned(),
            record: schema::name_of(&key),
            what: what.to_owned(),
        },
    }
}

fn engine_error(op: &'static str, path: &Path, error: &redb::Error) -> StorageError {
    let cause = match error {
        // redb also calls a file of a newer redb corrupted.
        redb::Error::Corrupted(why) if !why.contains("file format version") => Cause::Damage,
        // A wrong magic number. The operating system never reports this kind.
        redb::Error::Io(error) if error.kind() == std::io::ErrorKind::InvalidData => Cause::Damage,
        redb::Error::Io(error) => Cause::of_io(error),
        _ => Cause::Other,
    };
    StorageError::engine(op, path, cause, error)
}

fn is_store_key(key: &[u8]) -> bool {
    key.first().is_some_and(|first| *first != RESERVED_PREFIX)
}

fn overlay_of(op: &'static str, path: &Path) -> Result<Overlay, StorageError> {
    let overlay = Overlay::open(path).map_err(|e| StorageError::io("open", path, e))?;
    if overlay.bytes() == 0 {
        let detail = "the file is empty";
        return Err(StorageError::engine(op, path, Cause::Damage, &detail));
    }
    Ok(overlay)
}

/// Calls `each` for the pairs of [`TABLE`] with `start <= key < end`, until it breaks.
fn visit_plain(
    txn: &ReadTransaction,
    (start, end): (&[u8], &[u8]),
    mut each: impl FnMut(&[u8], &[u8]) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, Fault> {
    let mut last = Vec::new();
    for pair in txn.open_table(TABLE)?.range(start..end)? {
        let (key, stored) = pair?;
        let key = key.value();
        if key <= &last[..] || key < start || key >= end {
            return Err(Fault::damaged(key, "it is out of order"));
        }
        key.clone_into(&mut last);
        if each(key, verify_checksum(key, stored.value())?).is_break() {
            return Ok(ControlFlow::Break(()));
        }
    }
    Ok(ControlFlow::Continue(()))
}

/// Applies puts and deletes one at a time.
fn change(
    tree: &mut Tree<'_, &[u8], &[u8]>,
    ops: &[(&[u8], Option<&Bytes>)],
    tally: &mut Tally,
) -> Result<(), Fault> {
    let mut stored = Vec::new();
    for &(key, value) in ops {
        let old = match value {
            Some(value) => {
                add_checksum(key, value, &mut stored);
                tally.add(key, Digest::of(value));
                tree.insert(key, &stored[..])?
            }
            None => tree.remove(key)?,
        };
        if let Some(old) = old {
            tally.remove(key, Digest::of(verify_checksum(key, old.value())?));
        }
    }
    Ok(())
}

/// Inserts ascending pairs into one gap of the tree, stopping at the next existing key. Returns how
/// many were inserted.
fn append(
    tree: &mut Tree<'_, &[u8], &[u8]>,
    run: &[(&[u8], Option<&Bytes>)],
    tally: &mut Tally,
) -> Result<usize, redb::Error> {
    let first = run.first().map_or(&[][..], |(key, _)| key);
    let mut cursor = tree.lower_bound_mut(Bound::Included(first))?;
    let mut stored = Vec::new();
    let mut appended = 0;
    for (key, value) in run {
        let Some(value) = value else { break };
        add_checksum(key, value, &mut stored);
        match cursor.insert_before(&key[..], &stored[..]) {
            Ok(()) => tally.add(key, Digest::of(value)),
            Err(CursorError::UnorderedKey) => break,
            Err(error) => return Err(error.into()),
        }
        appended += 1;
    }
    cursor.close()?;
    Ok(appended)
}

fn checksum(key: &[u8], value: &[u8]) -> [u8; CHECKSUM_BYTES] {
    crc32c_append(crc32c(key), value).to_le_bytes()
}

/// Verifies the checksum of a stored value and returns the value without it.
fn verify_checksum<'a>(key: &[u8], stored: &'a [u8]) -> Result<&'a [u8], Fault> {
    match stored.split_last_chunk() {
        Some((value, crc)) if *crc == checksum(key, value) => Ok(value),
        _ => Err(Fault::damaged(key, "its checksum does not match")),
    }
}

/// Replaces the contents of `out` with the value and its checksum.
fn add_checksum(key: &[u8], value: &[u8], out: &mut Vec<u8>) {
    out.clear();
    out.extend_from_slice(value);
    out.extend_from_slice(&checksum(key, value));
}

mod blocks;
mod bulk_file;
mod compress;
mod records;
#[cfg(test)]
mod tests;
