//! Defines the current Raft status, as response headers, Status and metrics report it.

use ballast_api::MemberId;

/// The Raft state as this member sees it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RaftStatus {
    /// `None` when unknown.
    pub leader: Option<MemberId>,
    pub term: u64,
    /// Last index in the log.
    pub last_index: u64,
    pub committed_index: u64,
    pub applied_index: u64,
    pub is_learner: bool,
}
