//! Says who the members are, which of them make a quorum, and how far each has got.
//!
//! Not here: changing the membership (`members.rs`).

use std::collections::BTreeSet;
use std::sync::Arc;

use ballast_api::MemberId;
use openraft::Membership;
use openraft::async_runtime::watch::WatchReceiver;

use crate::consensus::peer::Peers;
use crate::consensus::raft::entry::{PeerNode, Stored, position};
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::state_machine::Raft;

/// A handle that reads the membership. Clones share it.
#[derive(Clone)]
pub struct Roster {
    raft: Raft,
    log: LogView,
    peers: Arc<Peers>,
}

impl Roster {
    pub(crate) fn new(raft: Raft, log: LogView, peers: Arc<Peers>) -> Self {
        Self { raft, log, peers }
    }

    pub(crate) fn own_id(&self) -> MemberId {
        self.peers.identity.member_id
    }

    /// The connections to the other members.
    pub(crate) fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    /// Whether a peer answers, and takes entries from this member.
    pub(crate) fn is_active(&self, id: MemberId) -> bool {
        self.peers.active_since(id).is_some()
    }

    /// Asks openraft's core loop for the effective membership, which its metrics may not show yet.
    /// None if Raft has stopped.
    pub(crate) async fn newest(&self) -> Option<Arc<Stored>> {
        let asked =
            (self.raft).with_raft_state(|state| Arc::clone(state.membership_state.effective()));
        asked.await.ok()
    }

    /// Returns the member's matched index and the leader's last index. None for a member that this
    /// one does not replicate to.
    pub fn progress_of(&self, id: MemberId) -> Option<(u64, u64)> {
        let last = self.log.last().index;
        if id == self.own_id() {
            return Some((last, last));
        }
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        let matched = data.replication.as_ref()?.get(&id.0)?;
        Some((matched.as_ref().map_or(0, |at| position(at).index), last))
    }

    /// The other voters in the effective membership, which may be uncommitted.
    pub(crate) fn other_voters(&self) -> Vec<MemberId> {
        let group = self.in_effect();
        let voters = group.voter_ids();
        voters
            .map(MemberId)
            .filter(|id| *id != self.own_id())
            .collect()
    }

    /// The voters of the effective membership, which may include this member.
    pub(crate) fn voters(&self) -> Vec<MemberId> {
        self.in_effect().voter_ids().map(MemberId).collect()
    }

    /// Whether the effective membership has this member, and no other voter or learner.
    pub(crate) fn is_only_node(&self) -> bool {
        let group = self.in_effect();
        group.nodes().map(|(id, _)| *id).eq([self.own_id().0])
    }

    /// Whether `counts` holds for a quorum of the effective membership.
    pub(crate) fn is_quorum(&self, counts: impl Fn(MemberId) -> bool) -> bool {
        is_quorum(self.in_effect().membership().get_joint_config(), counts)
    }

    /// The effective membership, which may be uncommitted.
    pub(crate) fn in_effect(&self) -> Arc<Stored> {
        Arc::clone(
            &self
                .raft
                .server_metrics()
                .borrow_watched()
                .membership_config,
        )
    }

    /// Whether this member was added as a voter and is none yet, or a change is under way.
    pub(crate) fn awaits_promotion(&self) -> bool {
        let group = self.in_effect();
        let is_joint = group.membership().get_joint_config().len() > 1;
        is_joint || pending_voters(group.membership()).contains(&self.own_id())
    }

    pub(crate) fn pending_voters(&self) -> Vec<MemberId> {
        pending_voters(self.in_effect().membership())
    }
}

pub(super) fn is_only_voter(me: u64, group: &Stored) -> bool {
    let mut voters = group.membership().voter_ids();
    voters.next() == Some(me) && voters.next().is_none()
}

/// The members that were added as voters and are not promoted yet.
pub(super) fn pending_voters(membership: &Membership<u64, PeerNode>) -> Vec<MemberId> {
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    let pending = membership
        .nodes()
        .filter(|(id, node)| node.votes && !voters.contains(id));
    pending.map(|(id, _)| MemberId(*id)).collect()
}

/// Whether `counts` holds for a majority of each voter set.
pub(super) fn is_quorum(sets: &[BTreeSet<u64>], counts: impl Fn(MemberId) -> bool) -> bool {
    let counted =
        |voters: &BTreeSet<u64>| voters.iter().filter(|id| counts(MemberId(**id))).count();
    sets.iter().all(|voters| 2 * counted(voters) > voters.len())
}

/// Whether `count` of the other voters are a majority of all voters, this member included.
pub(super) fn is_quorum_without_this_member(count: usize, other_voters: &[MemberId]) -> bool {
    2 * count > other_voters.len() + 1
}
