//! Keeps the peer connections in step with the member list, and notices this member's removal.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use tokio_util::sync::CancellationToken;

use crate::consensus::peer::probe;
use crate::request::Context;

const REMOVED_PROBE_INTERVAL: Duration = Duration::from_millis(20);
/// How long a removed member waits for another to confirm its removal, in multiples of a probe's
/// time: the other may have to sync the entry first.
const REMOVED_LINGER_FACTOR: u32 = 2;

/// Probes the peers until one reports that this member was removed.
pub(crate) async fn probe_peers(context: Arc<Context>) {
    probe::run(Arc::clone(context.raft.peers())).await;
    context.raft.lifetime.set_removed();
}

/// Updates the peer connections when the member list changes, until `stop` or this member's
/// removal.
pub(crate) async fn follow_members(context: Arc<Context>, stop: CancellationToken) {
    let Context { cluster, raft, .. } = &*context;
    let peers = Arc::clone(raft.peers());
    let mut changes = cluster.changes();
    loop {
        changes.mark_unchanged();
        let members = cluster.members();
        for member in &members {
            peers.set(MemberId(member.id), &member.peer_ur_ls);
        }
        peers.retain(&|id| !cluster.is_removed(id));
        if cluster.is_removed(cluster.member_id) {
            // A removed leader must first tell the others that its removal is committed.
            let confirmed = async {
                while !probe::is_removed(&peers).await {
                    tokio::time::sleep(REMOVED_PROBE_INTERVAL).await;
                }
            };
            let _ = tokio::time::timeout(REMOVED_LINGER_FACTOR * peers.patience(), confirmed).await;
            return raft.lifetime.set_removed();
        }
        tokio::select! {
            () = stop.cancelled() => return,
            changed = changes.changed() => if changed.is_err() { return },
        }
    }
}
