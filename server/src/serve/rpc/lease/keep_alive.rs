//! Serves a stream of keepalives, in batches that share one confirmation of the leader.
//!
//!     keepalives that have arrived --> batch --> leader: read barrier, new deadlines --> responses
//!
//! A client sends the keepalives of all its leases on one stream. With a round trip to a quorum for
//! each, it could hold only a few leases on a slow link.
//!
//! Promises: a batch is complete before it joins a read barrier, so a deposed leader acknowledges
//! no keepalive. Only a deadline in the leader's memory changes, unless a lease has a checkpoint.
//!
//! etcd: LeaseRenew in server/etcdserver/v3_server.go, which has no barrier.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::LeaseId;
use ballast_api::ballastpeerpb::RenewLeasesRequest;
use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use http::Request;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::leader::call_leader;
use crate::consensus::peer::Client;
use crate::request::{Context, call};
use crate::serve::rpc::wire::batches::{Answers, in_batches};
use crate::serve::rpc::wire::{Requests, ResponseFuture, require_leader};
use crate::state::auth::{Access, Need};
use crate::state::lease::Renewal;
use crate::telemetry::metrics;
use crate::telemetry::spans;
use crate::transport::caller::Caller;

/// Well below the shortest TTL, which is a second.
const PUT_OFF_INTERVAL: Duration = Duration::from_millis(250);

pub(super) fn serve(
    context: Arc<Context>,
    call: Request<impl Requests>,
    caller: Caller,
) -> ResponseFuture {
    let needs_leader = require_leader::is_requested(call.headers());
    let interrupt = Box::pin(cannot_renew(Arc::clone(&context), needs_leader));

    let (account, caller) = (caller.account.clone(), Arc::new(caller));
    let handle = move |requests| {
        let (context, caller) = (Arc::clone(&context), Arc::clone(&caller));
        async move { answer(&context, &caller, requests).await }
    };
    in_batches(call.into_body(), account, interrupt, handle)
}

/// Resolves when the client must turn to another member, before its leases expire.
async fn cannot_renew(context: Arc<Context>, needs_leader: bool) -> Status {
    let leader_lost = async {
        if !needs_leader {
            return pending().await;
        }
        require_leader::lost(context.raft.changes(), context.watch.election_timeout).await;
    };
    tokio::select! {
        biased;
        () = leader_lost => Error::NoLeader.into(),
        () = context.insight.stopping.cancelled() => Error::Stopped.into(),
    }
}

/// Answers the keepalives up to the first that the caller may not send.
async fn answer(
    context: &Context,
    caller: &Caller,
    requests: Vec<pb::LeaseKeepAliveRequest>,
) -> Answers<pb::LeaseKeepAliveResponse> {
    let (mut ids, mut refusal) = (Vec::with_capacity(requests.len()), None);
    for pb::LeaseKeepAliveRequest { id } in requests {
        let need = Need::Lease(Access::Write, LeaseId(id));
        if let Err(status) = context.authorize(caller, need).await {
            refusal = Some(status);
            break;
        }
        ids.push(id);
    }

    // The header is built first, so that its revision is below that of any revocation that follows
    // the renewal.
    let header = Some(context.headers.at(context.store.view().revision()));
    match renew(context, &ids).await {
        Ok(ttls) => {
            let response = |(id, ttl)| pb::LeaseKeepAliveResponse { header, id, ttl };
            Answers {
                responses: ids.into_iter().zip(ttls).map(response).collect(),
                error: refusal,
            }
        }
        Err(status) => Answers {
            responses: Vec::new(),
            error: Some(status),
        },
    }
}

/// Returns the new TTL of each lease, or 0 for one that does not exist.
async fn renew(context: &Context, ids: &[i64]) -> Result<Vec<i64>, Status> {
    if ids.is_empty() {
        return Ok(Vec::new());
    }

    let span = |id: &i64| call::child(|| spans::lease_renew(LeaseId(*id)));
    let _spans: Vec<_> = ids.iter().filter_map(span).collect();
    let local = || renew_as_leader(context, ids);
    call_leader(context, local, |leader| renew_at(leader, ids)).await
}

async fn renew_at(mut leader: Client, ids: &[i64]) -> Result<Vec<i64>, Status> {
    let request = RenewLeasesRequest { ids: ids.to_vec() };
    Ok(leader.renew_leases(request).await?.into_inner().ttls)
}

/// Like [`renew`], on the leader.
pub(in crate::serve::rpc) async fn renew_as_leader(
    context: &Context,
    ids: &[i64],
) -> Result<Vec<i64>, Status> {
    tokio::select! {
        biased;
        never = put_off_expiry(context, ids) => match never {},
        confirmed = context.confirm_leads() => confirmed?,
    }

    let mut ttls = vec![None; ids.len()];
    loop {
        let changed = context.lessor.changed();
        let obstacles = renew_remaining(context, ids, &mut ttls);
        let patience = context.limits.request_timeout;

        if obstacles.is_not_leading {
            // A member that was just elected is about to promote its lessor.
            if !context.raft.is_leader() || timeout(patience, changed).await.is_err() {
                return Err(Error::LeaderChanged.into());
            }
        } else if !obstacles.checkpoints.is_empty() {
            let checkpoints = obstacles.checkpoints;
            // Boxed because the future is large and rarely needed.
            Box::pin(context.propose(pb::LeaseCheckpointRequest { checkpoints })).await?;
        } else if obstacles.has_expired {
            // As in etcd, a client hears of an expiry only when the lease's keys are gone.
            timeout(patience, changed)
                .await
                .map_err(|_| Error::Timeout)?;
        } else {
            return Ok(ttls.into_iter().flatten().collect());
        }
    }
}

/// Keeps leases from expiring while their keepalives wait for the barrier, as behind a large entry.
/// Nobody is told of these renewals.
async fn put_off_expiry(context: &Context, ids: &[i64]) -> ! {
    loop {
        for id in ids {
            context.lessor.renew(LeaseId(*id));
        }
        sleep(PUT_OFF_INTERVAL).await;
    }
}

/// Why some leases of a batch have no answer yet.
#[derive(Default)]
struct Obstacles {
    is_not_leading: bool,
    /// The commands that clear the checkpoints of these leases.
    checkpoints: Vec<pb::LeaseCheckpoint>,
    /// A lease has expired, and is not revoked yet.
    has_expired: bool,
}

/// Tries to renew each lease that has no TTL yet, so that none waits for another's obstacle.
fn renew_remaining(context: &Context, ids: &[i64], ttls: &mut [Option<i64>]) -> Obstacles {
    let mut obstacles = Obstacles::default();
    for (&id, ttl) in ids.iter().zip(ttls).filter(|(_, ttl)| ttl.is_none()) {
        match context.lessor.renew(LeaseId(id)) {
            Renewal::Renewed(seconds) => {
                metrics::LEASES_RENEWED.inc();
                *ttl = Some(seconds);
            }
            Renewal::Unknown => *ttl = Some(0),
            Renewal::Checkpointed => obstacles.checkpoints.push(pb::LeaseCheckpoint {
                id,
                remaining_ttl: 0,
            }),
            Renewal::NotLeading => obstacles.is_not_leading = true,
            Renewal::Expired => obstacles.has_expired = true,
        }
    }
    obstacles
}
