//! Makes snapshots and hashes wait until the memory for their buffers is free.
//!
//! Promises: at most eight of each kind run, and fewer if their buffers would not fit. One of each
//! kind always may. They start in the order in which they came, and a cancelled one leaves the
//! queue. Hashes do not queue behind snapshots, whose clients may be slow. No hash begins while
//! writes need the space that a compaction is to free.
//!
//! Not here: the sizes (`config/memory_plan.rs`).
//!
//! etcd has no such bound.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore};

use crate::config::memory_plan::Scanned;
use crate::request::Context;
use crate::runtime::threads::may_block;

/// Concurrent scans of one kind. Each occupies a thread of the shared blocking pool.
const SCANS_MAX: u32 = 8;
/// The memory for one kind is counted in this many parts, whatever its size is now.
const PARTS: u32 = 1024;
/// How often a hash looks whether an urgent compaction has ended.
const COMPACTION_POLL: Duration = Duration::from_millis(20);

/// The queue of one kind of scan.
#[derive(Debug)]
pub(in crate::request) struct ScanLimit {
    /// Only the first in the queue measures the store, so that its measure is recent, and so that
    /// clients cannot multiply that work.
    first: Mutex<()>,
    parts: Arc<Semaphore>,
}

/// What a scan takes, and what all scans of its kind may take.
#[derive(Clone, Copy, Debug)]
struct Need {
    bytes: u64,
    room_bytes: u64,
}

impl Default for ScanLimit {
    fn default() -> Self {
        Self {
            first: Mutex::new(()),
            parts: Arc::new(Semaphore::new(PARTS as usize)),
        }
    }
}

impl ScanLimit {
    async fn admit(&self, measure: impl FnOnce() -> Need) -> OwnedSemaphorePermit {
        let _first = self.first.lock().await;
        let Need { bytes, room_bytes } = may_block(measure);

        let parts = (bytes * u64::from(PARTS)).div_ceil(room_bytes.max(1));
        let parts = u32::try_from(parts).unwrap_or(PARTS);
        let taking =
            Arc::clone(&self.parts).acquire_many_owned(parts.clamp(PARTS / SCANS_MAX, PARTS));
        taking.await.expect("the semaphore is never closed")
    }
}

impl Context {
    /// Waits until a snapshot may begin. Keep the permit until its last chunk is sent.
    pub(crate) async fn admit_snapshot(&self) -> OwnedSemaphorePermit {
        let measure = || Need {
            bytes: self.scanned().snapshot_bytes(),
            room_bytes: self.limits.memory.snapshots(self.index_bytes()),
        };
        self.snapshots.admit(measure).await
    }

    /// Waits until a hash may begin. Keep the permit until it is computed.
    pub(crate) async fn admit_hash(&self) -> OwnedSemaphorePermit {
        let measure = || Need {
            bytes: self.scanned().hash_bytes(),
            room_bytes: self.limits.memory.hashes(),
        };
        let permit = self.hashes.admit(measure).await;

        // A compaction goes on only while no hash runs, so hashes that overlap would starve it.
        while self.store.is_hurried() && self.store.is_compacting() {
            tokio::time::sleep(COMPACTION_POLL).await;
        }
        permit
    }

    /// Walks the index. Blocking.
    fn scanned(&self) -> Scanned {
        let view = self.store.view();
        Scanned {
            largest_record_bytes: view.largest_record_bytes(),
            records: view.usage(b"\0", b"\0").records.into(),
            lease_bytes: self.lease_bytes(),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn as_many_scans_run_as_fit_but_at_least_one_and_at_most_eight() {
        for (bytes, room_bytes, expected) in [(1, 100, 8), (30, 100, 3), (500, 100, 1), (1, 0, 1)] {
            let limit = ScanLimit::default();
            let admit = || limit.admit(|| Need { bytes, room_bytes }).now_or_never();
            let mut running: Vec<_> = std::iter::from_fn(admit).collect();
            assert_eq!(running.len(), expected, "{bytes} of {room_bytes}");

            running.pop();
            assert!(admit().is_some());
        }
    }
}
