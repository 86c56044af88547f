//! Measures the garbage: the records that the scheduled compactions have yet to delete.
//!
//! The index cannot list them, because a running compaction has already pruned it. So the garbage
//! is what the store holds beyond the records that will stay.

use crate::mvcc::store::Store;
use crate::revision::REVISION_BYTES;

impl Store {
    /// The part of [`Self::data_bytes`] that goes when the scheduled compactions have ended. Walks
    /// the whole index. Blocking.
    pub fn garbage_bytes(&self) -> u64 {
        let shared = &self.shared;
        let (keyspace, small, data_bytes) = {
            let _writer = shared.writer.lock();
            let small = shared.small.lock().clone();
            (shared.newest.load_full(), small, shared.live_bytes())
        };

        let rows = small.under(b"");
        let mut kept_bytes: u64 = rows
            .map(|(key, value)| (key.len() + value.len()) as u64)
            .sum();
        for (_, index) in keyspace.tree.from(b"") {
            let Some(kept) = index.compact(keyspace.compact_revision, &mut Vec::new()) else {
                continue;
            };
            kept.for_each_record(|record| {
                // The engine's key is the table's prefix, the revision and a tombstone's mark.
                let key_bytes = 1 + REVISION_BYTES + usize::from(record.is_tombstone());
                kept_bytes += key_bytes as u64 + u64::from(record.bytes);
            });
        }
        data_bytes.saturating_sub(kept_bytes)
    }
}

#[cfg(test)]
mod tests {
    use crate::mvcc::testing::{next, open, put};

    #[test]
    fn the_garbage_is_what_the_running_and_the_queued_compactions_delete() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let hold = store.shared.holds.hold();
        let mut compactions = Vec::new();
        for _ in 0..3 {
            for key in ["a", "b", "a"] {
                put(&store, key, vec![7; 1000]);
            }
            let mut txn = store.begin(next(&store));
            compactions.push(txn.compact(store.view().revision()).unwrap());
            txn.commit();
        }
        // History after the compact revision is no garbage.
        put(&store, "a", vec![7; 1000]);
        let (before, garbage) = (store.data_bytes(), store.garbage_bytes());
        assert_eq!(garbage / 1000, 7);

        drop(hold);
        for compaction in compactions {
            compaction.wait().unwrap();
        }
        assert_eq!(before - store.data_bytes(), garbage);
        assert_eq!(store.garbage_bytes(), 0);
    }
}
