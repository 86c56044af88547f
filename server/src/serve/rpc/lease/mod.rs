//! Implements the Lease service: grants and revokes go through Raft, keepalives to the leader.
//!
//! etcd: server/etcdserver/api/v3rpc/lease.go.

pub(super) mod keep_alive;
mod leader;

use std::sync::Arc;

use ballast_api::LeaseId;
use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use http::Request;
use tonic::Status;

use super::wire::direct::unary;
use super::wire::{Requests, ResponseFuture, unknown_method};
use crate::request::Context;
use crate::state::auth::{Access, Need};
use crate::transport::caller::Caller;
use leader::call_leader;

/// The Lease service.
#[derive(Clone, Debug)]
pub struct LeaseService {
    pub context: Arc<Context>,
}

impl LeaseService {
    /// Routes a call to its handler.
    pub fn serve(self, call: Request<impl Requests>, caller: Caller) -> ResponseFuture {
        match call.uri().path() {
            "/etcdserverpb.Lease/LeaseKeepAlive" => keep_alive::serve(self.context, call, caller),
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
        let leases = self.context.reports.run(|| self.context.lessor.ids()).await;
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
        context.reports.run(describe).await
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
