//! The errors of the Raft layer: a refused proposal, a failed start, and why a member must stop.

use std::fmt::Display;

use ballast_storage::StorageError;
use tokio::sync::watch;

use crate::consensus::raft::entry::DecodeError;
use crate::runtime::fatal::Exit;

/// This member cannot serve the request now. Never the result of applying a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("no leader")]
    NoLeader,
    #[error("request timed out")]
    Timeout,
    /// The request timed out while there was no leader, so it had no effect.
    #[error("context deadline exceeded")]
    NeverProposed,
    /// The leader changed while the request was in flight.
    #[error("request timed out, possibly due to previous leader failure")]
    LeaderFailed,
    /// The leader, or a quorum, was unreachable at some point during the request.
    #[error("request timed out, possibly due to connection lost")]
    ConnectionLost,
    #[error("too many requests")]
    Overloaded,
    /// The disk has no space for the next segment of the log.
    #[error("no space left for the log")]
    NoSpace,
    /// No majority of disks could keep the write, so it was not made.
    #[error(
        "no majority can keep a write, because members' files were deleted or replaced; see their logs"
    )]
    FilesGone,
    /// The leader could not decode the forwarded request, so it had no effect.
    #[error("the leader cannot decode this request; it may run an older release")]
    Unreadable,
    #[error("server stopped")]
    Stopping,
}

/// A member could not be started.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error(transparent)]
    State(#[from] StateError),
    #[error("{why}")]
    RolledBack { why: String, exit: Exit },
    #[error("raft: {0}")]
    Raft(String),
}

/// The Raft membership cannot be loaded from the database.
#[derive(Debug, thiserror::Error)]
pub enum StateError {
    #[error(transparent)]
    Storage(#[from] StorageError),
    #[error("cannot decode the membership in the database: {0}")]
    Membership(#[from] DecodeError),
}

pub(super) fn raft_error(error: impl Display) -> StartError {
    StartError::Raft(error.to_string())
}

/// Why a member must stop.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum End {
    #[error("{why}")]
    Failed { why: String, exit: Exit },
    /// The cluster removed this member, which is not a fault.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// A snapshot has replaced the database, and the process must restart to open it.
    #[error("a snapshot replaced the database")]
    RestartRequired,
}

/// Signals that this member must stop. Only the first reason is kept.
#[derive(Clone, Debug)]
pub(crate) struct StopSignal(watch::Sender<Option<End>>);

impl StopSignal {
    pub(crate) fn new() -> Self {
        Self(watch::channel(None).0)
    }

    /// Receives the first reason to stop.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<End>> {
        self.0.subscribe()
    }

    pub(crate) fn set(&self, error: &impl Display) {
        self.set_as(Exit::Failure, error);
    }

    /// Records a failure of this member's own log or database.
    pub(crate) fn set_storage(&self, error: &StorageError) {
        self.set_as(error.cause().into(), error);
    }

    pub(crate) fn set_as(&self, exit: Exit, error: &impl Display) {
        let why = error.to_string();
        self.end(End::Failed { why, exit });
    }

    /// Records that this member was removed from the cluster.
    pub(crate) fn set_removed(&self) {
        self.end(End::Removed);
    }

    pub(crate) fn end(&self, end: End) {
        self.0.send_if_modified(|held| {
            if held.is_some() {
                return false;
            }
            *held = Some(end);
            true
        });
    }
}
