//! Converts the errors of Raft, apply and storage to etcd's gRPC codes and texts.
//!
//! etcd: server/etcdserver/api/v3rpc/util.go.

use std::sync::Arc;

use ballast_api::error::Error;
use ballast_storage::{MvccError, ReadError, StorageError};
use tonic::Status;

use crate::consensus::raft::{ProposeError, RaftNode};
use crate::state::apply::{ApplyError, Failure};

pub(crate) fn from_propose(error: ProposeError) -> Status {
    match error {
        ProposeError::NoLeader => Error::NoLeader.into(),
        ProposeError::Timeout => Error::Timeout.into(),
        // etcd passes Go's context error through unchanged.
        ProposeError::NeverProposed => Status::deadline_exceeded(error.to_string()),
        ProposeError::LeaderFailed => Error::TimeoutDueToLeaderFail.into(),
        ProposeError::ConnectionLost => Error::TimeoutDueToConnectionLost.into(),
        ProposeError::Overloaded => Error::RequestTooManyRequests.into(),
        // The closest of etcd's errors. No alarm is raised: writes resume once the disk has space.
        ProposeError::NoSpace => Error::NoSpace.into(),
        ProposeError::FilesGone => Status::unavailable(format!("ballast: {error}")),
        ProposeError::Unreadable => Status::failed_precondition(format!("ballast: {error}")),
        ProposeError::Stopping => Error::Stopped.into(),
    }
}

/// The error of a body that ends in the middle of a message, which the client may read again. gRPC
/// would take a status there for a truncated message. This reset it reports as Unavailable.
pub(crate) fn cut_off() -> Status {
    let mut status = Status::unavailable("ballast: the response was cut off; read it again");
    status.set_source(Arc::new(h2::Error::from(h2::Reason::REFUSED_STREAM)));
    status
}

/// The error for a request that timed out waiting for the leader (etcd: waitLeader).
pub(crate) fn waited_for_leader(raft: &RaftNode) -> Status {
    match raft.status().leader {
        None => Error::NoLeader.into(),
        Some(_) => Error::Timeout.into(),
    }
}

pub(crate) fn from_apply(error: &ApplyError) -> Status {
    match error {
        ApplyError::Mvcc(error) => from_mvcc(*error),
        ApplyError::LeaseNotFound => Error::LeaseNotFound.into(),
        ApplyError::LeaseExists => Error::LeaseExist.into(),
        ApplyError::LeaseTtlTooLarge => Error::LeaseTTLTooLarge.into(),
        ApplyError::KeyNotFound => Error::KeyNotFound.into(),
        ApplyError::NoSpace => Error::NoSpace.into(),
        ApplyError::Corrupt => Error::Corrupt.into(),
        ApplyError::Denied(error) | ApplyError::Auth(error) => (*error).into(),
    }
}

pub(crate) fn from_mvcc(error: MvccError) -> Status {
    match error {
        MvccError::Compacted { .. } => Error::Compacted.into(),
        MvccError::FutureRevision { .. } => Error::FutureRev.into(),
    }
}

/// Converts a read error. A storage failure stops the member instead of reaching the client.
pub(crate) fn from_read(error: ReadError) -> Status {
    match error {
        ReadError::Mvcc(error) => from_mvcc(error),
        ReadError::Storage(error) => from_storage(&error),
        ReadError::TooLarge { .. } => Error::RequestTooManyRequests.into(),
    }
}

/// Stops the member if its data is damaged. A long read may outlive the store at shutdown, which is
/// no damage.
pub(crate) fn from_storage(error: &StorageError) -> Status {
    crate::runtime::fatal::stop_on_storage_error(error);
    Error::Stopped.into()
}

pub(crate) fn from_failure(error: Failure) -> Status {
    match error {
        Failure::Refused(error) => from_apply(&error),
        Failure::Fatal(error) => crate::runtime::fatal::stop_on_damage(&error),
        Failure::TooLarge { .. } => Error::RequestTooManyRequests.into(),
    }
}
