//! The errors of the Raft layer: a refused proposal, a failed start, and why a member must stop.

use std::fmt::Display;

use ballast_storage::StorageError;
use tokio::sync::watch;

use crate::raft::state_machine::StateError;

/// This node cannot answer now; the client may retry. Not an answer of the replicated state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ProposeError {
    #[error("no leader")]
    NoLeader,
    #[error("request timed out")]
    Timeout,
    /// The time ran out while there was no leader to take it: it was not done.
    #[error("context deadline exceeded")]
    NeverProposed,
    /// The leader was lost while it was under way.
    #[error("request timed out, possibly due to previous leader failure")]
    LeaderFailed,
    /// The leader, or a majority, was not reached all the time.
    #[error("request timed out, possibly due to connection lost")]
    ConnectionLost,
    #[error("too many requests")]
    Overloaded,
    /// The disk has no space for the next segment of the log.
    #[error("no space left for the log")]
    NoSpace,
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
    #[error("raft: {0}")]
    Raft(String),
}

pub(super) fn raft_error(error: impl Display) -> StartError {
    StartError::Raft(error.to_string())
}

/// Why a member cannot go on.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum End {
    #[error("{0}")]
    Failed(String),
    /// By the others: nothing is wrong here.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// Another member's snapshot is the database now: the process begins anew on it.
    #[error("a snapshot took the database's place")]
    RestartRequired,
}

/// The first error after which this member must stop. Set once.
#[derive(Clone, Debug)]
pub(crate) struct Failure(watch::Sender<Option<End>>);

impl Failure {
    pub(crate) fn new() -> Self {
        Self(watch::channel(None).0)
    }

    /// Receives the first reason to stop.
    pub(crate) fn subscribe(&self) -> watch::Receiver<Option<End>> {
        self.0.subscribe()
    }

    pub(crate) fn set(&self, error: &impl Display) {
        self.end(End::Failed(error.to_string()));
    }

    /// The others say that this member is none of them any more.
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
