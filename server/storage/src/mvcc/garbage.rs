//! Measures the garbage: the records that the scheduled compactions have yet to delete.
//!
//! The index cannot list them, because a running compaction has already pruned it. So the garbage
//! is what the store holds beyond the records that will stay. How well those are compressed is
//! estimated from a sample, because the garbage may compress far better or worse than they do.

use crate::error::StorageError;
use crate::mvcc::fetch::record_key;
use crate::mvcc::store::{Shared, Store};
use crate::revision::{REVISION_BYTES, Revision};

/// The most records that are read. The estimate then errs by a hundredth or two of the data.
const SAMPLES_MAX: u64 = 1024;

/// What goes when the scheduled compactions have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Garbage {
    /// Its part of [`Store::data_bytes`].
    pub data_bytes: u64,
    /// An estimate of its part of the database's size in use, which is after compression.
    pub stored_bytes: u64,
}

/// A record that stays, and stands for `weight` bytes of such records.
struct Sample {
    revision: Revision,
    bytes: u64,
    weight: u64,
}

impl Store {
    /// Walks the whole index, and reads some records. Blocking.
    pub fn garbage(&self) -> Result<Garbage, StorageError> {
        let shared = &self.shared;
        let (keyspace, small, data_bytes, saved_bytes) = {
            let _writer = shared.writer.lock();
            let (small, saved) = (shared.small.lock().clone(), shared.committer.size().saved);
            (shared.newest.load_full(), small, shared.live_bytes(), saved)
        };

        let rows = small.under(b"");
        let mut kept_bytes: u64 = rows
            .map(|(key, value)| (key.len() + value.len()) as u64)
            .sum();
        let (stride, mut samples) = (data_bytes / SAMPLES_MAX + 1, Vec::new());
        for (_, index) in keyspace.tree.from(b"") {
            let Some(kept) = index.compact(keyspace.compact_revision, &mut Vec::new()) else {
                continue;
            };
            kept.for_each_record(|record| {
                // The engine's key is the table's prefix, the revision and a tombstone's mark.
                let key_bytes = 1 + REVISION_BYTES + usize::from(record.is_tombstone());
                let bytes = key_bytes as u64 + u64::from(record.bytes);

                // A record is sampled once for each multiple of the stride that falls into it.
                let hits = (kept_bytes + bytes) / stride - kept_bytes / stride;
                kept_bytes += bytes;
                if hits > 0 {
                    samples.push(Sample {
                        revision: record.revision(),
                        bytes,
                        weight: hits * stride,
                    });
                }
            });
        }
        drop(keyspace);

        let saved_on_kept = samples.iter().map(|sample| sample.saved_bytes(shared));
        let saved_on_garbage = saved_bytes.saturating_sub(saved_on_kept.sum::<Result<_, _>>()?);
        let data_bytes = data_bytes.saturating_sub(kept_bytes);
        Ok(Garbage {
            data_bytes,
            stored_bytes: data_bytes.saturating_sub(saved_on_garbage),
        })
    }
}

impl Sample {
    /// What compression has saved of the weight. That is nothing while the record is pending.
    fn saved_bytes(&self, shared: &Shared) -> Result<u64, StorageError> {
        let (start, end) = (record_key(self.revision), record_key(self.revision.next()));
        let found = shared.committer.engine().scan_packed(&start, &end, 1)?;

        let saved = found.first().map_or(0, |(key, packed)| {
            self.bytes.saturating_sub((key.len() + packed.len()) as u64)
        });
        Ok(self.weight * saved / self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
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
        let (before, garbage) = (store.data_bytes(), store.garbage().unwrap().data_bytes);
        assert_eq!(garbage / 1000, 7);

        drop(hold);
        for compaction in compactions {
            compaction.wait().unwrap();
        }
        assert_eq!(before - store.data_bytes(), garbage);
        assert_eq!(store.garbage().unwrap(), Garbage::default());
    }

    #[test]
    fn the_stored_size_is_right_whether_the_garbage_or_the_rest_compresses() {
        const BYTES: usize = 10_000;
        let value = |compresses: bool| {
            let mut value = vec![7_u8; BYTES];
            if !compresses {
                rand::fill(&mut value[..]);
            }
            value
        };

        for garbage_compresses in [true, false] {
            let dir = tempfile::tempdir().unwrap();
            let store = open(dir.path());
            let hold = store.shared.holds.hold();
            for number in 0..200 {
                let key = format!("key{number}");
                put(&store, &key, value(garbage_compresses));
                put(&store, &key, value(!garbage_compresses));
            }
            let mut txn = store.begin(next(&store));
            let compaction = txn.compact(store.view().revision()).unwrap();
            txn.commit();
            store.flush().unwrap();
            let (before, estimate) = (store.sizes().in_use, store.garbage().unwrap().stored_bytes);

            drop(hold);
            compaction.wait().unwrap();
            store.flush().unwrap();
            let freed = before - store.sizes().in_use;
            assert!(freed.abs_diff(estimate) < before / 50, "{freed} {estimate}");
        }
    }
}
