//! Reads every revision in order for an archive, and tells which leases and users have changed.
//!
//! Promises: a cursor skips nothing unasked: it fails with `Compacted` once records that it has not
//! read may be gone. It reads past the compact revision, and delays the deletion of its records by
//! at most [`WAIT_MAX`] for each compaction. It never delays a write.
//!
//! A large range opens one without reading it, for that delay alone, in which the index keeps those
//! records too.
//!
//! Not here: a watch, which must fail as soon as a compaction is applied (read.rs).

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::mvccpb::event::EventType;
use ballast_api::mvccpb::{Event, KeyValue};
use bytes::Bytes;
use parking_lot::Mutex;

use crate::LogPosition;
use crate::error::{MvccError, ReadError};
use crate::mvcc::small::SmallTables;
use crate::mvcc::store::{self, EventKind, Shared, Store};
use crate::revision::Revision;
use crate::schema::Table;

/// How long a compaction waits for a cursor.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(20);
/// The small tables that hold a store's data, not its cluster's. Their prefixes ascend.
pub const DATA_TABLES: [Table; 4] = [Table::Auth, Table::AuthRole, Table::AuthUser, Table::Lease];
/// If more rows change between two pins, the second has the whole tables.
const CHANGED_ROWS_MAX: usize = 65_536;
/// What an event counts besides its key and value.
const EVENT_OVERHEAD_BYTES: usize = 128;

/// The open cursors of a store.
#[derive(Debug)]
pub(super) struct Cursors(Mutex<State>);

#[derive(Debug)]
struct State {
    /// Records up to this revision may have been deleted.
    released: i64,
    open: BTreeMap<u64, Open>,
    ids: u64,
}

#[derive(Debug)]
struct Open {
    /// The first revision that is not read to its end.
    next: i64,
    /// The rows written since the last pin, each with the last value that it was given. None stands
    /// for all rows.
    changed: Option<BTreeMap<Bytes, Bytes>>,
}

impl Cursors {
    pub(super) fn new(compact_revision: i64) -> Self {
        Self(Mutex::new(State {
            released: compact_revision,
            open: BTreeMap::new(),
            ids: 0,
        }))
    }

    /// Lets a compaction delete records up to `revision`, unless a cursor has yet to read some and
    /// `anyway` is false.
    pub(super) fn release(&self, revision: i64, anyway: bool) -> bool {
        let mut state = self.0.lock();
        let unread = state.released + 1..=revision;
        if !anyway && state.open.values().any(|open| unread.contains(&open.next)) {
            return false;
        }
        state.released = state.released.max(revision);
        true
    }

    /// Notes a transaction's writes to small tables. The caller holds the writer lock.
    pub(super) fn note(&self, ops: &[(Bytes, Option<Bytes>)]) {
        if ops.is_empty() {
            return;
        }
        for open in self.0.lock().open.values_mut() {
            let Some(changed) = &mut open.changed else {
                continue;
            };
            for (key, value) in ops {
                if DATA_TABLES.iter().any(|table| table.has(key)) {
                    let last = changed.entry(key.clone()).or_default();
                    if let Some(value) = value {
                        last.clone_from(value);
                    }
                }
            }
            if changed.len() > CHANGED_ROWS_MAX {
                open.changed = None;
            }
        }
    }

    fn check(&self, revision: i64) -> Result<(), MvccError> {
        let compact_revision = self.0.lock().released;
        if revision <= compact_revision {
            return Err(MvccError::Compacted { compact_revision });
        }
        Ok(())
    }
}

#[derive(Debug)]
pub struct Cursor {
    shared: Arc<Shared>,
    id: u64,
    next: Revision,
}

/// The store at one log position, without its records.
#[derive(Debug)]
pub struct Pin {
    pub revision: i64,
    pub compact_revision: i64,
    pub applied: LogPosition,
    small: SmallTables,
    changed: Option<BTreeMap<Bytes, Bytes>>,
}

/// A row of one of the [`DATA_TABLES`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row<'a> {
    pub table: u8,
    pub key: &'a [u8],
    /// Of a deleted row, the last value if it was written since the pin before.
    pub value: &'a [u8],
    pub deleted: bool,
}

impl Store {
    /// Opens a cursor whose first revision is `from`.
    pub fn cursor(&self, from: i64) -> Result<Cursor, MvccError> {
        // Revision 1 is the empty store, and has no records.
        let (next, changed) = (from.max(2), None);
        let mut state = self.shared.cursors.0.lock();
        state.ids += 1;
        let cursor = Cursor {
            shared: Arc::clone(&self.shared),
            id: state.ids,
            next: Revision::new(next, 0),
        };
        state.open.insert(cursor.id, Open { next, changed });
        drop(state);
        self.shared.cursors.check(next).map(|()| cursor)
    }
}

impl Cursor {
    /// Whether all of this revision has been read.
    pub fn has_passed(&self, revision: i64) -> bool {
        self.next.main > revision
    }

    /// Whether the last read stopped inside a revision.
    pub fn is_within_revision(&self) -> bool {
        self.next.sub > 0
    }

    /// Leaves out what is left of the revisions before this one.
    pub fn skip_to(&mut self, revision: i64) {
        self.move_to(self.next.max(Revision::new(revision, 0)));
    }

    fn move_to(&mut self, next: Revision) {
        self.next = next;
        if let Some(open) = self.shared.cursors.0.lock().open.get_mut(&self.id) {
            open.next = next.main;
        }
    }

    /// Returns the next events of about `bytes_max`, up to a revision that the store has reached.
    /// Stops inside a revision only at twice that size. Blocking.
    pub fn read(&mut self, until: i64, bytes_max: usize) -> Result<Vec<Event>, ReadError> {
        let (shared, from) = (&self.shared, self.next);
        if from.main > until {
            return Ok(Vec::new());
        }
        let mut batch = Batch {
            events: Vec::new(),
            bytes: 0,
            bytes_max: bytes_max.max(1),
            expected: from,
            until,
        };
        let next = if let Some(txns) = shared.values.recent(from.main, until) {
            let events = txns.iter().flat_map(|(main, events)| {
                let numbered = (0..)
                    .map(|sub| Revision::new(*main, sub))
                    .zip(events.iter());
                numbered.filter(|(revision, _)| *revision >= from)
            });
            batch.fill(events.map(|(revision, event)| Ok((revision, event.into()))))?
        } else {
            let next = batch.fill(shared.records(from, until).map(|record| {
                let record = record?;
                let mut kv = shared.decode(record.revision, record.value)?;
                kv.mod_revision = record.revision.main;
                Ok((record.revision, event(record.tombstone, kv)))
            }))?;
            // After the read, because a compaction may have been released during it.
            shared.cursors.check(from.main)?;
            next
        };
        // A hole that no compaction explains is damage.
        self.move_to(next.map_err(|missing| shared.lost(missing))?);
        Ok(batch.events)
    }

    /// Takes the newest state. The first pin counts all rows as changed. Blocks for as long as one
    /// transaction takes.
    pub fn pin(&mut self) -> Pin {
        let shared = &self.shared;
        let _writer = shared.writer.lock();
        let keyspace = shared.newest.load();
        let (applied, small) = (*shared.applied.lock(), shared.small.lock().clone());
        let mut state = shared.cursors.0.lock();
        let open = state.open.get_mut(&self.id);
        Pin {
            revision: keyspace.revision,
            compact_revision: keyspace.compact_revision,
            applied,
            small,
            changed: open.and_then(|open| open.changed.replace(BTreeMap::new())),
        }
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        self.shared.cursors.0.lock().open.remove(&self.id);
    }
}

impl Pin {
    /// All rows, ascending by table and key.
    pub fn rows(&self) -> impl Iterator<Item = Row<'_>> {
        const PREFIXES: [[u8; 1]; 4] = {
            let [a, b, c, d] = DATA_TABLES;
            [[a.prefix()], [b.prefix()], [c.prefix()], [d.prefix()]]
        };
        let prefixes: &'static [[u8; 1]] = &PREFIXES;
        let pairs = prefixes.iter().flat_map(|prefix| self.small.under(prefix));
        pairs.map(|(key, value)| row(key, value, false))
    }

    /// The rows written since the cursor's pin before; None if they are not known.
    pub fn changed_rows(&self) -> Option<impl Iterator<Item = Row<'_>>> {
        let changed = self.changed.as_ref()?.iter();
        Some(changed.map(|(key, last)| row(key, last, self.small.get(key).is_none())))
    }
}

fn row<'a>(key: &'a [u8], value: &'a [u8], deleted: bool) -> Row<'a> {
    Row {
        table: key[0],
        key: &key[1..],
        value,
        deleted,
    }
}

fn event(is_delete: bool, kv: KeyValue) -> Event {
    let kind = if is_delete {
        EventType::Delete
    } else {
        EventType::Put
    };
    Event {
        r#type: kind.into(),
        kv: Some(kv),
        prev_kv: None,
    }
}

impl From<&store::Event> for Event {
    fn from(written: &store::Event) -> Self {
        event(written.kind == EventKind::Delete, written.kv.clone())
    }
}

/// The events of one read.
struct Batch {
    events: Vec<Event>,
    bytes: usize,
    bytes_max: usize,
    /// The record that follows the last one, if its revision goes on.
    expected: Revision,
    until: i64,
}

impl Batch {
    /// Takes records until it is full. Returns the first that it did not take, or the first that is
    /// missing.
    fn fill(
        &mut self,
        records: impl Iterator<Item = Result<(Revision, Event), ReadError>>,
    ) -> Result<Result<Revision, Revision>, ReadError> {
        let end = Revision::new(self.until + 1, 0);
        for record in records.chain([Ok((end, Event::default()))]) {
            let (revision, event) = record?;
            let Revision { main, sub } = self.expected;
            // A read stops only before a record, so the first one is known to exist.
            let may_end = !self.events.is_empty() && sub > 0;
            if revision != self.expected && !(may_end && revision == Revision::new(main + 1, 0)) {
                return Ok(Err(if may_end && revision.main > main {
                    Revision::new(main + 1, 0)
                } else {
                    self.expected
                }));
            }
            let bytes_max = self.bytes_max * if revision.sub == 0 { 1 } else { 2 };
            if self.bytes >= bytes_max || revision == end {
                return Ok(Ok(revision));
            }
            let content = event
                .kv
                .as_ref()
                .map_or(0, |kv| kv.key.len() + kv.value.len());
            self.bytes += content + EVENT_OVERHEAD_BYTES;
            self.expected = revision.next();
            self.events.push(event);
        }
        Ok(Ok(end))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::mvcc::testing::{next, open, put};

    /// Reads in small steps, and returns the revision of each event.
    fn read(cursor: &mut Cursor, until: i64) -> Result<Vec<i64>, ReadError> {
        let mut revisions = Vec::new();
        while !cursor.has_passed(until) {
            let events = cursor.read(until, 64 << 10)?;
            assert!(events.len() <= 1024);
            revisions.extend(events.iter().map(|it| it.kv.as_ref().unwrap().mod_revision));
        }
        Ok(revisions)
    }

    fn compact(store: &Store, revision: i64) -> crate::mvcc::Compaction {
        let mut txn = store.begin(next(store));
        let compaction = txn.compact(revision).unwrap();
        txn.commit();
        compaction
    }

    #[test]
    fn a_revision_too_large_for_the_cache_is_read_in_parts_whether_or_not_it_is_written() {
        const KEYS: usize = 9_000;
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        store.set_log_truncated(0);
        let mut txn = store.begin(next(&store));
        for key in 0..KEYS {
            txn.put(key.to_string().into(), "v".into(), 0).unwrap();
        }
        txn.commit();
        put(&store, "last", "v");
        let expected = [vec![2; KEYS], vec![3]].concat();
        assert_eq!(read(&mut store.cursor(1).unwrap(), 3).unwrap(), expected);
        store.set_log_synced(u64::MAX);
        store.flush().unwrap();
        assert_eq!(read(&mut store.cursor(2).unwrap(), 3).unwrap(), expected);
    }

    #[test]
    fn a_compaction_waits_for_a_cursor_and_then_no_cursor_can_start_before_it() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        (0..3).for_each(|_| put(&store, "key", "v"));
        store.close().unwrap();
        // Reopened, so that the events are not cached.
        let store = open(dir.path());
        let mut cursor = store.cursor(2).unwrap();
        let compaction = compact(&store, 4);
        assert!(!store.shared.cursors.release(4, false));
        assert_eq!(read(&mut cursor, 4).unwrap(), [2, 3, 4]);
        compaction.wait().unwrap();
        assert!(store.cursor(4).is_err() && store.cursor(5).is_ok());
    }

    #[test]
    fn a_cursor_that_was_not_waited_for_fails_and_delays_no_later_compaction() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        (0..3).for_each(|_| put(&store, "key", "v"));
        store.close().unwrap();
        let store = open(dir.path());
        let mut cursor = store.cursor(2).unwrap();
        assert!(store.shared.cursors.release(3, true));
        assert!(store.shared.cursors.release(4, false));
        compact(&store, 4).wait().unwrap();
        let error = read(&mut cursor, 4).unwrap_err();
        assert_matches!(error, ReadError::Mvcc(MvccError::Compacted { .. }));
        assert!(store.failure().is_none());
    }

    #[test]
    fn a_row_that_came_and_went_between_two_pins_is_reported_with_its_value() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let mut cursor = store.cursor(2).unwrap();
        assert!(cursor.pin().changed_rows().is_none());
        let mut txn = store.begin(next(&store));
        txn.table_put(Table::Lease, b"1", "ttl".into());
        txn.table_put(Table::AuthUser, b"u", "user".into());
        txn.table_put(Table::Member, b"m", "member".into());
        txn.table_delete(Table::Lease, b"1");
        txn.commit();
        let (user, lease) = (row(b"Uu", b"user", false), row(b"l1", b"ttl", true));
        let pin = cursor.pin();
        assert_eq!(
            pin.changed_rows().unwrap().collect::<Vec<_>>(),
            [user, lease]
        );
        assert_eq!(pin.rows().collect::<Vec<_>>(), [user]);
        assert_eq!(cursor.pin().changed_rows().unwrap().count(), 0);
    }
}
