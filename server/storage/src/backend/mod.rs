//! The storage engine trait: atomic batches, gets, ordered scans and size.
//!
//! Promises: a batch is atomic, and synced when `write` returns. A power cut leaves a prefix of the
//! batches.
//!
//! Not here: what the bytes mean (`schema.rs`), when they are written (`committer/`).
//!
//! etcd: server/storage/backend, without read transactions: revision records never change, so a
//! reader needs none.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;

use crate::error::StorageError;
use crate::schema::{FIRST_FORMAT, FORMAT_VERSION};

pub(crate) mod contents;
mod copied;
pub mod current;
mod overlay;
mod redb;
mod sled;
mod tally;

pub(crate) use self::redb::{Unpacker, pack_uncompressed};
pub use tally::Tally;
pub(crate) use tally::{Digest, mix64};

/// Keys that start with this byte are reserved for the engine's own bookkeeping.
pub const RESERVED_PREFIX: u8 = u8::MAX;

/// An ordered list of writes; the last write to a key wins.
#[derive(Clone, Debug, Default)]
pub struct Batch {
    /// Engine keys (with table prefix) and their new value; None deletes.
    pub ops: Vec<(Bytes, Option<Bytes>)>,
    /// The digests of deleted values that the caller has just read, by ascending key.
    known: Vec<(Bytes, Digest)>,
    /// The packed form of records that are compressed already, by ascending key.
    packed: Pairs,
}

impl From<Vec<(Bytes, Option<Bytes>)>> for Batch {
    fn from(ops: Vec<(Bytes, Option<Bytes>)>) -> Self {
        Self {
            ops,
            ..Self::default()
        }
    }
}

impl Batch {
    pub fn put(&mut self, key: impl Into<Bytes>, value: impl Into<Bytes>) {
        self.ops.push((key.into(), Some(value.into())));
    }

    pub fn delete(&mut self, key: impl Into<Bytes>) {
        self.ops.push((key.into(), None));
    }

    /// Deletes a revision record whose digest is known, so that the engine need not unpack it for
    /// its tally. The keys of such deletes must ascend.
    pub(crate) fn delete_known(&mut self, key: Bytes, digest: Digest) {
        self.known.push((key.clone(), digest));
        self.delete(key);
    }

    /// Offers the packed form of a record that this batch puts, so that the engine need not
    /// compress it. The engine must have inherited its dictionary, and the keys must ascend.
    pub(crate) fn offer_packed(&mut self, key: Bytes, packed: Bytes) {
        self.packed.push((key, packed));
    }

    fn packed_form(&self, key: &[u8]) -> Option<&[u8]> {
        let found = self
            .packed
            .binary_search_by_key(&key, |(offered, _)| &offered[..]);
        found.ok().map(|index| &self.packed[index].1[..])
    }

    fn known_digest(&self, key: &[u8]) -> Option<Digest> {
        let found = self
            .known
            .binary_search_by_key(&key, |(known, _)| &known[..]);
        found.ok().map(|index| self.known[index].1)
    }
}

/// A batch from text keys.
#[cfg(test)]
fn batch(ops: &[(&str, Option<&[u8]>)]) -> Batch {
    let own = |bytes: &[u8]| Bytes::copy_from_slice(bytes);
    let ops = ops
        .iter()
        .map(|(key, value)| (own(key.as_bytes()), value.map(own)));
    Batch::from(ops.collect::<Vec<_>>())
}

/// The unit of `st_blocks`, regardless of the file system's block size.
const STAT_BLOCK_BYTES: u64 = 512;
/// The smallest size reported: etcdctl divides by the database size.
const SIZE_MIN: u64 = 4096;

/// Bytes on disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EngineSize {
    /// Bytes in allocated blocks (file lengths are larger), minus the size of an empty database.
    pub allocated: u64,
    /// Bytes saved by compression.
    pub saved: u64,
    /// Estimated fixed cost of a synced write, in bytes. It grows with the database.
    pub write_overhead: u64,
}

/// Key and value pairs, ascending.
pub type Pairs = Vec<(Bytes, Bytes)>;

/// Gets one value after the other, or None for a key that has none.
pub type EachValue<'a> = &'a mut dyn FnMut(Option<&[u8]>);

/// The most that [`Engine::scan_contiguous`] preallocates, plus slack for the last pair, which
/// exceeds the requested size. Growing the buffer would copy it.
const CONTIGUOUS_BYTES_MAX: usize = 2 << 20;
const LAST_PAIR_BYTES: usize = 16 << 10;

/// A store of ordered byte keys.
pub trait Engine: Send + Sync + std::fmt::Debug {
    /// Writes the batch atomically and durably.
    fn write(&self, batch: &Batch) -> Result<(), StorageError>;
    /// Writes the batch atomically. A power cut may undo it until the next [`Self::write`] returns,
    /// so use this only for work that is redone after a crash.
    fn write_lazily(&self, batch: &Batch) -> Result<(), StorageError> {
        self.write(batch)
    }
    /// Writes to a database that is still being built. If the process crashes before the next
    /// [`Self::write`] returns, the database must be discarded.
    fn write_unpublished(&self, batch: &Batch) -> Result<(), StorageError> {
        self.write(batch)
    }
    fn get(&self, key: &[u8]) -> Result<Option<Bytes>, StorageError>;
    /// Lends the values of `keys` to `each`, in order, at the cost of one read transaction.
    fn visit_many(&self, keys: &[Bytes], each: EachValue<'_>) -> Result<(), StorageError> {
        for key in keys {
            each(self.get(key)?.as_deref());
        }
        Ok(())
    }
    /// Like [`Self::visit_many`], but returns copies.
    fn get_many(&self, keys: &[Bytes]) -> Result<Vec<Option<Bytes>>, StorageError> {
        let mut values = Vec::with_capacity(keys.len());
        self.visit_many(keys, &mut |value| {
            values.push(value.map(Bytes::copy_from_slice));
        })?;
        Ok(values)
    }
    /// Returns pairs with `start <= key < end`, ascending. Stops after `bytes_max` of keys and
    /// values, but not before the first pair. The scan is not isolated: a concurrent batch may show
    /// only in the later pairs.
    fn scan(&self, start: &[u8], end: &[u8], bytes_max: usize) -> Result<Pairs, StorageError>;
    /// Like [`Self::scan`], but lends each pair to `each`, which lets the engine avoid a copy.
    fn visit(
        &self,
        start: &[u8],
        end: &[u8],
        bytes_max: usize,
        each: &mut dyn FnMut(&[u8], &[u8]),
    ) -> Result<(), StorageError> {
        for (key, value) in self.scan(start, end, bytes_max)? {
            each(&key, &value);
        }
        Ok(())
    }
    /// Like [`Self::scan`], but all pairs share one allocation. Keeping one pair keeps them all, so
    /// the caller should drop them soon.
    fn scan_contiguous(
        &self,
        start: &[u8],
        end: &[u8],
        bytes_max: usize,
    ) -> Result<Pairs, StorageError> {
        let mut all = Vec::with_capacity(bytes_max.min(CONTIGUOUS_BYTES_MAX) + LAST_PAIR_BYTES);
        let mut lens = Vec::new();
        self.visit(start, end, bytes_max, &mut |key, value| {
            all.extend_from_slice(key);
            all.extend_from_slice(value);
            lens.push((key.len(), value.len()));
        })?;
        let mut all = Bytes::from(all);
        let lens = lens.into_iter();
        Ok(lens
            .map(|(key, value)| (all.split_to(key), all.split_to(value)))
            .collect())
    }
    /// Like [`Self::scan`], for revision records in their *packed* form: with a checksum, and
    /// compressed if the engine stores them so.
    fn scan_packed(
        &self,
        start: &[u8],
        end: &[u8],
        bytes_max: usize,
    ) -> Result<Pairs, StorageError> {
        self.scan(start, end, bytes_max).map(pack_all_uncompressed)
    }
    /// The dictionaries of all records that have been written so far, oldest first.
    fn dictionaries(&self) -> Result<Vec<Bytes>, StorageError> {
        Ok(Vec::new())
    }
    /// Adds the next of another database's [`Self::dictionaries`] to a database that has no records
    /// yet. An engine that does not compress ignores it.
    fn inherit(&self, _dictionary: &[u8]) -> Result<(), StorageError> {
        Ok(())
    }
    /// Says whether the next writes are a bulk load, for which fewer dictionaries are trained.
    fn set_bulk_load(&self, _is_bulk_load: bool) {}
    fn size(&self) -> Result<EngineSize, StorageError>;
    /// The checksum of all stored pairs, to verify a full scan; None if the engine keeps none.
    fn tally(&self) -> Result<Option<Tally>, StorageError>;
}

fn pack_all_uncompressed(mut records: Pairs) -> Pairs {
    for (key, record) in &mut records {
        *record = pack_uncompressed(key, record);
    }
    records
}

/// A storage engine. Its name is the extension of the database's file or directory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EngineKind {
    /// One file.
    #[default]
    Redb,
    /// A directory.
    Sled,
}

impl EngineKind {
    pub const ALL: [EngineKind; 2] = [EngineKind::Redb, EngineKind::Sled];

    /// The extension of the engine's files, and the value of `--storage-engine`.
    pub const fn extension(self) -> &'static str {
        match self {
            EngineKind::Redb => "redb",
            EngineKind::Sled => "sled",
        }
    }

    /// The format of new databases. Format 3 changes only the redb layout, so sled stays at 2.
    pub const fn format(self) -> u64 {
        match self {
            EngineKind::Redb => FORMAT_VERSION,
            EngineKind::Sled => FIRST_FORMAT,
        }
    }

    /// Parses an engine name.
    pub fn named(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|kind| kind.extension() == name)
    }

    /// Opens the database at `path`, creating it if necessary.
    pub fn open(self, path: &Path, cache_bytes: u64) -> Result<Arc<dyn Engine>, StorageError> {
        match self {
            EngineKind::Redb => Ok(Arc::new(redb::Redb::open(path, cache_bytes)?)),
            EngineKind::Sled => Ok(Arc::new(sled::Sled::open(path, cache_bytes)?)),
        }
    }

    /// Opens the database at `path` without changing it, to check whether a newer release wrote it.
    /// Returns None if that would take a copy and nothing suggests a newer release.
    pub(crate) fn peek(self, path: &Path) -> Result<Option<Arc<dyn Engine>>, StorageError> {
        // Each page is read once.
        const CACHE_BYTES: u64 = 2 << 20;
        match self {
            EngineKind::Redb => Ok(Some(Arc::new(redb::Redb::peek(path, CACHE_BYTES)?))),
            EngineKind::Sled if contents::ContentsFile::has_unknown_label(path) => {
                self.open_unchanged(path, CACHE_BYTES).map(Some)
            }
            EngineKind::Sled => Ok(None),
        }
    }

    /// Creates a database at `path`, tuned for bulk loading with [`Engine::write_unpublished`].
    pub fn create_for_bulk_load(
        self,
        path: &Path,
        cache_bytes: u64,
    ) -> Result<Arc<dyn Engine>, StorageError> {
        match self {
            EngineKind::Redb => Ok(Arc::new(redb::Redb::create_for_bulk_load(
                path,
                cache_bytes,
            )?)),
            EngineKind::Sled => self.open(path, cache_bytes),
        }
    }

    /// Opens the database at `path` for an offline check: verifies its checksums and leaves it
    /// unchanged. sled needs space for a copy in the temporary directory.
    pub fn open_unchanged(
        self,
        path: &Path,
        cache_bytes: u64,
    ) -> Result<Arc<dyn Engine>, StorageError> {
        match self {
            EngineKind::Redb => Ok(Arc::new(redb::Redb::open_unchanged(path, cache_bytes)?)),
            EngineKind::Sled => Ok(Arc::new(copied::Copied::open(path, |copy| {
                sled::Sled::open(copy, cache_bytes)
            })?)),
        }
    }
}

impl std::fmt::Display for EngineKind {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.extension())
    }
}

/// Turns an engine's panic into an error message. The caller must not use that engine again.
fn catch_panic<T>(work: impl FnOnce() -> T) -> Result<T, String> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref::<&str>().copied())
            .unwrap_or("no reason given");
        format!("the engine panicked, probably on damaged data: {text}")
    })
}

/// Replaces the engine of a closed store, so that the file is released and late readers get an
/// error.
#[derive(Debug)]
pub struct Closed(pub PathBuf);

impl Closed {
    fn refuse<T>(&self, op: &'static str) -> Result<T, StorageError> {
        let first = format!(
            "cannot run {op} in {}: the store is closed",
            self.0.display()
        );
        Err(StorageError::Stopped { first })
    }
}

impl Engine for Closed {
    fn write(&self, _: &Batch) -> Result<(), StorageError> {
        self.refuse("write")
    }
    fn get(&self, _: &[u8]) -> Result<Option<Bytes>, StorageError> {
        self.refuse("get")
    }
    fn scan(&self, _: &[u8], _: &[u8], _: usize) -> Result<Pairs, StorageError> {
        self.refuse("scan")
    }
    fn size(&self) -> Result<EngineSize, StorageError> {
        self.refuse("size")
    }
    fn tally(&self) -> Result<Option<Tally>, StorageError> {
        self.refuse("tally")
    }
}
