//! Signals when openraft's vote, role or membership changes.
//!
//! openraft's server metrics also hold the time of the last message from the leader, so on a
//! follower they change with every append. One task filters that out for all others.
//!
//! The signal carries no copy of the metrics, which could be stale: read them after it.

use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use tokio::sync::watch;

use crate::consensus::raft::entry::{LogId, TypeConfig, Vote};
use crate::consensus::raft::state_machine::Raft;

/// The part of the server metrics that tasks wait for. The leader follows from it.
#[derive(PartialEq, Eq)]
struct Role {
    vote: Vote,
    state: ServerState,
    membership: Option<LogId>,
    committed_membership: Option<LogId>,
}

impl Role {
    fn of(server: &RaftServerMetrics<TypeConfig>) -> Self {
        Self {
            vote: server.vote,
            state: server.state,
            membership: *server.membership_config.log_id(),
            committed_membership: *server.committed_membership_config.log_id(),
        }
    }
}

/// Starts the task that signals the changes. The channel closes when Raft stops.
pub(super) fn signal_changes(raft: &Raft) -> watch::Receiver<()> {
    let (signal, changes) = watch::channel(());
    let mut metrics = raft.server_metrics();
    let mut known = Role::of(&metrics.borrow_and_update());

    tokio::spawn(async move {
        while metrics.changed().await.is_ok() {
            let current = Role::of(&metrics.borrow_and_update());
            if current != known {
                known = current;
                signal.send_replace(());
            }
        }
    });
    changes
}
