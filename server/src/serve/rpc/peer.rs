//! Implements the Peer service: Raft messages and forwarded requests from other members.
//!
//! Promises: every method except `Members` rejects callers from another cluster, removed members
//! and releases below the floor. A download of the store is written to the audit log.
//!
//! Not here: what a caller may do without a member's certificate (`peer_access.rs`).
//!
//! etcd: server/etcdserver/api/rafthttp/http.go, server/etcdserver/api/etcdhttp/peer.go.

use std::pin::Pin;
use std::sync::Arc;
use std::task::Poll;

use ballast_api::ballast::v1::{ShareLossesReply, ShareLossesRequest};
use ballast_api::error::Error;
use ballast_api::{MemberId, ballastpeerpb as peerpb, etcdserverpb as pb};
use futures::future::BoxFuture;
use futures::{FutureExt, Stream, StreamExt, stream};
use http::{Request as HttpRequest, Response as HttpResponse};
use hyper::body::Incoming;
use peerpb::peer_server::{Peer, PeerServer};
use tonic::body::Body;
use tonic::metadata::MetadataMap;
use tonic::{Code, Request, Response, Status, Streaming};
use tower::Service;

use super::cluster::members;
use super::lease::keep_alive::renew_as_leader;
use super::peer_access::{PeerAccess, Standing};
use super::wire::ResponseFuture;
use super::{lease, maintenance};
use crate::consensus::peer::identity::{self, MemberIdentity};
use crate::consensus::peer::{floor, probe};
use crate::consensus::raft::refusals::Role;
use crate::consensus::raft::{DiskFault, snapshot};
use crate::jobs::corruption_check::answers;
use crate::request::Context;
use crate::runtime::clock;
use crate::runtime::version::Version;
use crate::serve::http::{Endpoints, Http};
use crate::state::cluster::has_run;
use crate::telemetry::audit::{Action, Event, StreamedAction};
use crate::telemetry::metrics::peer::SnapshotTimer;
use crate::transport::caller::{Caller, REBUILD_PATH};
use crate::transport::net::grpc_frames::is_grpc;
use crate::verdict::{histories, origins};

/// A peer message may exceed `--max-request-bytes` by this much. A batch adds about 1 MiB to its
/// largest entry; the rest is for members whose limit is, or was, higher than this one's.
const MESSAGE_SLACK_BYTES: usize = 64 << 20;
const FETCH_SNAPSHOT: &str = "FetchSnapshot";
const PEER_SERVICE: &str = "/ballastpeerpb.Peer/";
const NOT_FOR_CLIENTS: &str = "this is the member's peer port, which serves no clients; use one of \
    its --advertise-client-urls, usually on port 2379";

type ReplyStream<T> = Pin<Box<dyn Stream<Item = Result<T, Status>> + Send>>;

/// The Peer service, for the callers of one standing.
#[derive(Clone, Debug)]
pub struct PeerService {
    pub context: Arc<Context>,
    pub standing: Standing,
}

impl PeerService {
    /// Checks the sender of a call that gives or takes data, and returns the message.
    fn admit<T>(&self, request: Request<T>) -> Result<T, Status> {
        self.check_sender(&request)?;
        self.check_standing()?;
        Ok(request.into_inner())
    }

    /// Call it after the guards, which must also see the calls of a cluster that this member does
    /// not know.
    fn check_standing(&self) -> Result<(), Status> {
        self.standing.admit_to_data(&self.context)
    }

    /// Checks the next message of a stream, which may outlast the other members, the time without
    /// users, or the time before the sender had reported its release.
    fn check_message(&self, from: MemberId) -> Result<(), Status> {
        self.context.raft.peers().check_release(from)?;
        self.check_standing()
    }

    /// Checks the sender of a call that only a leader makes.
    async fn admit_leader(&self, metadata: &MetadataMap) -> Result<MemberId, Status> {
        let (raft, sender) = (&self.context.raft, self.check_identity(metadata));
        // A leader that knows this address under another member ID is of the same cluster too.
        if sender.as_ref().err().is_none_or(identity::is_other_member) {
            raft.check_other_leader().await?;
        }

        // What a cluster of another origin knows of this member's ID is not about this member.
        let from = sender?;
        self.check_data(from, metadata, Role::Leader { term: None })
            .await?;
        raft.empty_log().check_never_ran(from).await?;
        Ok(from)
    }

    /// Refuses a peer for its data, or any peer while this member takes no part.
    async fn check_data(
        &self,
        from: MemberId,
        metadata: &MetadataMap,
        role: Role,
    ) -> Result<(), Status> {
        let raft = &self.context.raft;
        raft.verdict().admit_peers()?;
        let digest = identity::origin_of(metadata);
        raft.origin_guard().check_caller(from, digest, role).await?;

        if role == Role::Other {
            raft.verdict().admit_history_of(from)?;
        }
        Ok(())
    }

    async fn admit_candidate(
        &self,
        request: Request<peerpb::VoteRequest>,
    ) -> Result<peerpb::VoteRequest, Status> {
        let from = self.check_sender(&request)?;
        self.context.raft.check_other_candidate().await?;
        self.check_data(from, request.metadata(), Role::Other)
            .await?;
        let request = request.into_inner();

        // A candidate with only the bootstrap entry knows of no member that has started before.
        if request.last.is_some_and(|last| last.term > 0) {
            self.context.raft.empty_log().check_never_ran(from).await?;
        }
        self.check_standing()?;
        Ok(request)
    }

    fn check_sender<T>(&self, request: &Request<T>) -> Result<MemberId, Status> {
        self.check_identity(request.metadata())
    }

    fn check_identity(&self, metadata: &MetadataMap) -> Result<MemberId, Status> {
        let cluster = &self.context.cluster;
        let own = MemberIdentity {
            cluster_id: cluster.cluster_id,
            member_id: cluster.member_id,
        };
        let is_removed = |id| cluster.is_removed(id) && self.may_tell_removal(metadata);
        let from = identity::check(metadata, own, is_removed)?;

        let peers = self.context.raft.peers();
        peers.check_release(from)?;
        peers.record_request(from);
        Ok(from)
    }

    /// The news of its removal ends a member. A leftover from before a restore must not end the
    /// founders of the new cluster, who have their old IDs again.
    fn may_tell_removal(&self, metadata: &MetadataMap) -> bool {
        let raft = &self.context.raft;
        let is_apart = origins::admit_digest(raft.origin(), identity::origin_of(metadata)).is_err();
        raft.status().leader.is_some() || (!is_apart && raft.verdict().may_lead())
    }

    /// Checks the sender of `FetchSnapshot`, and returns the event for the audit log.
    async fn admit_rebuild(
        &self,
        caller: &Caller,
        metadata: &MetadataMap,
    ) -> Result<Event, Status> {
        let context = &self.context;
        let deny = |refusal| context.deny(caller, FETCH_SNAPSHOT, refusal, String::new);
        let from = self.check_identity(metadata).map_err(deny)?;

        // The command asks each member in turn, and needs credentials only for the leader.
        if !context.raft.is_leader() {
            return Err(Error::NotLeader.into());
        }
        let user = self.standing.admit_to_copy(context, caller).await?;

        let subject = format!("member:{from}");
        Ok(Event::new(caller, &user, FETCH_SNAPSHOT, &subject))
    }
}

fn numbers(ids: &[MemberId]) -> Vec<u64> {
    ids.iter().map(|id| id.0).collect()
}

/// Logs a message that is too large. Its stream just ends, so the sender does not learn why.
fn log_if_too_large<T>(from: MemberId, received: &Result<T, Status>) {
    if let Err(status) = received
        && status.code() == Code::OutOfRange
    {
        tracing::error!(
            remote_peer_id = %from,
            error = status.message(),
            "rejected a peer message that is too large; give all members the same --max-request-bytes"
        );
    }
}

#[tonic::async_trait]
impl Peer for PeerService {
    type AppendStream = ReplyStream<peerpb::AppendReply>;

    async fn append(
        &self,
        request: Request<Streaming<peerpb::AppendRequest>>,
    ) -> Result<Response<Self::AppendStream>, Status> {
        let from = self.admit_leader(request.metadata()).await?;
        self.check_standing()?;

        let (service, requests) = (self.clone(), request.into_inner());
        let requests = requests.inspect(move |request| log_if_too_large(from, request));
        let requests = requests.map(move |request| service.check_message(from).and(request));
        let replies = Arc::clone(&self.context.raft).append_stream(requests);
        Ok(Response::new(Box::pin(replies)))
    }

    type HeartbeatStream = ReplyStream<peerpb::AppendReply>;

    async fn heartbeat(
        &self,
        request: Request<Streaming<peerpb::AppendRequest>>,
    ) -> Result<Response<Self::HeartbeatStream>, Status> {
        let from = self.admit_leader(request.metadata()).await?;
        let (service, requests) = (self.clone(), request.into_inner());
        let replies = requests.then(move |request| {
            let (raft, admitted) = (
                Arc::clone(&service.context.raft),
                service.check_message(from),
            );
            async move {
                if let Err(refusal) = admitted {
                    raft.show_heartbeat_to_guards(request?)?;
                    return Err(refusal);
                }
                raft.heartbeat(request?).await
            }
        });
        Ok(Response::new(Box::pin(replies)))
    }

    async fn vote(
        &self,
        request: Request<peerpb::VoteRequest>,
    ) -> Result<Response<peerpb::VoteReply>, Status> {
        let request = self.admit_candidate(request).await?;
        self.context.raft.vote(request).await.map(Response::new)
    }

    async fn pre_vote(
        &self,
        request: Request<peerpb::VoteRequest>,
    ) -> Result<Response<peerpb::VoteReply>, Status> {
        let request = self.admit_candidate(request).await?;
        self.context.raft.pre_vote(request).await.map(Response::new)
    }

    async fn transfer_leader(
        &self,
        request: Request<peerpb::TransferLeaderRequest>,
    ) -> Result<Response<peerpb::TransferLeaderReply>, Status> {
        let from = self.check_sender(&request)?;
        self.check_data(from, request.metadata(), Role::Other)
            .await?;
        self.check_standing()?;
        let request = request.into_inner();
        self.context.raft.transfer(request).await.map(Response::new)
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<peerpb::SnapshotPart>>,
    ) -> Result<Response<peerpb::SnapshotReply>, Status> {
        let from = self.admit_leader(request.metadata()).await?;
        self.check_standing()?;

        let timed = SnapshotTimer::receiving(from);
        let receiving = async {
            answers::admit_snapshot(&self.context, from).await?;
            let Context { raft, store, .. } = &*self.context;
            raft.receive_snapshot(store, from, request.into_inner())
                .await
        };
        match receiving.await {
            Ok(reply) => {
                timed.done();
                Ok(Response::new(reply))
            }
            Err(status) => {
                tracing::error!(
                    remote_peer_id = %from,
                    error = %status,
                    "failed to receive database snapshot"
                );
                Err(status)
            }
        }
    }

    type ProposeStream = ReplyStream<peerpb::Refusal>;

    async fn propose(
        &self,
        request: Request<Streaming<peerpb::Proposals>>,
    ) -> Result<Response<Self::ProposeStream>, Status> {
        let from = self.check_sender(&request)?;
        self.check_standing()?;

        let (service, batches) = (self.clone(), request.into_inner());
        let batches = batches.inspect(move |batch| log_if_too_large(from, batch));
        let batches = batches.map(move |batch| {
            service.context.raft.verdict().admit_peers()?;
            service.check_message(from).and(batch)
        });
        let refusals = Arc::clone(&self.context.raft).propose_stream(batches);
        Ok(Response::new(Box::pin(refusals)))
    }

    async fn read_index(
        &self,
        request: Request<peerpb::ReadIndexRequest>,
    ) -> Result<Response<peerpb::ReadIndexReply>, Status> {
        let (from, term) = (self.check_sender(&request)?, request.get_ref().term);
        self.check_data(from, request.metadata(), Role::Other)
            .await?;
        self.check_standing()?;

        match self.context.raft.reads.read_index_for(from, term).await {
            Some(index) => Ok(Response::new(peerpb::ReadIndexReply { index })),
            None => Err(Error::NotLeader.into()),
        }
    }

    async fn renew_leases(
        &self,
        request: Request<peerpb::RenewLeasesRequest>,
    ) -> Result<Response<peerpb::RenewLeasesReply>, Status> {
        let ttls = renew_as_leader(&self.context, &self.admit(request)?.ids).await?;
        Ok(Response::new(peerpb::RenewLeasesReply { ttls }))
    }

    async fn lease_time_to_live(
        &self,
        request: Request<pb::LeaseTimeToLiveRequest>,
    ) -> Result<Response<pb::LeaseTimeToLiveResponse>, Status> {
        let request = self.admit(request)?;
        let answer = lease::time_to_live_as_leader(&self.context, request).await?;
        Ok(Response::new(answer))
    }

    async fn change_members(
        &self,
        request: Request<peerpb::ChangeMembersRequest>,
    ) -> Result<Response<peerpb::ChangeMembersReply>, Status> {
        let change = self.admit(request)?.change;
        let change = change
            .ok_or_else(|| Status::invalid_argument("the request has no membership change"))?;
        let reply = members::change_as_leader(&self.context, change).await?;
        Ok(Response::new(reply))
    }

    async fn ping(
        &self,
        request: Request<peerpb::PingRequest>,
    ) -> Result<Response<peerpb::PingReply>, Status> {
        let from = self.check_sender(&request)?;
        let peers = self.context.raft.peers();
        if request.get_ref().call_back {
            probe::refresh(peers, from).await;
        }

        // The sender then has another log, whose indexes say nothing about this member's data.
        let is_apart = self.context.raft.has_always_been_alone().await;
        let disk_fault = self.context.raft.disk.fault();
        let may_lead = self.context.raft.verdict().may_lead();
        let (history, applied) = (self.context.raft.history(), request.get_ref().applied);
        let inclusion = applied.map(|entry| histories::includes(history, &entry));
        Ok(Response::new(peerpb::PingReply {
            inclusion: inclusion.unwrap_or_default().into(),
            logs_conflict: applied
                .is_some_and(|entry| histories::conflict_with(history, &entry).is_some()),
            applied: applied.and_then(|_| history.applied_entry()),
            snapshot_format: snapshot::FORMAT,
            // A leader that resigns passes over a member that says this.
            disk_fault: disk_fault.is_some() || !may_lead,
            files_gone: disk_fault == Some(DiskFault::FilesGone),
            auth: true,
            release: floor::RELEASE.to_owned(),
            unreachable: numbers(&peers.unreachable()),
            time_ms: Some(clock::wall_ms()),
            data: (!is_apart).then(|| answers::report(&self.context)),
            ..peers.flow_report(from)
        }))
    }

    async fn find_token(
        &self,
        request: Request<peerpb::FindTokenRequest>,
    ) -> Result<Response<peerpb::FindTokenReply>, Status> {
        let user = self.context.auth.use_token(&self.admit(request)?.digest);
        let user = user.ok_or(Error::InvalidAuthToken)?;
        Ok(Response::new(peerpb::FindTokenReply {
            user: user.name,
            auth_revision: user.revision,
        }))
    }

    async fn share_losses(
        &self,
        request: Request<ShareLossesRequest>,
    ) -> Result<Response<ShareLossesReply>, Status> {
        let request = self.admit(request)?;
        Ok(Response::new(self.context.receive_losses(request).await))
    }

    async fn share_reads(
        &self,
        request: Request<peerpb::ReadHints>,
    ) -> Result<Response<peerpb::ShareReadsReply>, Status> {
        let hints = self.admit(request)?;
        let hub = &self.context.hub;
        hub.peer_has_read(&hints.key_digests, hints.revision).await;
        Ok(Response::new(peerpb::ShareReadsReply {}))
    }

    async fn versions(
        &self,
        request: Request<peerpb::VersionsRequest>,
    ) -> Result<Response<peerpb::VersionsReply>, Status> {
        self.check_sender(&request)?;
        Ok(Response::new(peerpb::VersionsReply {
            server: Version::own().to_string(),
            release: floor::RELEASE.to_owned(),
        }))
    }

    type FetchSnapshotStream = ReplyStream<peerpb::SnapshotPart>;

    async fn fetch_snapshot(
        &self,
        request: Request<peerpb::FetchSnapshotRequest>,
    ) -> Result<Response<Self::FetchSnapshotStream>, Status> {
        let mut caller = Caller::of(&request)?;
        caller.method = FETCH_SNAPSHOT;
        let event = self.admit_rebuild(&caller, request.metadata()).await?;

        // Confirm leadership with a quorum: this member may have been deposed without knowing.
        if self.context.raft.reads.confirmed_index().await.is_none() {
            return Err(Error::NotLeader.into());
        }
        if let Some(refusal) = self.context.mismatch_refusal() {
            return Err(refusal);
        }
        snapshot::check_receiver_format(request.get_ref().format)?;
        let store = Arc::clone(&self.context.store);
        let parts = self.context.raft.snapshot_for_rebuild(store);
        let audit = self.context.auth_settings.audit.clone();
        let mut action = audit.map(|log| StreamedAction::begin(Action { log, event }));
        let end = stream::poll_fn(move |_| {
            if let Some(action) = action.take() {
                action.complete();
            }
            Poll::Ready(None)
        });
        Ok(Response::new(Box::pin(parts.chain(end))))
    }

    async fn hash_kv(
        &self,
        request: Request<peerpb::HashRequest>,
    ) -> Result<Response<pb::HashKvResponse>, Status> {
        self.check_sender(&request)?;
        let request = request.into_inner();
        let response = if request.in_background {
            answers::hash_in_background(&self.context, request.revision).await?
        } else {
            maintenance::hash_kv(&self.context, request.revision).await?
        };
        Ok(Response::new(response))
    }

    async fn members(
        &self,
        _request: Request<peerpb::MembersRequest>,
    ) -> Result<Response<peerpb::MembersReply>, Status> {
        let cluster = &self.context.cluster;
        // Read the log before the member list, so that an entry applied in between appears in at
        // least one of them.
        let publishing = if cluster.members().iter().any(|row| !has_run(row)) {
            self.context.raft.empty_log().members_publishing()?
        } else {
            Vec::new()
        };
        Ok(Response::new(peerpb::MembersReply {
            publishing: numbers(&publishing),
            cluster_id: cluster.cluster_id.0,
            member_id: cluster.member_id.0,
            members: cluster.members(),
            removed: numbers(&cluster.removed()),
            data: Some(answers::report(&self.context)),
        }))
    }
}

/// Answers the call of `ballast rebuild` on a client port, where a client certificate can be shown.
/// The request has its [`Caller`].
pub(super) fn serve_rebuild(context: &Arc<Context>, request: HttpRequest<Body>) -> ResponseFuture {
    let service = PeerService {
        context: Arc::clone(context),
        standing: Standing::Client,
    };
    PeerServer::new(service).call(request)
}

/// Routes requests on a peer port: gRPC to the Peer service, the rest to the HTTP endpoints.
#[derive(Clone, Debug)]
pub struct PeerMux {
    context: Arc<Context>,
    access: PeerAccess,
    pub(crate) http: Arc<Http>,
}

impl PeerMux {
    pub fn new(context: &Arc<Context>, access: PeerAccess, http: Arc<Http>) -> Self {
        Self {
            context: Arc::clone(context),
            access,
            http,
        }
    }

    pub fn answer(
        &self,
        mut request: HttpRequest<Incoming>,
        caller: &Caller,
    ) -> BoxFuture<'static, Result<HttpResponse<Body>, !>> {
        if is_grpc(&request) {
            if !request.uri().path().starts_with(PEER_SERVICE) {
                let refusal = Status::unimplemented(NOT_FOR_CLIENTS).into_http();
                return futures::future::ok(refusal).boxed();
            }

            // The other calls are not audited, and some are on the path of every read.
            if request.uri().path() == REBUILD_PATH {
                let caller = caller.for_call(FETCH_SNAPSHOT, request.headers());
                request.extensions_mut().insert(caller);
            }
            let peers = self.context.raft.peers();
            let request = peers.count_received(request);
            let mut service = peers.answering(self.server_for(caller), &request);
            return service.call(request);
        }
        let http = Arc::clone(&self.http);
        async move { Ok(http.serve(request, Endpoints::Peer).await) }.boxed()
    }

    fn server_for(&self, caller: &Caller) -> PeerServer<PeerService> {
        let service = PeerService {
            context: Arc::clone(&self.context),
            standing: self.access.standing(caller),
        };
        let request_bytes_max = self.context.limits.request_bytes_max;
        PeerServer::new(service)
            .max_decoding_message_size(request_bytes_max.saturating_add(MESSAGE_SLACK_BYTES))
            .max_encoding_message_size(usize::MAX)
    }
}
