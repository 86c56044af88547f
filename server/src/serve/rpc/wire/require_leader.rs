//! Refuses calls that require a leader, and ends their streams, when the member has none.
//!
//! etcd: `WithRequireLeader`, and monitorLeader in server/etcdserver/api/v3rpc/interceptor.go.

use std::time::Duration;

use ballast_api::error::Error;
use http::HeaderMap;
use tokio::sync::watch;

use crate::consensus::raft::{NO_LEADER_ELECTIONS, RaftStatus};
use crate::request::Context;

/// Whether the call's metadata requires a leader.
pub(in crate::serve::rpc) fn is_requested(metadata: &HeaderMap) -> bool {
    metadata
        .get("hasleader")
        .is_some_and(|value| value == "true")
}

/// Decides on a new call that has found no leader. etcd's client gives a watch up after `NoLeader`,
/// so that error is kept for a member that really has lost its leader.
pub(in crate::serve::rpc) async fn admit(context: &Context) -> Result<(), Error> {
    if context.raft.leadership.has_leader_after_succession().await {
        Ok(())
    } else if context.insight.stopping.is_cancelled() {
        Err(Error::Stopped)
    } else {
        Err(Error::NoLeader)
    }
}

/// Resolves when the member has had no leader for [`NO_LEADER_ELECTIONS`] election timeouts.
pub(in crate::serve::rpc) async fn lost(
    mut changes: watch::Receiver<RaftStatus>,
    election: Duration,
) {
    while changes.wait_for(|now| now.leader.is_none()).await.is_ok() {
        let back = changes.wait_for(|now| now.leader.is_some());
        let back = tokio::time::timeout(election * NO_LEADER_ELECTIONS, back);
        if !matches!(back.await, Ok(Ok(_))) {
            return;
        }
    }
    // The member is stopping, which ends its streams in another way.
    std::future::pending::<()>().await;
}
