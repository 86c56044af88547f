//! Decides when this member votes and when it campaigns. openraft only counts the votes.
//!
//! openraft takes one setting for how long it waits for a vote, and for how long a follower stays
//! loyal to a silent leader. A slow disk needs the first to be long, and a quick failover needs the
//! second to be short. So its timeouts are long, and the short ones are kept here (`timeouts.rs`).
//!
//! - `vote.rs` answers requests for a vote or a pre-vote.
//! - `campaign.rs` asks for pre-votes, and starts an election.
//!
//! Promises: a member neither votes nor stands for 0.6 election timeouts after it has accepted a
//! message of its leader, unless the leader hands over. Lease reads rely on that.
//!
//! etcd: tickElection, PreVote and CheckQuorum in the raft library.

mod campaign;
mod vote;

use std::time::Instant;

use parking_lot::Mutex;

use crate::consensus::raft::node::RaftNode;
use crate::runtime::clock;

pub(super) use vote::Occasion;

/// What this member has promised to leaders and candidates.
#[derive(Debug, Default)]
pub(super) struct Elections {
    /// The last term in which this member stood, which the log may not show yet. The lock is held
    /// from the decision to vote until openraft has voted, so that no leader is promised otherwise
    /// in between.
    stood_in: tokio::sync::Mutex<u64>,
    awaited: Mutex<Option<AwaitedLeader>>,
    round: Mutex<campaign::Round>,
}

/// An election that is under way, and that a new one would only spoil.
#[derive(Clone, Copy, Debug)]
struct AwaitedLeader {
    term: u64,
    until: Instant,
}

impl RaftNode {
    /// Records a message from the leader of `term`. Returns false if this member may have voted in
    /// a later term.
    pub(super) async fn hear_leader(&self, term: u64) -> bool {
        let stood_in = self.elections.stood_in.lock().await;
        if term < self.stored_term().max(*stood_in) {
            return false;
        }
        self.record_leader_contact();
        (self.elections.awaited.lock()).take_if(|awaited| awaited.term <= term);
        true
    }

    /// Gives the winner of `term` the time to sync its vote, behind another sync, and to call.
    pub(super) fn await_leader(&self, term: u64) {
        let until = clock::now() + self.timeouts.new_leader;
        *self.elections.awaited.lock() = Some(AwaitedLeader { term, until });
    }

    /// Until when an election that is under way is left alone.
    pub(super) fn leader_awaited_until(&self) -> Option<Instant> {
        self.elections.awaited.lock().map(|awaited| awaited.until)
    }

    /// A vote is stored before it is granted, so this member has granted none in a later term.
    pub(super) fn stored_term(&self) -> u64 {
        self.log.stored_term()
    }

    fn has_live_leader(&self) -> bool {
        self.is_leader() || self.leader_contact_lasts(self.timeouts.loyalty).is_some()
    }

    fn wants_election(&self) -> bool {
        !self.has_live_leader() && self.leader_awaited_until() < Some(clock::now())
    }
}
