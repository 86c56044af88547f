//! Purges the log periodically, but keeps the entries that lagging followers still need.
//!
//! The log is bounded in entries and in bytes. A log that is larger than the store serves nobody,
//! because a snapshot would be less to send, and large values would fill the disk with it.
//!
//! etcd: compactRaftLog in server/etcdserver/server.go.

use std::sync::Arc;
use std::time::Duration;

use ballast_storage::mvcc::Store;
use ballast_storage::wal::SEGMENT_BYTES;
use openraft::RaftMetrics;

use crate::raft::entry::{TypeConfig, position};
use crate::raft::node::RaftNode;
use crate::raft::options::{RaftOptions, WALS_DEFAULT};

/// Once the log exceeds its limit by this many times `snapshot_count` entries, a follower that
/// still needs them must catch up or take a snapshot.
const CUTOFF_AFTER_PURGES: u64 = 3;
/// Extra entries kept while a follower receives a snapshot. If more are written meanwhile, the
/// follower needs another snapshot.
const KEPT_FOR_SNAPSHOT_MAX: u64 = 1_000_000;
/// A compaction shrinks the store some time after its entry was applied.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// How much of the log is kept.
#[derive(Clone, Copy, Debug)]
pub(in crate::raft) struct Retention {
    snapshot_count: u64,
    catchup_entries: u64,
    segment_bytes: u64,
    /// The user has not said how many purged segments stay.
    chooses_max_wals: bool,
}

impl Retention {
    pub(in crate::raft) fn of(options: &RaftOptions) -> Self {
        Self {
            snapshot_count: options.snapshot_count,
            catchup_entries: options.catchup_entries,
            segment_bytes: options.wal_segment_bytes,
            chooses_max_wals: options.max_wals.is_none(),
        }
    }

    /// The segment that is being written, and enough before it to hold the store's size.
    fn segments(self, store: &Store) -> usize {
        let bytes = store.data_bytes().max(SEGMENT_BYTES);
        bytes.div_ceil(self.segment_bytes) as usize + 1
    }
}

impl RaftNode {
    /// Every `snapshot_count` entries, flushes the database and purges the log up to that index,
    /// except for the last `catchup_entries`. Does the same for segments beyond the store's size.
    pub(in crate::raft) async fn purge_regularly(
        self: Arc<Self>,
        store: Arc<Store>,
        retention: Retention,
    ) {
        let Retention {
            snapshot_count,
            catchup_entries,
            ..
        } = retention;
        let mut applied = self.applied.clone();
        let mut stopping = self.stopping();
        let mut last = *applied.borrow();
        // The end of the surplus segments that were last purged.
        let mut cut = self.purged_index();
        loop {
            let mut surplus = 0;
            let is_due = |applied: &u64| {
                let end = self.wal.index_before_segments(retention.segments(&store));
                surplus = if end <= *applied { end } else { 0 };
                surplus > cut || *applied >= last + snapshot_count
            };
            last = tokio::select! {
                reached = applied.wait_for(is_due) => match reached {
                    Ok(index) => *index,
                    Err(_) => return,
                },
                () = tokio::time::sleep(SIZE_CHECK_INTERVAL) => continue,
                _ = stopping.wait_for(|stopping| *stopping) => return,
            };
            // A follower that receives a snapshot needs the entries after it.
            if self.snapshots.holds_log() {
                tokio::select! {
                    () = self.snapshots.log_released() => {}
                    () = self.log_is_too_long(snapshot_count + catchup_entries) => {}
                    _ = stopping.wait_for(|stopping| *stopping) => return,
                }
            }
            // openraft does not purge entries that are being replicated. The log may also be long
            // because of the wait above, so only stalled followers are cut off.
            let needed = last.saturating_sub(snapshot_count + catchup_entries);
            if self.purged_index() + CUTOFF_AFTER_PURGES * snapshot_count < needed {
                self.log_cutoff.set(needed);
            } else if surplus > cut && self.purged_index() < cut {
                self.log_cutoff.set(cut);
            }
            if retention.chooses_max_wals {
                let segments = retention.segments(&store);
                self.wal.set_max_wals(segments.min(WALS_DEFAULT));
            }
            cut = cut.max(surplus);
            tokio::select! {
                purged = self.purge(last, cut) => if purged.is_none() { return },
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
        }
    }

    /// Flushes the database up to `applied`, upon which openraft purges all but the entries for
    /// catching up. Those up to `cut` go too. None if Raft has stopped.
    async fn purge(&self, applied: u64, cut: u64) -> Option<()> {
        let is_built = |metrics: &RaftMetrics<TypeConfig>| {
            (metrics.snapshot).is_some_and(|at| position(&at).index >= applied)
        };
        // openraft ignores a trigger while it is still building another snapshot.
        loop {
            self.raft().trigger().snapshot().await.ok()?;
            let wait = self.raft().wait(Some(self.timeouts.election));
            if wait.metrics(is_built, "snapshot built").await.is_ok() {
                break;
            }
        }
        if cut > self.purged_index() {
            // openraft counts entries from 0.
            self.raft().trigger().purge_log(cut - 1).await.ok()?;
        }
        Some(())
    }

    /// Returns when the log has grown too large to be kept for a snapshot in flight.
    async fn log_is_too_long(&self, usual: u64) {
        let last_max = self.purged_index() + usual + KEPT_FOR_SNAPSHOT_MAX;
        while self.wal.has_room() && self.wal.last().index < last_max {
            tokio::time::sleep(self.timeouts.election).await;
        }
    }
}
