//! Implements the Election service: the leader is the key at the front of a queue (`queue.rs`).
//!
//! Promises: an observer sees every leader and every proclaimed value in order, unless it falls
//! behind a compaction; it then continues with the current leader. It ends when its user may no
//! longer read the election.
//!
//! etcd: server/etcdserver/api/v3election.

use std::sync::Arc;

use ballast_api::LeaseId;
use ballast_api::error::Error;
use ballast_api::etcdserverpb::request_op::Request as Op;
use ballast_api::etcdserverpb::{Compare, PutRequest};
use ballast_api::mvccpb::KeyValue;
use ballast_api::v3electionpb as pb;
use ballast_storage::mvcc::EventKind;
use futures::stream::{self, BoxStream};
use pb::election_server::Election;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use super::queue::{Queue, conditional, created_at, delete, etcd_code, only};
use crate::request::Context;
use crate::serve::rpc::wire::require_leader;
use crate::state::auth::{Access, Need};
use crate::state::watch::{LocalWatch, WatchEnd};
use crate::transport::caller::Caller;

/// The Election service.
#[derive(Clone, Debug)]
pub(crate) struct ElectionService {
    pub(crate) context: Arc<Context>,
}

#[tonic::async_trait]
impl Election for ElectionService {
    async fn campaign(
        &self,
        request: Request<pb::CampaignRequest>,
    ) -> Result<Response<pb::CampaignResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        // The name keeps the buffer of the whole request alive.
        let _charge = caller.account.charge(request.value.len());
        let queue = Queue::new(&self.context, caller, &request.name);
        let lease = LeaseId::from_wire(request.lease);
        let mut contender = queue.join(lease, request.value).await?;
        if contender.reach_front().await?.is_none() {
            return Err(Status::unknown("election: session is expired"));
        }
        Ok(Response::new(pb::CampaignResponse {
            header: Some(contender.joined),
            leader: Some(pb::LeaderKey {
                name: request.name,
                key: contender.key.clone(),
                rev: contender.create_revision,
                lease: contender.lease.0,
            }),
        }))
    }

    async fn proclaim(
        &self,
        request: Request<pb::ProclaimRequest>,
    ) -> Result<Response<pb::ProclaimResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let leader = request.leader.ok_or_else(missing_leader)?;
        let queue = Queue::new(&self.context, caller, &leader.name);
        let lease = LeaseId::from_wire(leader.lease);
        let put = Op::RequestPut(PutRequest {
            key: leader.key.clone(),
            value: request.value,
            lease: queue.lease_or_default(lease).await?.0,
            ..Default::default()
        });
        let written = queue.txn(conditional(still_leads(leader), put)).await?;
        if !written.succeeded {
            return Err(Status::unknown("election: not leader"));
        }
        Ok(Response::new(pb::ProclaimResponse {
            header: written.header,
        }))
    }

    async fn leader(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<pb::LeaderResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        match Queue::new(&self.context, caller, &request.name)
            .front(0)
            .await?
        {
            (_, None) => Err(Status::unknown("election: no leader")),
            (header, kv) => Ok(Response::new(pb::LeaderResponse {
                header: Some(header),
                kv,
            })),
        }
    }

    type ObserveStream = BoxStream<'static, Result<pb::LeaderResponse, Status>>;

    async fn observe(
        &self,
        request: Request<pb::LeaderRequest>,
    ) -> Result<Response<Self::ObserveStream>, Status> {
        let needs_raft_leader = require_leader::is_requested(request.metadata().as_ref());
        let (caller, request) = Caller::split(request)?;
        let mut queue = Queue::new(&self.context, caller, &request.name);
        let need = Need::Range(Access::Read, &queue.keys.key, &queue.keys.end);
        let user = self.context.authorize(&queue.caller, need).await;
        let user = user.map_err(etcd_code)?;
        queue.caller.keep_user(user.name(), user.token_revision());
        let observer = Observer::at(queue, 0).await?;
        let responses = stream::try_unfold(observer, move |mut observer| async move {
            let context = &observer.queue.context;
            let lost = require_leader::lost(context.raft.changes(), context.watch.election_timeout);
            let response = tokio::select! {
                response = observer.next() => response?,
                () = lost, if needs_raft_leader => return Err(Status::from(Error::NoLeader)),
            };
            Ok(Some((response, observer)))
        });
        Ok(Response::new(Box::pin(responses)))
    }

    async fn resign(
        &self,
        request: Request<pb::ResignRequest>,
    ) -> Result<Response<pb::ResignResponse>, Status> {
        let (caller, request) = Caller::split(request)?;
        let leader = request.leader.ok_or_else(missing_leader)?;
        let queue = Queue::new(&self.context, caller, &leader.name);
        let delete = Op::RequestDeleteRange(delete(leader.key.clone()));
        let header = queue
            .txn(conditional(still_leads(leader), delete))
            .await?
            .header;
        Ok(Response::new(pb::ResignResponse { header }))
    }
}

fn missing_leader() -> Status {
    Status::unknown(r#""leader" field must be provided"#)
}

fn still_leads(leader: pb::LeaderKey) -> Compare {
    created_at(leader.key, leader.rev)
}

/// Follows the leader of one election.
struct Observer {
    queue: Queue,
    /// Watches the leader's key, or the whole queue while it is empty.
    watch: LocalWatch,
    auth_changes: watch::Receiver<()>,
    has_leader: bool,
    /// A revision and its leader that have not been reported yet.
    unsent: Option<(i64, KeyValue)>,
}

impl Observer {
    /// Starts at `revision`, or at the current one if that is 0 or compacted.
    async fn at(queue: Queue, mut revision: i64) -> Result<Self, Status> {
        let auth_changes = queue.context.auth.changes();
        let (header, leader) = match queue.front(revision).await {
            Err(status) if Error::Compacted.is(&status) => {
                revision = 0;
                queue.front(0).await?
            }
            front => front?,
        };
        if revision == 0 {
            revision = header.revision;
        }
        let keys = leader.as_ref().map_or_else(|| queue.keys.clone(), only);
        Ok(Self {
            watch: LocalWatch::after(&queue.context.hub, revision, &[keys]),
            auth_changes,
            has_leader: leader.is_some(),
            unsent: leader.map(|kv| (revision, kv)),
            queue,
        })
    }

    async fn next(&mut self) -> Result<pb::LeaderResponse, Status> {
        let (revision, kv) = loop {
            if let Some(unsent) = self.unsent.take() {
                break unsent;
            }
            let next = tokio::select! {
                next = self.watch.next() => next,
                _ = self.auth_changes.changed() => {
                    self.authorize()?;
                    continue;
                }
            };
            let changed_at = match next {
                Ok(event) if self.has_leader && event.kind == EventKind::Put => {
                    break (event.kv.mod_revision, event.kv);
                }
                Ok(event) => event.kv.mod_revision,
                Err(WatchEnd::Compacted) => 0,
                Err(WatchEnd::Stopped) => return Err(Error::Stopped.into()),
            };
            *self = Self::at(self.queue.clone(), changed_at).await?;
        };
        self.authorize()?;
        Ok(pb::LeaderResponse {
            header: Some(self.queue.context.headers.at(revision)),
            kv: Some(kv),
        })
    }

    fn authorize(&mut self) -> Result<(), Status> {
        let queue = &mut self.queue;
        let need = Need::Range(Access::Read, &queue.keys.key, &queue.keys.end);
        queue.context.authorize_stream(&mut queue.caller, need)
    }
}
