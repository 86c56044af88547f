//! Detects that the other members cannot connect to this one, and then gives up the leadership.
//!
//! A member's own connections carry its requests and their replies. So a leader behind a closed
//! peer port, or a stale DNS record, keeps its quorum while no follower can forward anything to it.
//!
//! Promises: a member counts as cut off only if the others form a quorum without it. Otherwise the
//! fault may be theirs, and this member the only one that can still serve.
//!
//! etcd: sends on streams that the receiver has opened, so such a leader is voted out.

use std::sync::Arc;

use ballast_api::MemberId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::consensus::peer::probe;
use crate::consensus::raft::members::is_quorum_without_this_member;
use crate::consensus::raft::node::RaftNode;

impl RaftNode {
    /// Returns once this member is not cut off. That usually takes two round trips to one voter.
    pub async fn wait_until_reachable(&self) {
        while !self.successors_if_cut_off().await.is_empty() {
            tokio::time::sleep(self.timeouts.heartbeat).await;
        }
    }

    /// Asks the other voters only when their probes have stopped arriving.
    pub(in crate::consensus::raft) async fn watch_inbound(self: Arc<Self>) {
        let mut stopping = self.stopping();
        let watching = async {
            loop {
                let received = self.peers().requests_received();
                tokio::time::sleep(probe::gap_max(self.peers())).await;
                if self.peers().requests_received() == received {
                    self.resign_if_cut_off().await;
                }
            }
        };
        tokio::select! {
            () = watching => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
    }

    async fn resign_if_cut_off(&self) {
        let Some(term) = self.term_to_resign() else {
            return;
        };
        let successors = self.successors_if_cut_off().await.into_iter();
        if let Some(successor) = successors.max_by_key(|id| self.progress_of(*id)) {
            tracing::warn!(
                transferee_member_id = %successor,
                "transferring leadership because no member can connect to this one; check its peer URLs, DNS and firewall"
            );
            self.resign_to(term, successor).await;
        }
    }

    /// The voters that reach a quorum, if none reaches this member.
    async fn successors_if_cut_off(&self) -> Vec<MemberId> {
        let others = self.other_voters();
        let mut successors = Vec::new();
        let leaves_quorum = |unreachable: &[MemberId]| {
            let reachable = others.iter().filter(|id| !unreachable.contains(id));
            is_quorum_without_this_member(reachable.count(), &others)
        };
        if !leaves_quorum(&[]) {
            return successors;
        }
        let ask = |id| async move { (id, probe::unreachable_from(self.peers(), id).await) };
        let mut replies: FuturesUnordered<_> = others.iter().copied().map(ask).collect();
        while let Some((id, unreachable)) = replies.next().await {
            match unreachable {
                Some(ids) if !ids.contains(&self.member_id()) => return Vec::new(),
                Some(ids) if leaves_quorum(&ids) => successors.push(id),
                _ => {}
            }
        }
        successors
    }
}
