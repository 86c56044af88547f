//! Tracks which keys the committer writes, so that a defragmentation can catch up with them.

use bytes::Bytes;

use crate::backend::Batch;

/// The limit on tracked keys, which take about 100 bytes each.
const TRACKED_KEYS_MAX: usize = 1 << 20;

/// The keys written while the database is being copied (mvcc/defrag.rs).
#[derive(Debug, Default)]
pub struct ChangeTracker {
    keys: Vec<ChangedKey>,
    /// The limit was exceeded, so the copy cannot be completed.
    overflowed: bool,
}

#[derive(Debug)]
pub struct ChangedKey {
    pub key: Bytes,
    /// The length of the value written; 0 for a delete.
    pub value_bytes: usize,
}

impl ChangeTracker {
    pub(super) fn track(&mut self, batch: &Batch) {
        if self.overflowed || self.keys.len() + batch.ops.len() > TRACKED_KEYS_MAX {
            self.overflowed = true;
            self.keys = Vec::new();
            return;
        }
        self.keys
            .extend(batch.ops.iter().map(|(key, value)| ChangedKey {
                // Copy the key: it is a slice of the batch's buffer and would keep all values
                // alive.
                key: Bytes::copy_from_slice(key),
                value_bytes: value.as_ref().map_or(0, Bytes::len),
            }));
    }

    /// The number of tracked keys; None after an overflow.
    pub fn changed(&self) -> Option<usize> {
        (!self.overflowed).then_some(self.keys.len())
    }

    /// Returns the keys written since the last call; None after an overflow.
    pub fn take(&mut self) -> Option<Vec<ChangedKey>> {
        (!self.overflowed).then(|| std::mem::take(&mut self.keys))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_change_tracker_reports_an_overflow() {
        let batch = |count: usize| Batch::from(vec![(Bytes::from_static(b"key"), None); count]);
        let mut tracker = ChangeTracker::default();
        tracker.track(&batch(TRACKED_KEYS_MAX));
        assert_eq!(tracker.take().unwrap().len(), TRACKED_KEYS_MAX);
        tracker.track(&batch(TRACKED_KEYS_MAX));
        tracker.track(&batch(1));
        assert!(tracker.take().is_none());
        tracker.track(&batch(1));
        assert!(tracker.take().is_none());
    }
}
