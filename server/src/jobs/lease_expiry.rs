//! On the leader, revokes expired leases and checkpoints the remaining TTL of long ones.
//!
//! Promises: a lease is revoked only through the log, at most 1000 a second and 16 at a time.
//! Checkpoints are proposed one entry at a time, up to 1000 in each.
//!
//! etcd: the lessor's runLoop and the server's revokeExpiredLeases.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use tokio::sync::Semaphore;

use crate::consensus::raft::RaftNode;
use crate::request::Context;
use crate::runtime::threads::may_block;
use crate::state::lease::lessor::REVOKES_PER_SECOND_MAX;

const LOOP_INTERVAL: Duration = Duration::from_millis(500);
const REVOKES_IN_FLIGHT_MAX: usize = 16;
/// Checkpoints per log entry, as in etcd.
const CHECKPOINTS_PER_ENTRY_MAX: usize = 1000;

/// Promotes and demotes the lessor as leadership changes. A leader that serves no keys takes no
/// keepalives, so it lets no lease expire either.
pub(crate) async fn follow_leadership(context: Arc<Context>, extend: Duration) {
    let Context { lessor, raft, .. } = &*context;
    let (mut changes, mut verdicts) = (raft.changes(), raft.verdicts().subscribe());
    let mut losses = context.losses.stop_changes();
    let mut led_term = None;
    let mut leader = None;
    loop {
        let now = raft.status().leader;
        if now != leader
            && let Some(leader_id) = now
        {
            crate::telemetry::metrics::leader_changed();
            tracing::info!(%leader_id, "raft leader changed");
        }
        leader = now;
        let has_lost_writes = losses.borrow_and_update().is_some();
        let is_stopped = !verdicts.borrow_and_update().serves_keys() || has_lost_writes;
        let term = (raft.is_leader() && !is_stopped).then(|| raft.status().term);
        if term != led_term {
            match term {
                Some(term) => may_block(|| lessor.promote(term, extend)),
                None => lessor.demote(),
            }
            led_term = term;
        }
        tokio::select! {
            changed = changes.changed() => if changed.is_err() { return },
            _ = verdicts.changed() => {}
            _ = losses.changed() => {}
        }
    }
}

/// Waits for the next look at the leases, which a follower never takes.
async fn next_round(raft: &RaftNode) {
    // `raft` holds the sender.
    let _ = raft.changes().wait_for(|_| raft.is_leader()).await;
    tokio::time::sleep(LOOP_INTERVAL).await;
}

/// Proposes revocations while this node leads.
pub(crate) async fn revoke_expired(context: Arc<Context>) {
    let Context {
        lessor, raft, ids, ..
    } = &*context;
    let in_flight = Arc::new(Semaphore::new(REVOKES_IN_FLIGHT_MAX));
    loop {
        next_round(raft).await;
        if !raft.is_leader() {
            continue;
        }
        // Read the term before the clock. If this process is paused in between, it proposes in an
        // old term and is refused.
        let term = raft.status().term;
        for id in lessor.expired(REVOKES_PER_SECOND_MAX / 2) {
            let Ok(permit) = Arc::clone(&in_flight).acquire_owned().await else {
                return;
            };
            // The lease may have been extended while this loop waited for a permit.
            if !lessor.begin_revoke(id, term) {
                continue;
            }
            let raft = Arc::clone(raft);
            let request = pb::InternalRaftRequest {
                header: Some(ids.header()),
                lease_revoke: Some(pb::LeaseRevokeRequest { id: id.0 }),
                ..Default::default()
            };
            tokio::spawn(async move {
                match raft.propose_as_leader(term, request).await {
                    Ok(_) => {
                        crate::telemetry::metrics::LEASE_EXPIRED.inc();
                        tracing::debug!(lease_id = %id, "revoked expired lease");
                    }
                    Err(error) => {
                        tracing::warn!(lease_id = %id, error = %error, "failed to revoke lease");
                    }
                }
                drop(permit);
            });
        }
    }
}

/// Proposes checkpoints of the remaining TTLs while this member leads.
pub(crate) async fn checkpoint_remaining(context: Arc<Context>) {
    let Context {
        lessor, raft, ids, ..
    } = &*context;
    loop {
        next_round(raft).await;
        while raft.is_leader() {
            let term = raft.status().term;
            let checkpoints = lessor.due_checkpoints(CHECKPOINTS_PER_ENTRY_MAX);
            if checkpoints.is_empty() {
                break;
            }
            let count = checkpoints.len();
            let request = pb::InternalRaftRequest {
                header: Some(ids.header()),
                lease_checkpoint: Some(pb::LeaseCheckpointRequest {
                    checkpoints: checkpoints.clone(),
                }),
                ..Default::default()
            };
            // A checkpoint that fails is due again after another interval.
            match raft.propose_as_leader(term, request).await {
                Ok(_) => tracing::debug!(count, "checkpointed leases"),
                Err(error) => {
                    tracing::warn!(count, error = %error, "failed to checkpoint leases");
                    lessor.checkpoints_lost(&checkpoints);
                    break;
                }
            }
        }
    }
}
