//! Purges the log, but for what members that lag or take a snapshot still need.
//!
//! etcd: compactRaftLog in server/etcdserver/server.go.

use std::sync::Arc;

use crate::raft::command::position;
use crate::raft::node::RaftNode;

/// When the log reaches back so many times `snapshot_count` entries further than it is to, a member that reads there must come nearer to the end, or do with
/// a snapshot.
const READ_BEHIND_ROUNDS: u64 = 3;
/// Entries kept, beyond the usual ones, for a member that takes a snapshot. One that is slower needs another snapshot.
const KEPT_FOR_SNAPSHOT_MAX: u64 = 1_000_000;

impl RaftNode {
    /// Every `snapshot_count` entries: flush the engine, then let the log go up to there, less what laggards may need.
    pub(super) async fn purge_regularly(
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
            // A member that gets a snapshot goes on from the log as it was then.
            if self.sending.any() {
                tokio::select! {
                    () = self.sending.ended() => {}
                    () = self.log_is_too_long(snapshot_count + catchup_entries) => {}
                    _ = stopping.wait_for(|stopping| *stopping) => return,
                }
            }
            // The library does not purge what somebody reads. It may also be long because it was kept, above.
            let needed = last.saturating_sub(snapshot_count + catchup_entries);
            if self.purged_index() + READ_BEHIND_ROUNDS * snapshot_count < needed {
                self.given_up.up_to(needed);
            }
            if self.raft().trigger().snapshot().await.is_err() {
                return;
            }
            // The library ignores an order that comes while it still works on the last one.
            let marked = self.raft().wait(None);
            let marked = marked.metrics(
                |metrics| {
                    metrics
                        .snapshot
                        .is_some_and(|at| position(&at).index >= last)
                },
                "the marker",
            );
            tokio::select! {
                marked = marked => if marked.is_err() { return },
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
        }
    }

    /// Resolves when the log cannot be kept any longer for a snapshot on its way.
    async fn log_is_too_long(&self, usual: u64) {
        let last_max = self.purged_index() + usual + KEPT_FOR_SNAPSHOT_MAX;
        while self.wal.has_room() && self.wal.last().index < last_max {
            tokio::time::sleep(self.election).await;
        }
    }
}
