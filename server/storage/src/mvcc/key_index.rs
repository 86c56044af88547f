//! Holds the revision history of one key in memory.
//!
//!     put 2.0, put 5.0, delete 7.0, put 9.0, put 9.1
//!
//!     head   9.1 create 9 version 2 lease 0        the newest record, stored inline
//!     older  [9.0 | 7.0 t | 5.0 | 2.0]             newest chunk first, each behind an Arc
//!
//! etcd groups revisions into generations. Here each record carries its create revision and version
//! instead, and version 0 marks the tombstone that ends a generation.
//!
//! Promises: a clone shares its chunks. Adding a record copies at most [`CHUNK_MIN`] records, and
//! chunks of equal size are merged, so a hot key costs amortized O(log n) to write and O(log n) to
//! search.
//!
//! Not here: values (values.rs), which keys exist (tree.rs).
//!
//! etcd: server/storage/mvcc/key_index.go.

use std::sync::Arc;

use crate::mvcc::tree::{Live, Size};
pub use crate::record::Record;
use crate::revision::Revision;

/// The newest chunk is closed when it has this many records.
const CHUNK_MIN: usize = 16;

/// All records of a key that are not compacted away; at least one.
#[derive(Clone, Debug)]
pub struct KeyIndex {
    head: Record,
    lease: i64,
    older: Option<Arc<Chunk>>,
}

/// Records in ascending order, linked to the chunk of older ones.
#[derive(Clone, Debug)]
struct Chunk {
    records: Box<[Record]>,
    /// The sum of `bytes` over `records`.
    bytes: u64,
    /// Whether any of these records, or of the older ones, may have a lease.
    has_leases: bool,
    older: Option<Arc<Chunk>>,
}

impl Chunk {
    fn new(records: Vec<Record>, has_leases: bool, older: Option<Arc<Chunk>>) -> Self {
        Self {
            bytes: records.iter().map(|record| u64::from(record.bytes)).sum(),
            records: records.into(),
            has_leases,
            older,
        }
    }
}

impl Live for KeyIndex {
    fn is_live(&self) -> bool {
        !self.head.is_tombstone()
    }

    fn has_history(&self) -> bool {
        self.older.is_some() || self.head.is_tombstone()
    }

    fn size(&self) -> Size {
        let bytes = self.head.bytes.into();
        let mut size = Size {
            records: 1,
            bytes,
            live_bytes: if self.is_live() { bytes } else { 0 },
        };
        for chunk in std::iter::successors(self.older.as_deref(), |chunk| chunk.older.as_deref()) {
            size.records += chunk.records.len() as u32;
            size.bytes += chunk.bytes;
        }
        size
    }
}

impl KeyIndex {
    pub fn new(head: Record, lease: i64) -> Self {
        Self {
            head,
            lease,
            older: None,
        }
    }

    /// The newest record, tombstones included.
    pub fn head(&self) -> &Record {
        &self.head
    }

    /// The lease of the newest record; 0 when it has none or is a tombstone.
    pub fn lease(&self) -> i64 {
        self.lease
    }

    /// The lease of the record that is visible at `revision`. None if only that record knows it,
    /// because it has been replaced and the key has had leases.
    pub fn lease_at(&self, revision: i64) -> Option<i64> {
        if self.head.main <= revision {
            return Some(self.lease);
        }
        (!self.older_have_leases()).then_some(0)
    }

    fn older_have_leases(&self) -> bool {
        self.older.as_ref().is_some_and(|chunk| chunk.has_leases)
    }

    /// Returns a copy with `head` added as the newest record.
    #[must_use]
    pub fn with(&self, head: Record, lease: i64) -> Self {
        debug_assert!(
            head.revision() > self.head.revision(),
            "revisions only grow"
        );
        let has_leases = self.lease != 0 || self.older_have_leases();
        Self {
            head,
            lease,
            older: Some(push(self.older.as_ref(), self.head, has_leases)),
        }
    }

    /// The record visible at `revision`; None if the key does not exist then.
    pub fn at(&self, revision: i64) -> Option<Record> {
        self.last_where(|record| record.main <= revision)?.live()
    }

    /// The record just before `revision`; None if the key did not exist then.
    pub fn before(&self, revision: Revision) -> Option<Record> {
        self.last_where(|record| record.revision() < revision)?
            .live()
    }

    /// The newest record that satisfies `holds`. The predicate must also hold for all older
    /// records.
    fn last_where(&self, holds: impl Fn(&Record) -> bool) -> Option<Record> {
        if holds(&self.head) {
            return Some(self.head);
        }
        let mut chunk = self.older.as_deref();
        while let Some(Chunk { records, older, .. }) = chunk {
            match records.partition_point(&holds) {
                0 => chunk = older.as_deref(),
                n => return Some(records[n - 1]),
            }
        }
        None
    }

    /// Calls `visit` for each record, in no particular order.
    pub fn for_each_record(&self, mut visit: impl FnMut(&Record)) {
        visit(&self.head);
        let mut chunk = self.older.as_deref();
        while let Some(Chunk { records, older, .. }) = chunk {
            records.iter().for_each(&mut visit);
            chunk = older.as_deref();
        }
    }

    /// The records from main revision `start` on, tombstones included, newest first.
    pub fn newest_since(&self, start: i64) -> impl Iterator<Item = &Record> {
        let chunks = std::iter::successors(self.older.as_deref(), |chunk| chunk.older.as_deref());
        let older = chunks.flat_map(|chunk| chunk.records.iter().rev());
        std::iter::once(&self.head)
            .chain(older)
            .take_while(move |record| record.main >= start)
    }

    /// All records, ascending.
    pub fn records(&self) -> Vec<Record> {
        let mut chunks = Vec::new();
        let mut chunk = self.older.as_deref();
        while let Some(c) = chunk {
            chunks.push(c);
            chunk = c.older.as_deref();
        }
        let mut out = Vec::new();
        for chunk in chunks.iter().rev() {
            out.extend_from_slice(&chunk.records);
        }
        out.push(self.head);
        out
    }

    /// Whether a compaction at `revision` would drop any record. Cheap.
    pub fn has_garbage(&self, revision: i64) -> bool {
        if self.head.main <= revision {
            return self.older.is_some() || (self.head.is_tombstone() && self.head.main < revision);
        }
        // The oldest record is garbage if its successor is visible at `revision`, or if it is an
        // older tombstone.
        let Some(mut oldest) = self.older.as_deref() else {
            return false;
        };
        let mut after = &self.head;
        while let Some(older) = oldest.older.as_deref() {
            after = &oldest.records[0];
            oldest = older;
        }
        let first = &oldest.records[0];
        let second = oldest.records.get(1).unwrap_or(after);
        second.main <= revision || (first.is_tombstone() && first.main < revision)
    }

    /// Drops the records invisible at `revision` and later, appending them to `dropped`, oldest
    /// first. Returns None if no record is left.
    ///
    /// A tombstone exactly at `revision` stays, since a watch may start there (etcd#18089); an
    /// older one goes.
    pub fn compact(&self, revision: i64, dropped: &mut Vec<Revision>) -> Option<Self> {
        if !self.has_garbage(revision) {
            return Some(self.clone());
        }
        let records = self.records();
        let seen = records.partition_point(|record| record.main <= revision);
        let kept_from = match seen.checked_sub(1).map(|i| records[i]) {
            None => 0,
            Some(last) if last.is_tombstone() && last.main < revision => seen,
            Some(_) => seen - 1,
        };
        dropped.extend(records[..kept_from].iter().map(Record::revision));
        let kept = &records[kept_from..];
        let (head, older) = kept.split_last()?;
        let chunk = || Arc::new(Chunk::new(older.to_vec(), self.older_have_leases(), None));
        let older = (!older.is_empty()).then(chunk);
        Some(Self {
            head: *head,
            lease: self.lease,
            older,
        })
    }

    /// The put that a hash at `revision` keeps. etcd skips tombstones here, so that members agree
    /// however early they drop them.
    pub fn keep(&self, revision: i64) -> Option<Revision> {
        self.at(revision).map(|record| record.revision())
    }
}

fn push(top: Option<&Arc<Chunk>>, record: Record, has_leases: bool) -> Arc<Chunk> {
    let mut chunk = match top {
        Some(top) if top.records.len() < CHUNK_MIN => {
            let mut records = Vec::with_capacity(top.records.len() + 1);
            records.extend_from_slice(&top.records);
            records.push(record);
            return Arc::new(Chunk::new(records, has_leases, top.older.clone()));
        }
        _ => Chunk::new(vec![record], has_leases, top.cloned()),
    };
    // Merge as in a binary counter: older chunks are larger, so there are O(log n) of them.
    while let Some(older) = chunk.older.take() {
        match &older.older {
            Some(oldest) if oldest.records.len() <= older.records.len() => {
                let mut records = Vec::with_capacity(oldest.records.len() + older.records.len());
                records.extend_from_slice(&oldest.records);
                records.extend_from_slice(&older.records);
                let merged = Chunk::new(records, older.has_leases, oldest.older.clone());
                chunk.older = Some(Arc::new(merged));
            }
            _ => {
                chunk.older = Some(older);
                break;
            }
        }
    }
    Arc::new(chunk)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn put(main: i64, create: i64, version: i64) -> Record {
        Record {
            main,
            sub: 0,
            bytes: 0,
            create,
            version,
        }
    }

    fn tombstone(main: i64) -> Record {
        Record {
            main,
            sub: 0,
            bytes: 0,
            create: 0,
            version: 0,
        }
    }

    fn key(records: &[Record]) -> KeyIndex {
        let (first, rest) = records.split_first().unwrap();
        rest.iter()
            .fold(KeyIndex::new(*first, 0), |key, record| key.with(*record, 0))
    }

    /// put 1, put 2, delete 3, put 4, delete 5: the example of etcd's key_index.go.
    fn example() -> KeyIndex {
        key(&[
            put(1, 1, 1),
            put(2, 1, 2),
            tombstone(3),
            put(4, 4, 1),
            tombstone(5),
        ])
    }

    #[test]
    fn a_read_sees_the_newest_record_of_its_generation() {
        let key = example();
        let seen: Vec<_> = (0..=6)
            .map(|rev| key.at(rev).map(|r| (r.main, r.create, r.version)))
            .collect();
        assert_eq!(
            seen,
            [
                None,
                Some((1, 1, 1)),
                Some((2, 1, 2)),
                None,
                Some((4, 4, 1)),
                None,
                None
            ]
        );
        assert_eq!(key.before(Revision::new(2, 0)).map(|r| r.main), Some(1));
        assert_eq!(key.before(Revision::new(4, 0)), None);
        assert_eq!(key.before(Revision::new(1, 0)), None);
    }

    #[test]
    fn compaction_keeps_what_a_reader_at_its_revision_sees() {
        // (compact revision, revisions kept, revisions dropped)
        let cases: [(i64, &[i64], &[i64]); 7] = [
            (0, &[1, 2, 3, 4, 5], &[]),
            (1, &[1, 2, 3, 4, 5], &[]),
            (2, &[2, 3, 4, 5], &[1]),
            (3, &[3, 4, 5], &[1, 2]),
            (4, &[4, 5], &[1, 2, 3]),
            (5, &[5], &[1, 2, 3, 4]),
            (6, &[], &[1, 2, 3, 4, 5]),
        ];
        for (at, left, gone) in cases {
            let mut dropped = Vec::new();
            let kept = example().compact(at, &mut dropped);
            let mains = |records: &[Record]| records.iter().map(|r| r.main).collect::<Vec<_>>();
            assert_eq!(
                kept.map_or_default(|k| mains(&k.records())),
                left,
                "at {at}"
            );
            assert_eq!(
                dropped.iter().map(|r| r.main).collect::<Vec<_>>(),
                gone,
                "at {at}"
            );
            assert!(example().has_garbage(at) || gone.is_empty(), "at {at}");
        }
    }

    #[test]
    fn the_lease_of_a_replaced_record_is_known_only_if_the_key_has_had_none() {
        let mut key = key(&[put(1, 1, 1), put(2, 1, 2)]).with(put(3, 1, 3), 7);
        assert_eq!([2, 3].map(|at| key.lease_at(at)), [Some(0), Some(7)]);

        // The lease must be remembered through new chunks, their merges and a compaction.
        for main in 4..100 {
            key = key.with(put(main, 1, main), 0);
            assert_eq!([3, main].map(|at| key.lease_at(at)), [None, Some(0)]);
        }
        let compacted = |at| key.compact(at, &mut Vec::new()).unwrap();
        assert_eq!(compacted(3).lease_at(3), None);
        let replaced = compacted(99).with(put(100, 1, 100), 0);
        assert_eq!(replaced.lease_at(99), Some(0));
    }

    #[test]
    fn a_hot_key_has_few_chunks_and_loses_nothing() {
        let mut key = KeyIndex::new(put(1, 1, 1), 0);
        for main in 2..=10_000 {
            key = key.with(put(main, 1, main), 0);
        }
        let mut chunks = 0;
        let mut chunk = key.older.as_deref();
        while let Some(c) = chunk {
            chunks += 1;
            chunk = c.older.as_deref();
        }
        assert!(chunks < 20, "{chunks} chunks");
        assert_eq!(key.records().len(), 10_000);
        for main in [1, 2, 15, 16, 17, 5_000, 9_999, 10_000] {
            assert_eq!(key.at(main).unwrap().version, main);
            assert_eq!(
                key.before(Revision::new(main, 0)).map(|r| r.main),
                (main > 1).then(|| main - 1)
            );
        }
    }
}
