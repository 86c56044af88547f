//! Guards against the faults that Raft assumes away, or that openraft does not handle.
//!
//! | file | fault | remedy |
//! |---|---|---|
//! | `disk.rs` | the leader's disk is full or stalled | it resigns |
//! | `apply.rs` | a member cannot apply its log | it has a disk fault |
//! | `files.rs` | a member's files are deleted under it | it says so, and has a disk fault |
//! | `inbound.rs` | no member can connect to the leader | it resigns |
//! | `stalled.rs` | the leader's links pass heartbeats, and no data | it resigns |
//! | `empty_log.rs` | a member returns without its data | it stops |
//! | `founded_again.rs` | a sole founder begins again while its cluster runs | it stops |
//! | `rolled_back.rs` | a member returns with an old copy of its data | it stops |
//! | `forgotten_term.rs` | such a member has stood in a later term before | it steps down |
//! | `copy.rs` | a member runs twice, once on a copy of its data | the copy stops |
//! | `diverged.rs` | the leader contradicts an entry of a follower | the follower refuses it |
//! | `other_origin.rs` | members began with different data | they refuse each other |
//! | `initial_state.rs` | the log lacks restored data | an empty member gets a snapshot |
//!
//! The guards gather evidence about the members' data, and the layer `verdict` compares it.
//! `refusals.rs` passes each refusal on, so that a majority can decide.
//!
//! No guard holds openraft. A guard refuses a message, stops the member, or has it resign.

mod apply;
pub(super) mod copy;
pub(super) mod disk;
pub(super) mod diverged;
pub(super) mod empty_log;
pub(super) mod files;
pub(super) mod forgotten_term;
pub(super) mod founded_again;
pub(super) mod inbound;
pub(super) mod initial_state;
pub(super) mod other_origin;
pub mod refusals;
pub(super) mod rolled_back;
pub(super) mod stalled;

use std::sync::Arc;

use ballast_api::ballastpeerpb::Origin;

use self::diverged::HistoryGuard;
use self::empty_log::EmptyLogGuard;
use self::initial_state::InitialState;
use self::other_origin::OriginGuard;
use self::rolled_back::RollbackGuard;
use crate::consensus::raft::failure::StopSignal;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::options::RaftOptions;

/// The guards that compare this member's data with its peers'. They exist before Raft starts.
#[derive(Debug)]
pub(crate) struct DataGuards {
    pub(super) history: Arc<HistoryGuard>,
    pub(super) rollback: Arc<RollbackGuard>,
    pub(super) initial: Arc<InitialState>,
    pub(super) origin: Arc<OriginGuard>,
    pub(super) empty_log: EmptyLogGuard,
}

impl DataGuards {
    pub(super) fn new(
        history: HistoryGuard,
        log: &LogView,
        origin: Option<Origin>,
        started_with_data: bool,
        options: &RaftOptions,
        stop: &StopSignal,
    ) -> Self {
        let history = Arc::new(history);
        let peers = || Arc::clone(&options.peers);

        let rollback = RollbackGuard::new(log.clone(), Arc::clone(&history), options, stop.clone());
        let rollback = Arc::new(rollback);
        let initial = Arc::new(InitialState {
            started_with_data,
            log: log.clone(),
            rollback: Arc::clone(&rollback),
        });
        let origin = OriginGuard::new(origin, Arc::clone(&initial), Arc::clone(&history), peers());

        Self {
            history,
            rollback,
            initial,
            origin: Arc::new(origin),
            empty_log: EmptyLogGuard::new(log.clone(), peers(), stop.clone()),
        }
    }
}
