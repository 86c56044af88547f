//! Keeps what this member has promised to leaders and candidates.
//!
//! Promises: a member neither votes nor stands for 0.6 election timeouts after it has accepted a
//! message of its leader, unless the leader hands over. Lease reads rely on that.

use std::sync::Arc;
use std::time::Instant;

use parking_lot::Mutex;

use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::timeouts::Timeouts;
use crate::runtime::clock;

/// The part of the elections that hears of a leader's messages.
pub(crate) struct Loyalty {
    log: LogView,
    leadership: Arc<Leadership>,
    timeouts: Timeouts,
    /// The last term in which this member stood, which the log may not show yet. The lock is held
    /// from the decision to vote until openraft has voted, so that no leader is promised otherwise
    /// in between.
    pub(super) stood_in: tokio::sync::Mutex<u64>,
    awaited: Mutex<Option<AwaitedLeader>>,
}

/// An election that is under way, and that a new one would only spoil.
#[derive(Clone, Copy, Debug)]
struct AwaitedLeader {
    term: u64,
    until: Instant,
}

impl Loyalty {
    pub(crate) fn new(log: LogView, leadership: Arc<Leadership>, timeouts: Timeouts) -> Self {
        Self {
            log,
            leadership,
            timeouts,
            stood_in: tokio::sync::Mutex::default(),
            awaited: Mutex::default(),
        }
    }

    /// Records a message from the leader of `term`. Returns false if this member may have voted in
    /// a later term.
    pub(crate) async fn hear_leader(&self, term: u64) -> bool {
        let stood_in = self.stood_in.lock().await;
        if term < self.log.stored_term().max(*stood_in) {
            return false;
        }
        self.leadership.record_leader_contact();
        self.awaited.lock().take_if(|awaited| awaited.term <= term);
        true
    }

    /// Records that the leader hands over to a successor, who will stand in `term`.
    pub(crate) fn await_successor(&self, term: u64) {
        self.await_leader(term);
        self.leadership.expect_leader(term);
    }

    /// Gives the winner of `term` the time to sync its vote, behind another sync, and to call.
    pub(super) fn await_leader(&self, term: u64) {
        let until = clock::now() + self.timeouts.new_leader;
        *self.awaited.lock() = Some(AwaitedLeader { term, until });
    }

    /// Until when an election that is under way is left alone.
    pub(super) fn leader_awaited_until(&self) -> Option<Instant> {
        self.awaited.lock().map(|awaited| awaited.until)
    }

    pub(super) fn has_live_leader(&self) -> bool {
        let (leadership, window) = (&self.leadership, self.timeouts.loyalty);
        leadership.is_leader() || leadership.leader_contact_lasts(window).is_some()
    }

    pub(super) fn wants_election(&self) -> bool {
        !self.has_live_leader() && self.leader_awaited_until() < Some(clock::now())
    }
}
