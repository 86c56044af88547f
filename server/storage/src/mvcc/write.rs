//! Write transactions: each changes a private copy of the index and publishes it on commit.
//!
//! Promises: a dropped transaction changes nothing. A commit queues its records before it publishes
//! the view, so readers of the view find every record.
//!
//! Not here: whether the request is allowed (server/src/state/apply).
//!
//! etcd: server/storage/mvcc/kvstore_txn.go.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use ballast_api::mvccpb::KeyValue;
use bytes::{Bytes, BytesMut};
use parking_lot::MutexGuard;
use prost::Message;

use crate::committer::{Pending, PendingRecord};
use crate::error::{MvccError, ReadError, StorageError};
use crate::mvcc::compact::{CompactJob, Compaction};
use crate::mvcc::key_index::{KeyIndex, Record};
use crate::mvcc::read::{self, RangeOptions, RangeResult, ReadStop, Span, View};
use crate::mvcc::store::{Event, EventKind, Keyspace, Shared};
use crate::revision::{REVISION_BYTES, Revision};
use crate::schema::{FORMAT_VERSION, Table, auth, declared_format, meta};
use crate::{LogPosition, assert_in_tests};

/// An estimate of a pending record's memory besides its key and value: the `KeyValue`, its `Arc`
/// and the `PendingRecord`.
const RECORD_OVERHEAD_BYTES: usize = 160;

/// The writes of one log entry. Nothing changes without [`Self::commit`]. A failed request must
/// still commit an empty transaction, to advance the applied position.
#[derive(Debug)]
pub struct WriteTxn<'a> {
    shared: &'a Arc<Shared>,
    _writer: MutexGuard<'a, ()>,
    at: LogPosition,
    /// The revision before the transaction.
    base: i64,
    keyspace: Keyspace,
    records: Vec<PendingRecord>,
    events: Vec<Event>,
    ops: Vec<(Bytes, Option<Bytes>)>,
    compact: Option<CompactJob>,
    live_bytes: i64,
}

/// A key affected by a put or delete, for the lessor.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Touched {
    pub key: Bytes,
    /// The lease that the key was attached to, or 0.
    pub old_lease: i64,
}

/// The result of a committed transaction.
#[derive(Clone, Debug)]
pub struct Committed {
    /// The new current revision. It has increased by one unless `events` is empty.
    pub revision: i64,
    /// In order of sub revision.
    pub events: Arc<[Event]>,
    /// The view that this transaction published.
    pub view: Arc<View>,
}

impl<'a> WriteTxn<'a> {
    pub(super) fn new(shared: &'a Arc<Shared>, at: LogPosition) -> Self {
        let writer = shared.writer.lock();
        assert_in_tests!(
            at.index >= shared.applied.lock().index,
            "entries are applied in order: {at:?} comes too late"
        );

        let keyspace = Keyspace::clone(&shared.newest.load());
        Self {
            shared,
            _writer: writer,
            at,
            base: keyspace.revision,
            keyspace,
            records: Vec::new(),
            events: Vec::new(),
            ops: Vec::new(),
            compact: None,
            live_bytes: 0,
        }
    }

    /// The current revision, including this transaction's writes.
    pub fn revision(&self) -> i64 {
        self.keyspace.revision
    }

    /// Like [`View::range`]. A read at the current revision sees this transaction's writes.
    pub fn range(
        &self,
        key: &[u8],
        end: &[u8],
        options: &RangeOptions,
    ) -> Result<RangeResult, ReadError> {
        match read::range(
            &self.keyspace,
            self.shared,
            &self.records,
            key,
            end,
            options,
        ) {
            Ok(result) => Ok(result),
            Err(ReadStop::Error(error)) => Err(error),
            // No compaction can overtake the writer.
            Err(ReadStop::Missing { record, .. }) => Err(self.shared.lost(record).into()),
        }
    }

    #[expect(
        clippy::needless_pass_by_value,
        reason = "the copy of a key is made here, so that no caller has to know"
    )]
    pub fn put(&mut self, key: Bytes, value: Bytes, lease: i64) -> Result<Touched, StorageError> {
        let (key, value) = compact_copy(&key, &value);
        let revision = self.next_revision();

        // One walk of the tree finds the old record and adds the new one. After a tombstone the key
        // begins again, at version 1.
        let mut prev = None;
        let mut old_lease = 0;
        let mut written = None;
        let live_bytes = &mut self.live_bytes;
        self.keyspace.tree.upsert(&key, |old| {
            let live = old.filter(|index| !index.head().is_tombstone());
            let (create, version) = live.map_or((revision.main, 1), |old| {
                (old.head().create, old.head().version + 1)
            });
            let kv = KeyValue {
                key: key.clone(),
                create_revision: create,
                mod_revision: revision.main,
                version,
                value,
                lease,
            };
            let bytes = kv.encoded_len();
            *live_bytes += (1 + REVISION_BYTES + bytes) as i64;
            written = Some(kv);
            if let Some(old) = live {
                prev = Some(*old.head());
                old_lease = old.lease();
            }
            let head = Record {
                main: revision.main,
                sub: revision.sub as u32,
                bytes: bytes as u32,
                create,
                version,
            };
            successor(old, head, lease)
        });

        let kv = written.expect("upsert calls its change");
        self.push_record(EventKind::Put, revision, kv.clone(), kv, prev);
        Ok(Touched { key, old_lease })
    }

    /// Deletes every key in the range, and returns them in ascending order.
    pub fn delete_range(&mut self, key: &[u8], end: &[u8]) -> Result<Vec<Touched>, StorageError> {
        let span = Span::new(key, end);
        let keys: Vec<Bytes> = self
            .keyspace
            .tree
            .live_from(key)
            .map(|(key, _)| key)
            .take_while(|key| span.is_before_end(key))
            .map(Bytes::copy_from_slice)
            .collect();
        self.records.reserve(keys.len());
        self.events.reserve(keys.len());
        Ok(keys.into_iter().map(|key| self.delete(key)).collect())
    }

    /// Deletes a live key.
    fn delete(&mut self, key: Bytes) -> Touched {
        let revision = self.next_revision();
        let stored = KeyValue {
            key: key.clone(),
            ..KeyValue::default()
        };
        let bytes = stored.encoded_len();

        let mut prev = None;
        let mut old_lease = 0;
        self.keyspace.tree.upsert(&key, |old| {
            if let Some(old) = old {
                // Nested transactions may put a key and then delete it. `prev` is then the value
                // from before the transaction.
                prev = if old.head().main == revision.main {
                    old.before(Revision::new(revision.main, 0))
                } else {
                    Some(*old.head())
                };
                old_lease = old.lease();
            }
            let head = Record {
                main: revision.main,
                sub: revision.sub as u32,
                bytes: bytes as u32,
                create: 0,
                version: 0,
            };
            successor(old, head, 0)
        });

        // The engine's key is the table's prefix, the revision and the tombstone's mark.
        self.live_bytes += (1 + REVISION_BYTES + 1 + bytes) as i64;

        // As in etcd, the event has the revision, and the stored tombstone does not.
        let event_kv = KeyValue {
            mod_revision: revision.main,
            ..stored.clone()
        };
        self.push_record(EventKind::Delete, revision, stored, event_kv, prev);
        Touched { key, old_lease }
    }

    fn next_revision(&self) -> Revision {
        Revision::new(self.base + 1, self.records.len() as i64)
    }

    fn push_record(
        &mut self,
        kind: EventKind,
        revision: Revision,
        stored: KeyValue,
        event_kv: KeyValue,
        prev: Option<Record>,
    ) {
        self.keyspace.revision = revision.main;
        let tombstone = kind == EventKind::Delete;
        self.records.push(PendingRecord {
            revision,
            tombstone,
            kv: Arc::new(stored),
        });
        self.events.push(Event::new(kind, event_kv, prev));
    }

    /// Writes a record of a small table in the same batch.
    pub fn table_put(&mut self, table: Table, key: &[u8], value: Bytes) {
        self.ops.push((table.key(key).into(), Some(value)));
    }

    /// Records whether clients must authenticate.
    pub fn set_auth_enabled(&mut self, enabled: bool) {
        let value = if enabled { auth::ON } else { auth::OFF };
        self.table_put(Table::Auth, auth::ENABLED, value.into());
        if enabled {
            self.table_put(
                Table::Meta,
                meta::FORMAT,
                declared_format(FORMAT_VERSION, true),
            );
        }
    }

    pub fn table_delete(&mut self, table: Table, key: &[u8]) {
        self.ops.push((table.key(key).into(), None));
    }

    /// Compacts history before `revision`. Readers see the effect on commit; the records are
    /// deleted in the background.
    pub fn compact(&mut self, revision: i64) -> Result<Compaction, MvccError> {
        let compact_revision = self.keyspace.compact_revision;
        if revision <= compact_revision {
            return Err(MvccError::Compacted { compact_revision });
        }
        if revision > self.keyspace.revision {
            return Err(MvccError::FutureRevision {
                current: self.keyspace.revision,
            });
        }

        // With this row, the next open resumes a compaction that a crash has interrupted.
        self.table_put(
            Table::Meta,
            meta::SCHEDULED_COMPACT,
            Bytes::copy_from_slice(&revision.to_be_bytes()),
        );
        let (job, compaction) = CompactJob::new(revision, compact_revision);
        self.keyspace.compact_revision = revision;
        self.compact = Some(job);
        Ok(compaction)
    }

    /// The memory that the writes take while they wait for the engine.
    fn pending_bytes(&self) -> usize {
        let records = (self.records.iter())
            .map(|record| record.kv.key.len() + record.kv.value.len() + RECORD_OVERHEAD_BYTES);
        let rows =
            (self.ops.iter()).map(|(key, value)| key.len() + value.as_ref().map_or(0, Bytes::len));
        records.chain(rows).sum()
    }

    /// Hands the writes, with their log position, to the committer, and then publishes the view.
    pub fn commit(self) -> Committed {
        let shared = self.shared;
        let revision = self.keyspace.revision;
        assert_in_tests!(
            revision == shared.newest.load().revision + i64::from(!self.events.is_empty()),
            "only a transaction with events takes a revision, and the next one: it has {revision}"
        );
        assert_in_tests!(
            self.keyspace.compact_revision <= revision,
            "no future revision is compacted: {} is, at {revision}",
            self.keyspace.compact_revision
        );

        // The small tables come first, because the batch records the size after this entry.
        let live_bytes = self.live_bytes + shared.apply_small(&self.ops);
        shared.cursors.note(&self.ops);
        shared.live_bytes.fetch_add(live_bytes, Ordering::Relaxed);

        // The committer gets the records before any view names them. The caches may drop a record
        // at any time, and a reader that finds it nowhere reports damage.
        let puts: Vec<(Revision, Arc<KeyValue>)> = self
            .records
            .iter()
            .filter(|record| !record.tombstone)
            .map(|record| (record.revision, Arc::clone(&record.kv)))
            .collect();
        let bytes = self.pending_bytes();
        let number = shared.committer.push(Pending {
            position: self.at,
            revision,
            live_bytes: shared.live_bytes(),
            records: self.records,
            ops: self.ops,
            bytes,
        });

        // Readers and watchers mostly ask for what was just written.
        for (revision, kv) in puts {
            shared.values.insert(revision, kv);
        }
        let events: Arc<[Event]> = self.events.into();
        if !events.is_empty() {
            shared.values.remember(revision, &events);
        }

        // The position follows the view, so a reader that sees the position also sees the writes.
        let keyspace = Arc::new(self.keyspace);
        shared.newest.store(Arc::clone(&keyspace));
        *shared.applied.lock() = self.at;

        // A compaction starts last, when new views already refuse the revisions that it deletes.
        if let Some(job) = self.compact {
            shared.compact_queue.push(job.after(number));
        }

        Committed {
            revision,
            events,
            view: Arc::new(View::new(keyspace, Arc::clone(shared))),
        }
    }
}

/// Returns the key's index with `head` added.
fn successor(old: Option<&KeyIndex>, head: Record, lease: i64) -> KeyIndex {
    match old {
        Some(old) => old.with(head, lease),
        None => KeyIndex::new(head, lease),
    }
}

/// Copies key and value into one new allocation. As slices they would keep a whole request alive,
/// or on a follower a whole message of entries, which no cache would count.
fn compact_copy(key: &[u8], value: &[u8]) -> (Bytes, Bytes) {
    let mut both = BytesMut::with_capacity(key.len() + value.len());
    both.extend_from_slice(key);
    both.extend_from_slice(value);
    let mut both = both.freeze();
    let copied = both.split_to(key.len());
    (copied, both)
}

impl Shared {
    /// Applies writes to the in-memory small tables. Returns the change in live bytes.
    fn apply_small(&self, ops: &[(Bytes, Option<Bytes>)]) -> i64 {
        let mut grown = 0;
        let mut small = self.small.lock();
        for (key, value) in ops {
            let old = match value {
                Some(value) => {
                    grown += (key.len() + value.len()) as i64;
                    small.insert(key, value.clone())
                }
                None => small.remove(key),
            };
            grown -= old.map_or(0, |old| (key.len() + old.len()) as i64);
        }
        grown
    }
}
