//! Decides when this member votes and when it campaigns. openraft only counts the votes.
//!
//! openraft takes one setting for how long it waits for a vote, and for how long a follower stays
//! loyal to a silent leader. A slow disk needs the first to be long, and a quick failover needs the
//! second to be short. So its timeouts are long, and the short ones are kept here (`timeouts.rs`).
//!
//! - `pace.rs` decides when a campaign is due.
//! - `campaign.rs` asks for pre-votes (`round.rs`), and starts an election.
//! - `vote.rs` answers requests for a vote or a pre-vote.
//! - `loyalty.rs` keeps all three from unseating a leader that is alive.
//!
//! etcd: tickElection, PreVote and CheckQuorum in the raft library.

mod campaign;
pub(super) mod loyalty;
mod pace;
mod round;
pub(super) mod vote;

use std::sync::Arc;

use parking_lot::Mutex;

use crate::consensus::raft::guards::diverged::HistoryGuard;
use crate::consensus::raft::guards::initial_state::InitialState;
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::network::transport::Transport;
use crate::consensus::raft::roster::Roster;
use crate::consensus::raft::state_machine::Raft;
use crate::consensus::raft::timeouts::Timeouts;

pub(super) struct Elections {
    pub(super) raft: Raft,
    pub(super) log: LogView,
    pub(super) roster: Roster,
    pub(super) leadership: Arc<Leadership>,
    pub(super) transport: Arc<Transport>,
    pub(super) timeouts: Timeouts,

    // The guards that have a say in who stands, and whose vote counts.
    pub(super) history: Arc<HistoryGuard>,
    pub(super) initial: Arc<InitialState>,

    pub(super) loyalty: Arc<loyalty::Loyalty>,
    pub(super) vote_delay: vote::VoteDelay,
    pub(super) round: Mutex<round::Round>,
}
