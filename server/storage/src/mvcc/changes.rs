//! Finds the events of one key range in the index, so that no record of another key is read.
//!
//! Promises: the events are those that [`View::events`] gives for that range. The walk over the
//! index is bounded in keys, and its result in bytes.
//!
//! etcd: none; it reads all records since the watcher's revision.

use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;

use crate::error::ReadError;
use crate::mvcc::key_index::Record;
use crate::mvcc::read::{Span, View};
use crate::mvcc::store::{Event, EventKind};
use crate::revision::Revision;

/// A walk over this many keys takes about as long as reading a few megabytes of history.
const KEYS_MAX: u64 = 1 << 20;
/// A walk over this many keys takes about as long as reading one revision.
const KEYS_PER_REVISION: u64 = 256;
/// What an event counts besides its record and the previous one.
const EVENT_OVERHEAD_BYTES: usize = 128;
/// Records read between two looks at the clock. Each may cost a read from the disk.
const RECORDS_PER_READ: usize = 16;

/// All changes of a range, from one revision up to that of the view.
#[derive(Debug)]
pub struct Changes<'a> {
    view: &'a View,
    start: i64,
    found: Vec<Change<'a>>,
}

#[derive(Debug)]
struct Change<'a> {
    key: &'a [u8],
    record: Record,
    prev: Option<Record>,
}

impl View {
    /// Lists the changes of `span` from revision `start` on, from the index alone.
    ///
    /// Returns None if the caller should read the history instead: the changes and their previous
    /// values exceed `bytes_max`, the span has too many keys, or `start` is compacted.
    pub fn changes(&self, span: Span<'_>, start: i64, bytes_max: usize) -> Option<Changes<'_>> {
        // A compacted deletion leaves no trace, so the range would only seem to be unchanged.
        if start < self.compact_revision() {
            return None;
        }

        let revisions = (self.revision() + 1 - start).max(0).unsigned_abs();
        let keys_max = revisions.saturating_mul(KEYS_PER_REVISION).min(KEYS_MAX);
        let keys = if span.single {
            self.tree().get(span.start).is_some().into()
        } else {
            self.tree().counts(span.start, span.end).all
        };
        if u64::from(keys) > keys_max {
            return None;
        }

        let mut found = Vec::new();
        let mut bytes = 0;
        for (key, index) in self.tree().from(span.start).take(keys as usize) {
            for &record in index.newest_since(start) {
                let prev = index
                    .before(Revision::new(record.main, 0))
                    .filter(|_| record.create != record.main);
                bytes += EVENT_OVERHEAD_BYTES + record.bytes as usize;
                bytes += prev.map_or(0, |prev| prev.bytes as usize);
                if bytes > bytes_max {
                    return None;
                }
                found.push(Change { key, record, prev });
            }
        }

        Some(Changes {
            view: self,
            start,
            found,
        })
    }
}

impl Changes<'_> {
    /// The main revisions of the changes, ascending, and each once.
    pub fn revisions(&self) -> Vec<i64> {
        let mut revisions: Vec<_> = self.found.iter().map(|change| change.record.main).collect();
        revisions.sort_unstable();
        revisions.dedup();
        revisions
    }

    /// Reads the events in the order of their revisions, and returns them with the last revision
    /// that they cover. Once `is_late` says so, it stops between two revisions. Fails with
    /// `Compacted` if a compaction has deleted one of their records since.
    pub fn read(mut self, is_late: impl Fn() -> bool) -> Result<(Vec<Event>, i64), ReadError> {
        self.found
            .sort_unstable_by_key(|change| change.record.revision());

        let mut events = Vec::new();
        while let rest @ [next, ..] = &self.found[events.len()..] {
            if !events.is_empty() && is_late() {
                return Ok((events, next.record.main - 1));
            }
            let last = rest[rest.len().min(RECORDS_PER_READ) - 1].record.main;
            let count = rest.partition_point(|change| change.record.main <= last);
            events.extend(self.events_of(&rest[..count])?);
        }
        Ok((events, self.view.revision()))
    }

    fn events_of(&self, changes: &[Change<'_>]) -> Result<Vec<Event>, ReadError> {
        let puts = changes.iter().filter_map(|change| change.record.live());
        let puts: Vec<_> = puts.map(|record| record.revision()).collect();

        // A compaction at `start` itself may delete a record too, if one transaction wrote its key
        // twice. Only with an older compact revision is a missing record damage.
        let mut values = self.view.values(&puts, self.start - 1, false)?.into_iter();

        let events = changes.iter().map(|change| {
            if change.record.is_tombstone() {
                let kv = KeyValue {
                    key: Bytes::copy_from_slice(change.key),
                    mod_revision: change.record.main,
                    ..KeyValue::default()
                };
                Event::new(EventKind::Delete, kv, change.prev)
            } else {
                let kv = values.next().expect("each put has been read");
                Event::new(EventKind::Put, kv, change.prev)
            }
        });
        Ok(events.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::testing::{next, open, put};

    #[test]
    fn a_read_that_is_out_of_time_stops_between_revisions_and_can_go_on() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        for _ in 0..20 {
            let mut txn = store.begin(next(&store));
            for key in ["a1", "a2", "a3"] {
                txn.put(key.into(), "value".into(), 0).unwrap();
            }
            txn.commit();
            put(&store, "other", "value");
        }

        let view = store.view();
        let (mut start, mut counts) = (2, Vec::new());
        while start <= view.revision() {
            let changes = view.changes(Span::new(b"a", b"b"), start, usize::MAX);
            let (events, read_to) = changes.unwrap().read(|| true).unwrap();
            counts.push(events.len());
            start = read_to + 1;
        }
        assert_eq!(counts, [18, 18, 18, 6]);
    }
}
