//! Purges the log periodically, but keeps the entries that lagging followers still need.
//!
//! etcd: compactRaftLog in server/etcdserver/server.go.

use std::sync::Arc;

use crate::raft::entry::position;
use crate::raft::node::RaftNode;

/// Once the log exceeds its limit by this many times `snapshot_count` entries, a follower that
/// still needs them must catch up or take a snapshot.
const CUTOFF_AFTER_PURGES: u64 = 3;
/// Extra entries kept while a follower receives a snapshot. If more are written meanwhile, the
/// follower needs another snapshot.
const KEPT_FOR_SNAPSHOT_MAX: u64 = 1_000_000;

impl RaftNode {
    /// Every `snapshot_count` entries, flushes the database and purges the log up to that index,
    /// except for the last `catchup_entries`.
    pub(in crate::raft) async fn purge_regularly(
        self: Arc<Self>,
        snapshot_count: u64,
        catchup_entries: u64,
    ) {
        let mut applied = self.applied.clone();
        let mut stopping = self.stopping();
        let mut last = *applied.borrow();
        loop {
            tokio::select! {
                reached = applied.wait_for(|applied| *applied >= last + snapshot_count) => {
                    match reached {
                        Ok(index) => last = *index,
                        Err(_) => return,
                    }
                }
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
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
            }
            if self.raft().trigger().snapshot().await.is_err() {
                return;
            }
            // openraft ignores a trigger while it is still building the previous snapshot.
            let built = self.raft().wait(None);
            let built = built.metrics(
                |metrics| {
                    metrics
                        .snapshot
                        .is_some_and(|at| position(&at).index >= last)
                },
                "snapshot built",
            );
            tokio::select! {
                built = built => if built.is_err() { return },
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
        }
    }

    /// Returns when the log has grown too large to be kept for a snapshot in flight.
    async fn log_is_too_long(&self, usual: u64) {
        let last_max = self.purged_index() + usual + KEPT_FOR_SNAPSHOT_MAX;
        while self.wal.has_room() && self.wal.last().index < last_max {
            tokio::time::sleep(self.timeouts.election).await;
        }
    }
}
