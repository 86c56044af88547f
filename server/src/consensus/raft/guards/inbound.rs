//! Detects that the other members cannot connect to this one, and then gives up the leadership.
//!
//! A member's own connections carry its requests and their replies. So a leader behind a closed
//! peer port, or a stale DNS record, keeps its quorum while no follower can forward anything to it.
//!
//! Promises: a member counts as cut off only if the others form a quorum without it. Otherwise the
//! fault may be theirs, and this member the only one that can still serve.
//!
//! etcd: sends on streams that the receiver has opened, so such a leader is voted out.

use std::time::Duration;

use ballast_api::MemberId;
use futures::StreamExt;
use futures::stream::FuturesUnordered;

use crate::consensus::peer::probe;
use crate::consensus::raft::roster::{Roster, is_quorum_without_this_member};
use crate::consensus::raft::transfer::Transfers;

/// Returns once this member is not cut off. That usually takes two round trips to one voter.
pub(crate) async fn wait_until_reachable(roster: &Roster, pause: Duration) {
    while !successors_if_cut_off(roster).await.is_empty() {
        tokio::time::sleep(pause).await;
    }
}

/// Asks the other voters only when their probes have stopped arriving.
pub(crate) async fn watch(roster: Roster, transfers: Transfers) {
    loop {
        let received = roster.peers().requests_received();
        tokio::time::sleep(probe::gap_max(roster.peers())).await;
        if roster.peers().requests_received() == received {
            resign_if_cut_off(&roster, &transfers).await;
        }
    }
}

async fn resign_if_cut_off(roster: &Roster, transfers: &Transfers) {
    let Some(term) = transfers.term_to_resign() else {
        return;
    };
    let successors = successors_if_cut_off(roster).await.into_iter();
    if let Some(successor) = successors.max_by_key(|id| roster.progress_of(*id)) {
        tracing::warn!(
            transferee_member_id = %successor,
            "transferring leadership because no member can connect to this one; check its peer URLs, DNS and firewall"
        );
        transfers.resign_to(term, successor).await;
    }
}

/// The voters that reach a quorum, if none reaches this member.
async fn successors_if_cut_off(roster: &Roster) -> Vec<MemberId> {
    let others = roster.other_voters();
    let mut successors = Vec::new();
    let leaves_quorum = |unreachable: &[MemberId]| {
        let reachable = others.iter().filter(|id| !unreachable.contains(id));
        is_quorum_without_this_member(reachable.count(), &others)
    };
    if !leaves_quorum(&[]) {
        return successors;
    }
    let ask = |id| async move { (id, probe::unreachable_from(roster.peers(), id).await) };
    let mut replies: FuturesUnordered<_> = others.iter().copied().map(ask).collect();
    while let Some((id, unreachable)) = replies.next().await {
        match unreachable {
            Some(ids) if !ids.contains(&roster.own_id()) => return Vec::new(),
            Some(ids) if leaves_quorum(&ids) => successors.push(id),
            _ => {}
        }
    }
    successors
}
