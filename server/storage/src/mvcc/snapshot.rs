//! Streams the store as an etcd snapshot file, generating it as the client reads.
//!
//!     pin    capture view, applied position and small tables; block compaction
//!     plan   lay out the pages from the record lengths in the index
//!            (during a compaction the engine has more records, so it is scanned instead)
//!     pull   produce pages on demand, then their SHA-256
//!
//! Promises: the file is the store at one log position, and the stream fails before its end if an
//! indexed record is missing. Writes continue, but compacted records stay in the engine until the
//! stream is dropped. Memory use is a few chunks, plus 24 bytes per record during planning; only
//! one snapshot plans at a time.
//!
//! Not here: the single-pass stream for other members (`pages.rs`), the file layout (`bolt/`),
//! restoring (`restore.rs`), sending (`server/src/serve/rpc/maintenance/`).
//!
//! etcd: Snapshot in server/storage/backend/backend.go and api/v3rpc/maintenance.go.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use prost::Message;

use crate::LogPosition;
use crate::backend::pack_uncompressed;
use crate::background::{self, Priority};
use crate::bolt::{Plan, Planner, Sha256, WriteError, Writer, etcd};
use crate::committer::PendingRecord;
use crate::error::{Cause, StorageError};
use crate::mvcc::completeness::CompletenessCheck;
use crate::mvcc::fetch::RecordScan;
use crate::mvcc::hold::Hold;
use crate::mvcc::key_index::KeyIndex;
use crate::mvcc::store::{Keyspace, Shared, Store};
use crate::mvcc::tree::Tree;
use crate::revision::{REVISION_BYTES, Revision};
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
        let pinned = Pinned::new(shared)?;
        let planned = background::run("snapshot", Priority::Lowest, || {
            plan(shared, &pinned, wanted)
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

fn plan(
    shared: &Arc<Shared>,
    pinned: &Pinned,
    wanted: &(dyn Fn() -> bool + Sync),
) -> Result<Option<Plan>, StorageError> {
    if !wanted() {
        return Ok(None);
    }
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
        if pinned.is_settled() {
            shared.sorter.sort(
                |all| Planned::gather(&pinned.keyspace.tree, all),
                |all| {
                    all.iter()
                        .try_for_each(|it| entry(it.tombstone, it.value_len as usize))
                },
            )?;
        } else {
            let revision = pinned.keyspace.revision;
            let read_all =
                shared.visit_lengths(revision, wanted, &mut |tombstone, value_len| {
                    entry(tombstone, value_len)
                })?;
            if !read_all {
                return Ok(None);
            }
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
    fn gather(tree: &Tree<KeyIndex>, all: &mut Vec<Self>) {
        all.reserve(tree.len());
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
    }
}

/// The store as it was at one log position.
#[derive(Debug)]
pub(super) struct Pinned {
    keyspace: Arc<Keyspace>,
    applied: LogPosition,
    membership: Bytes,
    buckets: Vec<etcd::SmallBucket>,
    /// The revision of the last finished compaction.
    finished: i64,
    _hold: Hold,
}

impl Pinned {
    pub(super) fn new(shared: &Arc<Shared>) -> Result<Self, StorageError> {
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
        Ok(Self {
            keyspace,
            applied,
            membership: membership.cloned().unwrap_or_default(),
            buckets,
            finished,
            _hold: hold,
        })
    }

    /// False during a compaction, when the engine has records that the index has dropped.
    fn is_settled(&self) -> bool {
        self.finished == self.keyspace.compact_revision
    }
}

fn failed(shared: &Shared, error: &WriteError) -> StorageError {
    StorageError::engine("snapshot", &shared.options.dir, Cause::Other, error)
}

/// The form in which records travel from one database to another.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Form {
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
    completeness: CompletenessCheck,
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
    pub(super) fn new(shared: &Arc<Shared>, mut pinned: Pinned, form: Form) -> Self {
        Self {
            form,
            shared: Arc::clone(shared),
            buckets: std::mem::take(&mut pinned.buckets).into_iter(),
            completeness: CompletenessCheck::new(
                &pinned.keyspace,
                pinned.is_settled(),
                &shared.sorter,
            ),
            pinned,
            feed: Feed::Entries(Vec::new().into_iter()),
        }
    }

    /// Returns None at the end, after checking that no record was missing.
    pub(super) fn next_item(&mut self) -> Result<Option<Item>, StorageError> {
        let entry = match &mut self.feed {
            Feed::Entries(entries) => entries.next(),
            Feed::Records(records) => records.next(&self.shared, &mut self.completeness)?,
        };
        if let Some((key, value)) = entry {
            return Ok(Some(Item::Entry { key, value }));
        }

        let Some((name, entries)) = self.buckets.next() else {
            self.check_complete()?;
            return Ok(None);
        };
        self.feed = if name == etcd::KEY {
            let revision = self.pinned.keyspace.revision;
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
        let checked = self.completeness.check(&self.pinned.keyspace, dir);
        checked.map_err(|error| self.shared.committer.stop(error))
    }

    pub(super) fn failed(&self, error: &WriteError) -> StorageError {
        failed(&self.shared, error)
    }

    pub(super) fn must_yield(&self) -> bool {
        self.shared.must_yield()
    }

    pub(super) fn revision(&self) -> i64 {
        self.pinned.keyspace.revision
    }

    fn compact_revision(&self) -> i64 {
        self.pinned.keyspace.compact_revision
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
    form: Form,
    dictionaries: std::vec::IntoIter<Bytes>,
    written: RecordScan,
    pending: std::vec::IntoIter<PendingRecord>,
}

impl Records {
    fn new(shared: &Shared, revision: i64, form: Form) -> Result<Self, StorageError> {
        let from = Revision::default();
        let (pending, until) = shared.pending_records(from, revision);

        // The dictionaries are read last, so that they cover every record that is not pending. They
        // come from the engine of the scan, because a defragmentation brings others.
        let engine = shared.committer.engine();
        let scan = RecordScan::new(Arc::clone(&engine), from, until);
        let (written, dictionaries) = match form {
            Form::Plain => (scan.contiguous(), Vec::new()),
            Form::Packed => (scan.packed(), engine.dictionaries()?),
        };
        Ok(Self {
            form,
            dictionaries: dictionaries.into_iter(),
            written,
            pending: pending.into_iter(),
        })
    }

    fn next(
        &mut self,
        shared: &Shared,
        completeness: &mut CompletenessCheck,
    ) -> Result<Option<(Bytes, Bytes)>, StorageError> {
        if let Some(pair) = self.written.next() {
            let (key, value) = pair?;
            completeness.observe(shared.revision_of(&key)?.0);
            return Ok(Some((key.slice(1..), value)));
        }
        Ok(self.pending.next().map(|record| {
            completeness.observe(record.revision);
            let mut key = record.revision.to_bytes().to_vec();
            if record.tombstone {
                key.push(b't');
            }
            let encoded = record.kv.encode_to_vec();
            let value = match self.form {
                Form::Plain => encoded.into(),
                Form::Packed => pack_uncompressed(&Table::Key.key(&key), &encoded),
            };
            (key.into(), value)
        }))
    }
}
