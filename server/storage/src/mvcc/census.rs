//! Which records there are, as two numbers: by them a reader of all records knows whether it was given all.
//!
//! An engine whose own pages are damaged may leave records out of a scan and not know it. The index knows them all. While a compaction is at
//! work the engine still has older ones that the index gave up: of those it must have at least what the index knows.
//!
//! etcd: none; bbolt trusts the disk.

use std::iter::Peekable;
use std::path::Path;

use crate::error::StorageError;
use crate::mvcc::key_index::KeyIndex;
use crate::mvcc::revision::Revision;
use crate::mvcc::sorted::{Revisions, Sorter};
use crate::mvcc::store::Picture;
use crate::mvcc::tree::Tree;

/// Of a set of revisions, in any order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Census {
    pub(super) count: u64,
    sum: u64,
}

impl Census {
    /// Of those with a main revision greater than `main`.
    fn behind(tree: &Tree<KeyIndex>, main: i64) -> Self {
        let mut census = Self::default();
        for (_, index) in tree.from(b"") {
            index.for_each_record(|record| {
                if record.main > main {
                    census.add(record.revision());
                }
            });
        }
        census
    }

    pub(super) fn add(&mut self, revision: Revision) {
        // The finalizer of splitmix64, so that one record missing and another doubled do not cancel out.
        let mut x = revision.main.cast_unsigned() ^ revision.sub.cast_unsigned().rotate_left(40);
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        self.count += 1;
        self.sum = self.sum.wrapping_add(x ^ (x >> 31));
    }
}

/// Whether a reader of all records, ascending, is given all that a picture knows.
#[derive(Debug)]
pub(super) struct Attendance {
    /// Up to here a compaction is at work.
    compacting: i64,
    /// What the index knows up to there and the reader was not given yet, ascending.
    older: Peekable<Revisions>,
    newer: Census,
}

impl Attendance {
    /// `settled`: no compaction is at work.
    pub(super) fn new(picture: &Picture, settled: bool, sorter: &Sorter) -> Self {
        let gather = |older: &mut Vec<Revision>| {
            for (_, index) in picture.tree.from(b"") {
                index.for_each_record(|record| {
                    if record.main <= picture.compact_revision {
                        older.push(record.revision());
                    }
                });
            }
        };
        let (compacting, older) = if settled {
            (i64::MIN, Revisions::default())
        } else {
            (picture.compact_revision, sorter.revisions(gather))
        };
        Self {
            compacting,
            older: older.peekable(),
            newer: Census::default(),
        }
    }

    pub(super) fn saw(&mut self, revision: Revision) {
        if revision.main > self.compacting {
            self.newer.add(revision);
        } else {
            self.older.next_if_eq(&revision);
        }
    }

    /// Once the reader has come to the end. The error names what is missing.
    pub(super) fn check(&mut self, picture: &Picture, dir: &Path) -> Result<(), StorageError> {
        let damaged = |record, what| StorageError::DamagedRecord {
            path: dir.to_owned(),
            record,
            what,
        };
        if let Some(missing) = self.older.peek() {
            let record = format!("{}_{}", missing.main, missing.sub);
            let what = "the index knows it, and it cannot be read";
            return Err(damaged(record, what.to_owned()));
        }
        let known = Census::behind(&picture.tree, self.compacting);
        if self.newer == known {
            return Ok(());
        }
        let what = format!(
            "the index knows {} records and {} can be read, or others",
            known.count, self.newer.count
        );
        Err(damaged("unknown".to_owned(), what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Batch;
    use crate::mvcc::read::record_key;
    use crate::mvcc::testing::{next, open, put};

    /// The engine loses a record while a compaction has begun and does not come to its end.
    #[test]
    fn a_record_that_is_lost_during_a_compaction_is_missed() {
        for lost in [None, Some(3), Some(5)] {
            let dir = tempfile::tempdir().unwrap();
            let store = open(dir.path());
            for key in ["a", "b", "a", "c"] {
                put(&store, key, "value");
            }
            let _hold = store.shared.holds.hold();
            let mut txn = store.begin(next(&store));
            txn.compact(4).unwrap();
            txn.commit();
            store.flush().unwrap();
            if let Some(main) = lost {
                let mut batch = Batch::default();
                batch.delete(record_key(Revision::new(main, 0)));
                store.shared.committer.write_now(&batch, false).unwrap();
            }
            let mut pages = store.pages().unwrap();
            let end = loop {
                match pages.next_pages(1 << 20) {
                    Ok(Some(_)) => {}
                    end => break end.map(drop),
                }
            };
            assert_eq!(end.is_err(), lost.is_some(), "{lost:?}: {end:?}");
        }
    }
}
