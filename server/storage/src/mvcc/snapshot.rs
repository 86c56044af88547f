//! Streams the store as an etcd snapshot file, generating it as the client reads.
//!
//!     pin    capture revision, applied position and small tables; sum the index; block compaction
//!     plan   lay out the pages from the record lengths in the index
//!            (during a compaction the engine has more records, so it is scanned instead)
//!     pull   produce pages on demand, then their SHA-256
//!
//! Promises: the file is the store at one log position, and the stream fails before its end if an
//! indexed record is missing. Writes continue, but compacted records stay in the engine until the
//! stream is dropped. The stream keeps no index, so its memory does not grow with the writes beside
//! it: a few chunks, and the small tables. Planning takes 24 bytes per record, for one snapshot at
//! a time.
//!
//! Not here: the single-pass stream for other members (`pages.rs`), the file layout (`bolt/`),
//! restoring (`restore.rs`), sending (`server/src/serve/rpc/maintenance/`).
//!
//! etcd: Snapshot in server/storage/backend/backend.go and api/v3rpc/maintenance.go.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};

use crate::LogPosition;
use crate::background::{self, Priority};
use crate::bolt::{Plan, Planner, Sha256, WriteError, Writer, etcd};
use crate::error::{Cause, StorageError};
use crate::mvcc::completeness::CompletenessCheck;
use crate::mvcc::fetch::RecordScan;
use crate::mvcc::hold::Hold;
use crate::mvcc::key_index::KeyIndex;
use crate::mvcc::store::{Keyspace, Shared, Store};
use crate::mvcc::tree::Tree;
use crate::revision::REVISION_BYTES;
use crate::schema::{Table, meta};

/// A snapshot file as a stream of chunks. Blocking; may be dropped at any time.
#[derive(Debug)]
pub struct SnapshotStream {
    entries: Entries,
    size: u64,
    stage: Stage,
    /// None once it has been sent.
    hash: Option<Sha256>,
}

#[derive(Debug)]
enum Stage {
    Writing(Box<Writer>),
    /// The last pages.
    Rest(BytesMut),
    Done,
}

impl Store {
    /// Pins the newest state and plans its file, which may scan all records. Returns None if
    /// `wanted` turns false meanwhile. Blocking.
    pub fn snapshot(
        &self,
        wanted: &(dyn Fn() -> bool + Sync),
    ) -> Result<Option<SnapshotStream>, StorageError> {
        let shared = &self.shared;
        let turn = shared.sorter.turn();
        if !wanted() {
            return Ok(None);
        }

        // The index is read at normal priority, so that it is let go of soon on a busy core too.
        let (pinned, keyspace) = Pinned::new(shared)?;
        let listed = pinned.is_settled.then(|| Planned::gather(&keyspace.tree));
        drop(keyspace);

        // Without a list the plan scans the engine, which takes long and needs no turn.
        let _turn = listed.is_some().then_some(turn);
        let planned = background::run("snapshot", Priority::Lowest, || {
            plan(shared, &pinned, listed, wanted)
        })?;
        let Some(plan) = planned else {
            return Ok(None);
        };
        Ok(Some(SnapshotStream {
            size: plan.file_len(),
            entries: Entries::new(shared, pinned, Form::Plain),
            stage: Stage::Writing(Box::new(Writer::new(plan))),
            hash: Some(Sha256::start()),
        }))
    }
}

/// `listed` has all records, unless the engine must be scanned for them.
fn plan(
    shared: &Shared,
    pinned: &Pinned,
    mut listed: Option<Vec<Planned>>,
    wanted: &(dyn Fn() -> bool + Sync),
) -> Result<Option<Plan>, StorageError> {
    let failed = |error| failed(shared, &error);
    let mut planner = Planner::new();
    for (name, entries) in &pinned.buckets {
        planner.begin_bucket(name.len()).map_err(failed)?;
        for (key, value) in entries {
            planner.entry(key.len(), value.len()).map_err(failed)?;
        }
        if *name != etcd::KEY {
            continue;
        }
        let mut entry = |tombstone: bool, value_len: usize| {
            let key_len = REVISION_BYTES + usize::from(tombstone);
            planner.entry(key_len, value_len).map_err(failed)
        };
        if let Some(mut records) = listed.take() {
            records.sort_unstable();
            for record in records {
                entry(record.tombstone, record.value_len as usize)?;
            }
        } else if !shared.visit_lengths(pinned.revision, wanted, &mut entry)? {
            return Ok(None);
        }
    }
    planner.finish().map_err(failed).map(Some)
}

/// The part of a record that planning needs. Kept small, because there is one per record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Planned {
    main: i64,
    sub: u32,
    tombstone: bool,
    value_len: u32,
}

impl Planned {
    /// Collects every record in the index.
    fn gather(tree: &Tree<KeyIndex>) -> Vec<Self> {
        let mut all = Vec::with_capacity(tree.totals().0.records as usize);
        for (_, index) in tree.from(b"") {
            index.for_each_record(|record| {
                all.push(Self {
                    main: record.main,
                    sub: record.sub,
                    tombstone: record.is_tombstone(),
                    value_len: record.bytes,
                });
            });
        }
        all
    }
}

/// The store as it was at one log position.
#[derive(Debug)]
struct Pinned {
    revision: i64,
    compact_revision: i64,
    completeness: CompletenessCheck,
    applied: LogPosition,
    membership: Bytes,
    buckets: Vec<etcd::SmallBucket>,
    /// False during a compaction, when the engine has records that the index has dropped.
    is_settled: bool,
    _hold: Hold,
}

impl Pinned {
    /// Also returns the index of that position, which the caller must drop soon. The caller has the
    /// sorter's turn.
    fn new(shared: &Shared) -> Result<(Self, Arc<Keyspace>), StorageError> {
        // Lock order: the hold comes before the writer lock.
        let hold = shared.holds.hold();
        let (keyspace, applied, small) = {
            let _writer = shared.writer.lock();
            let small = shared.small.lock().clone();
            (shared.newest.load_full(), *shared.applied.lock(), small)
        };
        // The compaction thread writes this entry directly to the engine, so it is current there.
        let finished = shared
            .committer
            .engine()
            .get(&Table::Meta.key(meta::FINISHED_COMPACT))?
            .and_then(|bytes| Some(i64::from_be_bytes(bytes[..].try_into().ok()?)))
            .unwrap_or(-1);
        let damaged = |what: String| StorageError::DamagedRecord {
            path: shared.options.dir.clone(),
            record: "in a small table".to_owned(),
            what,
        };
        let tables = small
            .under(b"")
            .map(|(key, value)| (Bytes::copy_from_slice(key), value.clone()));
        let buckets = etcd::small_buckets(&tables.collect(), applied, finished).map_err(damaged)?;
        let membership = small.get(&Table::Meta.key(meta::RAFT_MEMBERSHIP)[..]);

        let is_settled = finished == keyspace.compact_revision;
        let pinned = Self {
            revision: keyspace.revision,
            compact_revision: keyspace.compact_revision,
            completeness: CompletenessCheck::new(&keyspace, is_settled),
            applied,
            membership: membership.cloned().unwrap_or_default(),
            buckets,
            is_settled,
            _hold: hold,
        };
        Ok((pinned, keyspace))
    }
}

fn failed(shared: &Shared, error: &WriteError) -> StorageError {
    StorageError::engine("snapshot", &shared.options.dir, Cause::Other, error)
}

/// The form in which records travel from one database to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Form {
    /// As in etcd's file.
    Plain,
    /// As they are stored, after their dictionaries. Neither side has to compress them.
    Packed,
}

/// Yields the file's buckets and entries, one at a time.
#[derive(Debug)]
pub(super) struct Entries {
    shared: Arc<Shared>,
    pinned: Pinned,
    buckets: std::vec::IntoIter<etcd::SmallBucket>,
    feed: Feed,
    form: Form,
}

/// The entries of the bucket being written.
#[derive(Debug)]
enum Feed {
    Entries(std::vec::IntoIter<(Bytes, Bytes)>),
    Records(Box<Records>),
}

/// The next part of the file.
#[derive(Debug)]
pub(super) enum Item {
    /// The entries that follow belong to the bucket of this name.
    Bucket(&'static str),
    Entry {
        key: Bytes,
        value: Bytes,
    },
}

/// What one step passed to the writer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Step {
    Entry,
    /// A bucket started; all earlier pages belong to other buckets.
    Bucket {
        has_records: bool,
    },
    /// All buckets are written.
    End,
}

impl Entries {
    /// Pins the newest state, for a reader that needs no plan.
    pub(super) fn of_newest(shared: &Arc<Shared>, form: Form) -> Result<Self, StorageError> {
        let _turn = shared.sorter.turn();
        let (pinned, _) = Pinned::new(shared)?;
        Ok(Self::new(shared, pinned, form))
    }

    fn new(shared: &Arc<Shared>, mut pinned: Pinned, form: Form) -> Self {
        Self {
            form,
            shared: Arc::clone(shared),
            buckets: std::mem::take(&mut pinned.buckets).into_iter(),
            pinned,
            feed: Feed::Entries(Vec::new().into_iter()),
        }
    }

    /// Returns None at the end, after checking that no record was missing.
    pub(super) fn next_item(&mut self) -> Result<Option<Item>, StorageError> {
        let entry = match &mut self.feed {
            Feed::Entries(entries) => entries.next(),
            Feed::Records(records) => records.next(&self.shared, &mut self.pinned.completeness)?,
        };
        if let Some((key, value)) = entry {
            return Ok(Some(Item::Entry { key, value }));
        }

        let Some((name, entries)) = self.buckets.next() else {
            self.check_complete()?;
            return Ok(None);
        };
        self.feed = if name == etcd::KEY {
            let revision = self.pinned.revision;
            Feed::Records(Box::new(Records::new(&self.shared, revision, self.form)?))
        } else {
            Feed::Entries(entries.into_iter())
        };
        Ok(Some(Item::Bucket(name)))
    }

    /// The next dictionary of packed records. They are known once the records' bucket has begun.
    pub(super) fn next_dictionary(&mut self) -> Option<Bytes> {
        match &mut self.feed {
            Feed::Entries(_) => None,
            Feed::Records(records) => records.dictionaries.next(),
        }
    }

    /// Passes the next item to `writer`.
    pub(super) fn step(&mut self, writer: &mut Writer) -> Result<Step, StorageError> {
        let written = match self.next_item()? {
            Some(Item::Entry { key, value }) => writer.entry(key, value).map(|()| Step::Entry),
            Some(Item::Bucket(name)) => {
                let has_records = name == etcd::KEY;
                writer
                    .begin_bucket(name.into())
                    .map(|()| Step::Bucket { has_records })
            }
            None => Ok(Step::End),
        };
        written.map_err(|error| self.failed(&error))
    }

    /// Stops the store if a record was missing: the snapshot would otherwise look complete.
    fn check_complete(&mut self) -> Result<(), StorageError> {
        let dir = &self.shared.options.dir;
        let checked = self.pinned.completeness.check(dir);
        checked.map_err(|error| self.shared.committer.stop(error))
    }

    pub(super) fn failed(&self, error: &WriteError) -> StorageError {
        failed(&self.shared, error)
    }

    pub(super) fn must_yield(&self) -> bool {
        self.shared.must_yield()
    }

    pub(super) fn revision(&self) -> i64 {
        self.pinned.revision
    }

    fn compact_revision(&self) -> i64 {
        self.pinned.compact_revision
    }

    pub(super) fn applied(&self) -> LogPosition {
        self.pinned.applied
    }

    pub(super) fn membership(&self) -> Bytes {
        self.pinned.membership.clone()
    }
}

impl SnapshotStream {
    /// The size of the database, excluding the 32-byte hash.
    pub fn size(&self) -> u64 {
        self.size
    }

    /// The revision that the snapshot is at.
    pub fn revision(&self) -> i64 {
        self.entries.revision()
    }

    /// -1 if nothing was ever compacted.
    pub fn compact_revision(&self) -> i64 {
        self.entries.compact_revision()
    }

    /// The last log entry that the snapshot includes.
    pub fn applied(&self) -> LogPosition {
        self.entries.applied()
    }

    /// The membership at that entry, encoded by the Raft layer; empty if there is none yet.
    pub fn membership(&self) -> Bytes {
        self.entries.membership()
    }

    /// Returns the next chunk of at most `bytes_max`. The last chunk is the SHA-256 alone.
    pub fn next_chunk(&mut self, bytes_max: usize) -> Result<Option<Bytes>, StorageError> {
        let bytes_max = bytes_max.max(1);
        loop {
            let ready = match &mut self.stage {
                Stage::Writing(writer) => {
                    let ready = writer.out_mut();
                    if ready.len() < bytes_max {
                        self.step()?;
                        continue;
                    }
                    ready
                }
                Stage::Rest(rest) => rest,
                Stage::Done => return Ok(None),
            };
            if ready.is_empty() {
                self.stage = Stage::Done;
                let hash = self.hash.take().map(Sha256::finish);
                return Ok(hash.map(|hash| Bytes::copy_from_slice(&hash)));
            }

            let chunk = split_chunk(ready, bytes_max);
            if let Some(hash) = &mut self.hash {
                hash.update(chunk.clone());
            }
            return Ok(Some(chunk));
        }
    }

    /// Writes one entry, starts the next bucket or finishes the file.
    fn step(&mut self) -> Result<(), StorageError> {
        let Stage::Writing(writer) = &mut self.stage else {
            return Ok(());
        };
        if self.entries.step(writer)? != Step::End {
            return Ok(());
        }
        if let Stage::Writing(writer) = std::mem::replace(&mut self.stage, Stage::Done) {
            let rest = writer.finish().map_err(|e| self.entries.failed(&e))?;
            self.stage = Stage::Rest(rest);
        }
        Ok(())
    }
}

/// Splits off up to `bytes_max`. Reserves space for the next chunk now, while little has to be
/// copied.
pub(super) fn split_chunk(ready: &mut BytesMut, bytes_max: usize) -> Bytes {
    let bytes = ready.split_to(bytes_max.min(ready.len())).freeze();
    if bytes.len() == bytes_max {
        ready.reserve(bytes_max);
    }
    bytes
}

/// All records up to a revision, ascending.
#[derive(Debug)]
struct Records {
    dictionaries: std::vec::IntoIter<Bytes>,
    scan: RecordScan,
}

impl Records {
    fn new(shared: &Shared, revision: i64, form: Form) -> Result<Self, StorageError> {
        let (scan, dictionaries) = match form {
            Form::Plain => (RecordScan::contiguous(revision), Vec::new()),
            Form::Packed => RecordScan::packed(shared, revision)?,
        };
        Ok(Self {
            dictionaries: dictionaries.into_iter(),
            scan,
        })
    }

    fn next(
        &mut self,
        shared: &Shared,
        completeness: &mut CompletenessCheck,
    ) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        let Some((key, value)) = self.scan.next(shared)? else {
            return Ok(None);
        };
        completeness.observe(shared.revision_of(&key)?.0);
        Ok(Some((key.slice(1..), value)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::Pace;
    use crate::mvcc::testing::{open, put};
    use crate::revision::Revision;

    #[test]
    fn an_unread_snapshot_keeps_no_old_index_no_pending_record_and_no_replaced_database() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let shared = &store.shared;
        for _ in 0..4 {
            put(&store, "written", vec![7; 200_000]);
        }
        store.flush().unwrap();
        store.set_log_truncated(store.applied().index);
        put(&store, "pending", "value");

        let index = Arc::downgrade(&shared.newest.load_full());
        let database = Arc::downgrade(&shared.committer.engine());
        let last = Revision::new(store.view().revision(), 0);
        let pending = shared.committer.records(&[last]).remove(0).unwrap().kv;
        let (mut file, mut pages) = (
            store.snapshot(&|| true).unwrap().unwrap(),
            store.pages().unwrap(),
        );
        let owners = Arc::strong_count(&pending);
        for _ in 0..10 {
            file.next_chunk(10_000).unwrap().unwrap();
            pages.next_pages(10_000).unwrap().unwrap();
        }
        assert_eq!(Arc::strong_count(&pending), owners);

        store.set_log_synced(u64::MAX);
        put(&store, "written", "again");
        store.defragment(Pace::Urgent).unwrap();
        assert_eq!(index.strong_count(), 0);

        // Each stream ends without an error only if it has found all records of its revision.
        // Packed pages stay with their database, because they need its dictionaries.
        while pages.next_pages(1 << 20).unwrap().is_some() {}
        assert_eq!(database.strong_count(), 0);
        while file.next_chunk(1 << 20).unwrap().is_some() {}
    }
}
