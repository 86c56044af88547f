//! Gets commands into the logs of all members, and out of them again.
//!
//! - `propose.rs` appends a command on the leader, or forwards it there.
//! - `receive.rs` takes the leader's entries on a follower, after `merge_appends.rs`.
//! - `install.rs` takes a snapshot in place of the entries that `purge.rs` has removed.
//!
//! Not here: what the leader sends (`network/`).

pub(super) mod install;
mod merge_appends;
pub(super) mod propose;
pub(super) mod purge;
pub(super) mod receive;

use std::sync::Arc;

use crate::consensus::raft::network::transport::Transport;

/// The parts of replication, which do not know each other.
pub(super) struct Replication {
    pub(super) proposer: Arc<propose::Proposer>,
    pub(super) follower: Arc<receive::Follower>,
    pub(super) installer: install::Installer,
    pub(super) purger: Arc<purge::Purger>,
    pub(super) transport: Arc<Transport>,
}
