//! Verifies that a full scan of the engine returned every record that the index knows.
//!
//! An engine with damaged pages may silently omit records from a scan. During a compaction the
//! engine also holds old records that the index has dropped, so up to the compact revision extra
//! records are allowed.
//!
//! etcd: none; bbolt trusts the disk.

use std::iter::Peekable;
use std::path::Path;

use crate::backend::mix64;
use crate::error::StorageError;
use crate::mvcc::sorted::Revisions;
use crate::mvcc::store::Keyspace;
use crate::revision::Revision;

/// The count and order-independent checksum of a set of revisions.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct RecordSum {
    count: u64,
    sum: u64,
}

impl RecordSum {
    fn add(&mut self, revision: Revision) {
        // Mix the bits, so that a missing record and a duplicate do not cancel out.
        let bits = revision.main.cast_unsigned() ^ revision.sub.cast_unsigned().rotate_left(40);
        self.count += 1;
        self.sum = self.sum.wrapping_add(mix64(bits));
    }
}

/// Compares an ascending scan of all records with what the index held when the scan began.
#[derive(Debug)]
pub(super) struct CompletenessCheck {
    /// The revision of the compaction in progress, or `i64::MIN`.
    compacting: i64,
    /// Indexed revisions up to `compacting` that the scan has not returned yet, ascending.
    older: Peekable<Revisions>,
    /// The later revisions: those in the index, and those that the scan has returned.
    indexed: RecordSum,
    read: RecordSum,
}

impl CompletenessCheck {
    /// `settled` means that no compaction is in progress. The caller has the sorter's turn.
    pub(super) fn new(keyspace: &Keyspace, settled: bool) -> Self {
        let compacting = if settled {
            i64::MIN
        } else {
            keyspace.compact_revision
        };

        let (mut older, mut indexed) = (Vec::new(), RecordSum::default());
        for (_, index) in keyspace.tree.from(b"") {
            index.for_each_record(|record| {
                if record.main > compacting {
                    indexed.add(record.revision());
                } else {
                    older.push(record.revision());
                }
            });
        }

        Self {
            compacting,
            older: Revisions::sorted(older).peekable(),
            indexed,
            read: RecordSum::default(),
        }
    }

    pub(super) fn observe(&mut self, revision: Revision) {
        if revision.main > self.compacting {
            self.read.add(revision);
        } else {
            self.older.next_if_eq(&revision);
        }
    }

    /// Call at the end of the scan. The error describes the missing records.
    pub(super) fn check(&mut self, dir: &Path) -> Result<(), StorageError> {
        let damaged = |record, what| StorageError::DamagedRecord {
            path: dir.to_owned(),
            record,
            what,
        };
        if let Some(missing) = self.older.peek() {
            let record = format!("{}_{}", missing.main, missing.sub);
            let what = "it is in the index but cannot be read";
            return Err(damaged(record, what.to_owned()));
        }
        if self.read == self.indexed {
            return Ok(());
        }
        let what = format!(
            "records do not match the index: {} indexed, {} read",
            self.indexed.count, self.read.count
        );
        Err(damaged("unknown".to_owned(), what))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::backend::Batch;
    use crate::mvcc::fetch::record_key;
    use crate::mvcc::testing::{next, open, put};

    /// The engine loses a record while a compaction is blocked.
    #[test]
    fn a_record_lost_during_a_compaction_is_detected() {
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
