//! Keeps the peer connections in step with the member list, and notices this member's removal.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use crate::cluster::Cluster;
use crate::peer::probe;
use crate::raft::RaftNode;

/// How long a member that was removed still takes part.
const REMOVED_LINGER: Duration = Duration::from_secs(1);

/// Asks the others whether they are there, until `stop`, or they say that this member is none of them any more.
pub async fn probe_peers(raft: Arc<RaftNode>, slow_after: Duration, stop: CancellationToken) {
    tokio::select! {
        () = stop.cancelled() => {}
        () = probe::run(Arc::clone(raft.peers()), slow_after) => raft.removed(),
    }
}

/// Keeps the connections to the others in step with the list of members, until `stop`, or this member is none any more.
pub async fn follow_members(cluster: Arc<Cluster>, raft: Arc<RaftNode>, stop: CancellationToken) {
    let peers = Arc::clone(raft.peers());
    let mut changes = cluster.changes();
    loop {
        changes.mark_unchanged();
        let members = cluster.members();
        for member in &members {
            peers.set(member.id, &member.peer_ur_ls);
        }
        peers.retain(&|id| !cluster.is_removed(id));
        if cluster.is_removed(cluster.member_id) {
            // The others may need this member's word for the change to be known to all of them.
            tokio::time::sleep(REMOVED_LINGER).await;
            return raft.removed();
        }
        tokio::select! {
            () = stop.cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}
