//! Gives up the leadership when heartbeats reach the followers, and entries or proposals do not.
//!
//! A wrong MTU lets small packets pass and drops the others. The leader then keeps its quorum, and
//! commits nothing.
//!
//! Promises: a link that moves bytes is not stalled, however slow it is. The leader stays unless
//! the others form a quorum without it.
//!
//! etcd: sends heartbeats on the connection of the entries, so such a leader is voted out.

use std::sync::Arc;

use ballast_api::MemberId;

use crate::consensus::peer::Stall;
use crate::consensus::raft::members::is_quorum_without_this_member;
use crate::consensus::raft::node::RaftNode;

/// For how many checks in a row the links must be stalled. After a pause of this process, all look
/// stalled until they have been read.
const CHECKS: u32 = 3;

impl RaftNode {
    /// Whether this member leads, and stalled links leave it without a quorum.
    pub fn has_stalled_links(&self) -> bool {
        let stall = |id| self.peers().stall(id);
        let is_sound = |id| {
            id == self.member_id || (self.peers().active_since(id).is_some() && stall(id).is_none())
        };
        self.is_leader()
            && self
                .other_voters()
                .into_iter()
                .any(|id| stall(id).is_some())
            && !self.is_quorum(is_sound)
    }

    pub(in crate::consensus::raft) async fn watch_links(self: Arc<Self>) {
        let (mut changes, mut stopping) = (self.changes(), self.stopping());
        let watching = async {
            let mut stalled = 0;
            while changes.wait_for(|_| self.is_leader()).await.is_ok() {
                // Adding a voter changes no status, so the only voter looks again now and then.
                let divisor = match stalled {
                    0 if self.leadership.leads_alone() => 1,
                    0 => 4,
                    _ => 10,
                };
                tokio::time::sleep(self.timeouts.election / divisor).await;
                stalled = if self.has_stalled_links() {
                    stalled + 1
                } else {
                    0
                };
                if stalled >= CHECKS {
                    self.resign_for_stalled_links().await;
                }
            }
        };
        tokio::select! {
            () = watching => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
    }

    async fn resign_for_stalled_links(&self) {
        let (peers, others) = (self.peers(), self.other_voters());
        let is_active = |id: &MemberId| peers.active_since(*id).is_some();
        let active: Vec<MemberId> = others.iter().copied().filter(is_active).collect();
        let term = self.term_to_resign();
        let Some(term) = term.filter(|_| is_quorum_without_this_member(active.len(), &others))
        else {
            return;
        };
        tracing::warn!(
            "giving up leadership because its links pass heartbeats but no data; check the MTU of this member's network"
        );
        let gets_entries = |id: &MemberId| peers.stall(*id) != Some(Stall::Entries);
        let successors = active.into_iter().filter(gets_entries);
        match successors.max_by_key(|id| self.progress_of(*id)) {
            Some(successor) => drop(self.resign_to(term, successor).await),
            // A transfer needs the whole log. Without heartbeats, the others elect a leader.
            None => self.leadership.resign(term),
        }
    }
}
