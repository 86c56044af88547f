//! Implements the Lease service: grants and revokes go through Raft, keepalives to the leader.
//!
//! A keepalive changes only a deadline in the leader's memory, unless it must clear a checkpoint.
//! It is acknowledged after a read barrier, so a deposed leader cannot acknowledge one.
//!
//! etcd: server/etcdserver/api/v3rpc/lease.go.

use std::error::Error as _;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::LeaseId;
use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use futures::FutureExt;
use futures::future::Either;
use http::Request;
use tonic::{Code, Status};

use super::quota;
use super::wire::direct::{one_for_one, unary};
use super::wire::{Requests, ResponseFuture, require_leader, unknown_method};
use crate::apply::quota as cost;
use crate::auth::{Access, Need};
use crate::caller::Caller;
use crate::context::{Context, call, status};
use crate::lease::Renewal;
use crate::peer::{Client, Purpose};
use crate::spans;
use crate::threads::may_block;

const LEADER_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The Lease service.
#[derive(Clone, Debug)]
pub struct LeaseService {
    pub context: Arc<Context>,
}

impl LeaseService {
    /// Routes a call to its handler.
    pub fn serve(self, call: Request<impl Requests>, caller: Caller) -> ResponseFuture {
        match call.uri().path() {
            "/etcdserverpb.Lease/LeaseKeepAlive" => self.serve_keep_alives(call, caller),
            "/etcdserverpb.Lease/LeaseGrant" => unary(call.into_body(), |it| async move {
                self.grant(&caller, it).await
            }),
            "/etcdserverpb.Lease/LeaseRevoke" => unary(call.into_body(), |it| async move {
                self.revoke(&caller, it).await
            }),
            "/etcdserverpb.Lease/LeaseTimeToLive" => unary(call.into_body(), |it| async move {
                self.time_to_live(&caller, it).await
            }),
            "/etcdserverpb.Lease/LeaseLeases" => unary(call.into_body(), |it| async move {
                self.leases(&caller, it).await
            }),
            _ => unknown_method(call),
        }
    }

    pub(super) async fn grant(
        &self,
        caller: &Caller,
        mut request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Status> {
        let user = self.context.authorize(caller, Need::Login).await?;
        quota::check(&self.context, cost::LEASE_COST_BYTES).await?;
        self.context.check_index(None)?;
        while request.id == 0 {
            request.id = (self.context.ids.next() & i64::MAX.cast_unsigned()).cast_signed();
        }
        // Enforce the minimum TTL here, because apply must not read configuration.
        request.ttl = request.ttl.max(self.context.limits.lease_ttl_secs_min);
        self.context.propose_as(caller, user, request).await
    }

    async fn revoke(
        &self,
        caller: &Caller,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Status> {
        let need = Need::Lease(Access::Write, LeaseId(request.id));
        let user = self.context.authorize(caller, need).await?;
        self.context.propose_as(caller, user, request).await
    }

    fn serve_keep_alives(self, call: Request<impl Requests>, caller: Caller) -> ResponseFuture {
        let context = self.context;
        // This ends even a keepalive in progress: the client must reach another member before its
        // lease expires.
        let no_leader = if require_leader::is_requested(call.headers()) {
            let lost = require_leader::lost(context.raft.changes(), context.watch.election_timeout);
            Either::Left(Box::pin(lost.map(|()| Error::NoLeader.into())))
        } else {
            Either::Right(std::future::pending())
        };
        let renew = move |pb::LeaseKeepAliveRequest { id }| {
            let (context, caller) = (Arc::clone(&context), caller.clone());
            async move {
                let id = LeaseId(id);
                let need = Need::Lease(Access::Write, id);
                context.authorize(&caller, need).await?;
                keep_alive(&context, id).await
            }
        };
        one_for_one(call.into_body(), no_leader, renew)
    }

    async fn time_to_live(
        &self,
        caller: &Caller,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Status> {
        self.context.authorize(caller, Need::Login).await?;
        let response = time_to_live(&self.context, request).await?;
        // Checks the keys that the leader returned, which this member may not have yet.
        self.context
            .authorize(caller, Need::Keys(&response.keys))
            .await?;
        Ok(response)
    }

    async fn leases(
        &self,
        caller: &Caller,
        _: pb::LeaseLeasesRequest,
    ) -> Result<pb::LeaseLeasesResponse, Status> {
        // etcd responds from local state. Try a read barrier first, and fall back to local state if
        // the leader does not confirm it soon.
        if self.context.raft.status().leader.is_some() {
            let timeout = self.context.watch.election_timeout / 2;
            let _ = tokio::time::timeout(timeout, self.context.raft.read_barrier()).await;
        }
        let leases = may_block(|| self.context.lessor.ids());
        let need = Need::Leases(Access::Read, &leases);
        self.context.authorize(caller, need).await?;
        Ok(pb::LeaseLeasesResponse {
            header: Some(
                self.context
                    .headers
                    .at(self.context.store.view().revision()),
            ),
            leases: leases
                .into_iter()
                .map(|LeaseId(id)| pb::LeaseStatus { id })
                .collect(),
        })
    }
}

/// Runs a call on the leader, which alone has the deadlines: `local` on this member, `remote` on
/// another. Retries until the request timeout if the leader is unreachable or changes.
async fn call_leader<T, Local, Remote>(
    context: &Context,
    local: impl Fn() -> Local,
    remote: impl Fn(Client) -> Remote,
) -> Result<T, Status>
where
    Local: Future<Output = Result<T, Status>>,
    Remote: Future<Output = Result<T, Status>>,
{
    if context.raft.is_leader() {
        match local().await {
            Err(status) if is_retryable(&status) => {}
            response => return response,
        }
    }
    let retries = async {
        loop {
            let leader = context.raft.wait_for_leader().await;
            let leader = leader.map_err(status::from_propose)?;
            let response = if leader == context.cluster.member_id {
                local().await
            } else if let Some(client) = context.raft.peers().client(leader, Purpose::Forward) {
                let mut changes = context.raft.changes();
                tokio::select! {
                    response = remote(client) => response,
                    _ = changes.wait_for(|now| now.leader != Some(leader)) => Err(Error::LeaderChanged.into()),
                }
            } else {
                Err(Error::NotLeader.into())
            };
            match response {
                Err(status) if is_retryable(&status) => {
                    tokio::time::sleep(LEADER_RETRY_INTERVAL).await;
                }
                response => return response,
            }
        }
    };
    // Boxed because the future is large and the leader rarely needs it.
    tokio::time::timeout(context.limits.request_timeout, Box::pin(retries))
        .await
        .map_err(|_| status::waited_for_leader(&context.raft))?
}

/// Whether a retry, possibly on another leader, may succeed.
fn is_retryable(status: &Status) -> bool {
    let is = |error: Error| error.is(status);
    // Only a local transport error has a source.
    status.source().is_some()
        || is(Error::NotLeader)
        || is(Error::LeaderChanged)
        || (status.code() == Code::Unavailable && !is(Error::Stopped) && !is(Error::Timeout))
}

async fn keep_alive(context: &Context, id: LeaseId) -> Result<pb::LeaseKeepAliveResponse, Status> {
    let _span = call::child(|| spans::lease_renew(id));
    // Build the header before renewing, so that its revision is lower than that of any revocation
    // that follows the renewal.
    let header = Some(context.headers.at(context.store.view().revision()));
    let response = call_leader(
        context,
        || keep_alive_as_leader(context, id),
        |mut client| async move {
            let request = pb::LeaseKeepAliveRequest { id: id.0 };
            Ok(client.lease_keep_alive(request).await?.into_inner())
        },
    )
    .await?;
    Ok(pb::LeaseKeepAliveResponse { header, ..response })
}

/// Renews one lease, on the leader.
pub(super) async fn keep_alive_as_leader(
    context: &Context,
    id: LeaseId,
) -> Result<pb::LeaseKeepAliveResponse, Status> {
    context.confirm_leads().await?;
    let patience = context.limits.request_timeout;
    let ttl = loop {
        let changed = context.lessor.changed();
        match context.lessor.renew(id) {
            Renewal::Renewed(ttl) => {
                crate::metrics::LEASES_RENEWED.inc();
                break ttl;
            }
            Renewal::Unknown => break 0,
            Renewal::Checkpointed => {
                let checkpoint = pb::LeaseCheckpoint {
                    id: id.0,
                    remaining_ttl: 0,
                };
                let checkpoints = vec![checkpoint];
                // Boxed because the future is large and rarely needed.
                Box::pin(context.propose(pb::LeaseCheckpointRequest { checkpoints })).await?;
            }
            // This member was just elected, and its lessor is about to be promoted.
            Renewal::NotLeading if context.raft.is_leader() => {
                if tokio::time::timeout(patience, changed).await.is_err() {
                    return Err(Error::LeaderChanged.into());
                }
            }
            Renewal::NotLeading => return Err(Error::LeaderChanged.into()),
            Renewal::Expired => {
                if tokio::time::timeout(patience, changed).await.is_err() {
                    return Err(Error::Timeout.into());
                }
            }
        }
    };
    Ok(pb::LeaseKeepAliveResponse {
        header: None,
        id: id.0,
        ttl,
    })
}

async fn time_to_live(
    context: &Context,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    let response = call_leader(
        context,
        || time_to_live_as_leader(context, request),
        |mut client| async move { Ok(client.lease_time_to_live(request).await?.into_inner()) },
    )
    .await?;
    let header = Some(context.headers.at(context.store.view().revision()));
    Ok(pb::LeaseTimeToLiveResponse { header, ..response })
}

/// Returns a lease's remaining TTL, on the leader.
pub(super) async fn time_to_live_as_leader(
    context: &Context,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Status> {
    context.confirm_leads().await?;
    let describe = || context.lessor.describe(LeaseId(request.id), request.keys);
    let lease = if request.keys {
        may_block(describe)
    } else {
        describe()
    };
    Ok(match lease {
        Some(lease) => pb::LeaseTimeToLiveResponse {
            header: None,
            id: request.id,
            // A member just elected or deposed has no deadlines. The caller retries.
            ttl: lease.remaining_secs.ok_or(Error::LeaderChanged)?,
            granted_ttl: lease.granted_secs,
            keys: lease.keys,
        },
        None => pb::LeaseTimeToLiveResponse {
            header: None,
            id: request.id,
            ttl: -1,
            ..Default::default()
        },
    })
}
