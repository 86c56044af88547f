//! Computes HashKV, a CRC32C over the records that equals etcd's for the same history.
//!
//! The hash covers the bucket name, then the key and value of each record in order. It skips:
//!
//! - records at or before the compact revision that a compaction at the hashed revision would drop,
//!   whether or not they are deleted yet;
//! - tombstones exactly at the compact revision, which older etcd members delete and newer ones
//!   keep.
//!
//! If such a compaction would keep nothing, etcd hashes everything in its file, so its result
//! changes when the last compaction finishes. This store always returns the later result.
//!
//! As in etcd, the last ten compactions store their hashes. HashKV at one of their revisions
//! returns the stored hash with the previous compact revision.
//!
//! [`Store::hash`] covers all tables. Restarts and defragmentations do not change it.
//!
//! etcd: server/storage/mvcc/hash.go; Hash in server/storage/backend/backend.go.

use std::iter::Peekable;
use std::path::Path;

use parking_lot::Mutex;

use crate::background::{self, Priority};
use crate::error::{MvccError, ReadError, StorageError};
use crate::mvcc::fetch::StoredRecord;
use crate::mvcc::rebuild::open_listing;
use crate::mvcc::sorted::Revisions;
use crate::mvcc::store::{Keyspace, Shared, Store};
use crate::revision::Revision;
use crate::schema::{FIRST_FORMAT, Table, meta};
use crate::sums::Sum;

/// etcd's name of the bucket.
const TABLE_NAME: &[u8] = b"key";
/// The number of compaction hashes kept, as in etcd.
pub(super) const STORED_MAX: usize = 10;
/// Record bytes hashed per step: a few milliseconds.
const STEP_BYTES: usize = 1 << 20;
/// Beside clients, a hash in the background pauses this many times as long as each step took.
const PAUSE_PER_WORK: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HashKv {
    pub hash: u32,
    /// -1 if nothing was ever compacted.
    pub compact_revision: i64,
    pub hash_revision: i64,
    pub current_revision: i64,
}

/// The running hash.
#[derive(Debug)]
pub(super) struct Hasher {
    crc: u32,
    compact_revision: i64,
    revision: i64,
}

impl Hasher {
    pub(super) fn new(compact_revision: i64, revision: i64) -> Self {
        Self {
            crc: crc32c::crc32c(TABLE_NAME),
            compact_revision,
            revision,
        }
    }

    /// Adds a record, unless its revision excludes it. `key` has no table prefix.
    pub(super) fn write(&mut self, revision: Revision, tombstone: bool, key: &[u8], value: &[u8]) {
        if self.includes(revision, tombstone) {
            self.crc = crc32c::crc32c_append(self.crc, key);
            self.crc = crc32c::crc32c_append(self.crc, value);
        }
    }

    /// Like [`Self::write`], for a record whose sum is known.
    pub(super) fn write_sum(&mut self, revision: Revision, tombstone: bool, sum: Sum) {
        if self.includes(revision, tombstone) {
            self.append(sum);
        }
    }

    fn includes(&self, revision: Revision, tombstone: bool) -> bool {
        revision.main <= self.revision && !(tombstone && revision.main == self.compact_revision)
    }

    /// Adds consecutive records by their precomputed sum.
    pub(super) fn append(&mut self, sum: Sum) {
        self.crc = sum.extend_crc(self.crc);
    }

    pub(super) fn finish(&self) -> u32 {
        self.crc
    }
}

/// The hash computed by a compaction.
#[derive(Clone, Copy, Debug)]
pub(super) struct StoredHash {
    pub(super) revision: i64,
    /// The previous compact revision.
    pub(super) compact_revision: i64,
    pub(super) hash: u32,
}

/// The hashes of the last compactions, oldest first.
#[derive(Debug, Default)]
pub(super) struct StoredHashes {
    state: Mutex<StoredState>,
}

#[derive(Debug, Default)]
struct StoredState {
    hashes: Vec<StoredHash>,
    /// The revision of the last finished compaction. A compaction that starts from partly compacted
    /// data stores no hash, because it would differ from the other members'.
    finished: Option<i64>,
}

impl StoredHashes {
    /// `finished` is the compact revision up to which everything was deleted when the store was
    /// opened.
    pub(super) fn new(finished: i64) -> Self {
        Self {
            state: Mutex::new(StoredState {
                hashes: Vec::new(),
                finished: Some(finished),
            }),
        }
    }

    pub(super) fn finish(&self, hash: StoredHash) {
        let mut state = self.state.lock();
        if state.finished == Some(hash.compact_revision) {
            state.hashes.push(hash);
            let excess = state.hashes.len().saturating_sub(STORED_MAX);
            state.hashes.drain(..excess);
        }
        state.finished = Some(hash.revision);
    }

    fn at(&self, revision: i64) -> Option<StoredHash> {
        self.state
            .lock()
            .hashes
            .iter()
            .find(|hash| hash.revision == revision)
            .copied()
    }
}

/// Metadata that the hash skips: the log position (as in etcd), counters and the member id.
const NOT_HASHED: [&[u8]; 4] = [
    meta::APPLIED,
    meta::CURRENT_REVISION,
    meta::LIVE_BYTES,
    meta::MEMBER_ID,
];

impl Store {
    /// Returns a CRC32C over all tables, and the current revision. Blocking.
    pub fn hash(&self) -> Result<(u32, i64), StorageError> {
        let shared = &self.shared;
        let _hold = shared.holds.hold();
        let (revision, mut small) = {
            let _writer = shared.writer.lock();
            (shared.newest.load().revision, shared.small.lock().clone())
        };
        // The hash must not depend on the database format.
        let format = FIRST_FORMAT.to_le_bytes().to_vec();
        small.insert(&Table::Meta.key(meta::FORMAT), format.into());
        let hidden = NOT_HASHED.map(|name| Table::Meta.key(name));
        let mut crc = 0;
        for (key, value) in small
            .under(b"")
            .filter(|(key, _)| !hidden.contains(&key.to_vec()))
        {
            crc = crc32c::crc32c_append(crc, key);
            crc = crc32c::crc32c_append(crc, value);
        }
        drop(small);

        crc = crc32c::crc32c_append(crc, TABLE_NAME);
        for record in shared.records(Revision::default(), revision) {
            let record = record?;
            crc = crc32c::crc32c_append(crc, &record.key());
            crc = crc32c::crc32c_append(crc, &record.value);
        }
        Ok((crc, revision))
    }

    /// The hashes of the latest compactions since startup, newest first.
    pub fn compaction_hashes(&self) -> Vec<HashKv> {
        let current_revision = self.shared.newest.load().revision;
        let state = self.shared.hashes.state.lock();
        let newest_first = state.hashes.iter().rev();
        newest_first
            .map(|stored| HashKv {
                hash: stored.hash,
                compact_revision: stored.compact_revision,
                hash_revision: stored.revision,
                current_revision,
            })
            .collect()
    }

    /// HashKV of a database that no log entry has written to. It reads no record if the index file
    /// listed them all, as it does after a restore. Blocking.
    pub fn initial_hash(&self) -> Result<HashKv, ReadError> {
        match self.shared.initial_hash.get() {
            Some(hash) => Ok(*hash),
            // Asking for 0 would find the stored hash of a compaction at revision 0.
            None => self.hash_kv(-1),
        }
    }

    /// Computes etcd's HashKV. Revision 0 means the current one. Blocking.
    pub fn hash_kv(&self, revision: i64) -> Result<HashKv, ReadError> {
        let shared = &self.shared;
        // As in etcd, a compaction at revision 0 makes this match revision 0 too.
        if let Some(stored) = shared.hashes.at(revision) {
            return Ok(HashKv {
                hash: stored.hash,
                compact_revision: stored.compact_revision,
                hash_revision: stored.revision,
                current_revision: shared.newest.load().revision,
            });
        }
        // Keep compactions from deleting records during the scan.
        let _hold = shared.holds.hold();
        let mut scan = HashScan::new(shared, revision)?;
        while scan.step()? {}
        Ok(scan.finish())
    }

    /// Like [`Self::hash_kv`], but always reads the records, and beside clients takes at most a
    /// quarter of a core. It delays nothing: it returns None as soon as a compaction or a
    /// defragmentation runs, the store closes, or `is_wanted` says no. Blocking.
    pub fn hash_kv_in_background(
        &self,
        revision: i64,
        is_wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<Option<HashKv>, ReadError> {
        let shared = &self.shared;
        let compact_revision = shared.newest.load().compact_revision;
        // Only a later compaction deletes records that the hash covers, so no hold is needed.
        let may_go_on = || {
            shared.newest.load().compact_revision == compact_revision
                && !self.is_compacting()
                && shared.defrag_progress.lock().is_none()
                && is_wanted()
        };
        if !may_go_on() {
            return Ok(None);
        }

        let mut started = crate::clock::now();
        let mut scan = HashScan::new(shared, revision)?;

        background::run("hash", Priority::Lowest, || {
            loop {
                let has_more = match scan.step() {
                    Err(StorageError::Stopped { .. }) => return Ok(None),
                    stepped => stepped?,
                };
                if !may_go_on() {
                    return Ok(None);
                }
                if !has_more {
                    return Ok(Some(scan.finish()));
                }
                let pause = started.elapsed() * PAUSE_PER_WORK;
                if !shared.yield_to_clients(pause) {
                    return Ok(None);
                }
                started = crate::clock::now();
            }
        })
    }
}

impl Shared {
    /// Prepares [`Store::initial_hash`] from the checksums in an index file that lists all records.
    /// Call it before anything can change that file. After a failure, the records are read.
    pub(super) fn hash_index_file(&self, database: &Path) {
        if self.serves_clients()
            && let Some(hash) = self.hash_listed_records(database)
        {
            self.initial_hash.get_or_init(|| hash);
        }
    }

    fn hash_listed_records(&self, database: &Path) -> Option<HashKv> {
        let mut listing = open_listing(&*self.committer.engine(), database)?;
        let mut scan = HashScan::new(self, 0).ok()?;

        while let Some(entries) = listing.next_entries().ok()? {
            for entry in entries {
                let (revision, tombstone) = (entry.head.revision(), entry.head.is_tombstone());
                if scan.covers(revision) {
                    let sum = entry.stored(|key, value| Sum::of_digest(&key[1..], value));
                    scan.hasher.write_sum(revision, tombstone, sum);
                }
            }
        }
        Some(scan.finish())
    }
}

/// Computes HashKV from the records, step by step. It needs the index only to begin.
struct HashScan<'a> {
    records: Box<dyn Iterator<Item = Result<StoredRecord, StorageError>> + Send + 'a>,
    /// The records at or before the compact revision that the hash covers.
    kept: Peekable<Revisions>,
    hasher: Hasher,
    current_revision: i64,
}

impl<'a> HashScan<'a> {
    /// A revision of 0 or less means the current one.
    fn new(shared: &'a Shared, revision: i64) -> Result<Self, MvccError> {
        let _turn = shared.sorter.turn();
        let keyspace = shared.newest.load_full();
        let (compact_revision, current) = (keyspace.compact_revision, keyspace.revision);
        if revision > 0 && revision < compact_revision {
            return Err(MvccError::Compacted { compact_revision });
        }
        if revision > current {
            return Err(MvccError::FutureRevision { current });
        }

        let at = if revision <= 0 { current } else { revision };
        let kept = gather_kept(&keyspace, at);
        drop(keyspace);

        Ok(Self {
            records: Box::new(shared.records(Revision::default(), at)),
            kept: Revisions::sorted(kept).peekable(),
            hasher: Hasher::new(compact_revision, at),
            current_revision: current,
        })
    }

    /// Hashes the next records. Returns false if none is left.
    fn step(&mut self) -> Result<bool, StorageError> {
        let mut bytes = 0;
        while bytes < STEP_BYTES {
            let Some(record) = self.records.next().transpose()? else {
                return Ok(false);
            };
            let key = record.key();
            bytes += key.len() + record.value.len();
            if self.covers(record.revision) {
                let hasher = &mut self.hasher;
                hasher.write(record.revision, record.tombstone, &key, &record.value);
            }
        }
        Ok(true)
    }

    /// To be called with ascending revisions.
    fn covers(&mut self, revision: Revision) -> bool {
        if revision.main > self.hasher.compact_revision {
            return true;
        }
        while self.kept.next_if(|kept| *kept < revision).is_some() {}
        self.kept.next_if_eq(&revision).is_some()
    }

    fn finish(&self) -> HashKv {
        HashKv {
            hash: self.hasher.finish(),
            compact_revision: self.hasher.compact_revision,
            hash_revision: self.hasher.revision,
            current_revision: self.current_revision,
        }
    }
}

/// The records at or before the compact revision that a hash at revision `at` covers.
fn gather_kept(keyspace: &Keyspace, at: i64) -> Vec<Revision> {
    let (mut kept, mut keeps_any) = (Vec::new(), false);
    let mut keep = |revision: Revision| {
        if revision.main <= keyspace.compact_revision {
            kept.push(revision);
        }
    };
    for (_, index) in keyspace.tree.from(b"") {
        if let Some(revision) = index.keep(at) {
            keeps_any = true;
            keep(revision);
        }
    }
    if !keeps_any {
        for (_, index) in keyspace.tree.from(b"") {
            if let Some(left) = index.compact(keyspace.compact_revision, &mut Vec::new()) {
                left.for_each_record(|record| keep(record.revision()));
            }
        }
    }
    kept
}
