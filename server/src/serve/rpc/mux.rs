//! Routes each client gRPC call to its service, after the checks that all calls share.
//!
//! It matches on the path instead of using a router, because every request passes through it.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::ballast::v1::archive_server::ArchiveServer;
use ballast_api::ballast::v1::insight_server::InsightServer;
use ballast_api::error::Error;
use ballast_api::etcdserverpb::auth_server::AuthServer;
use ballast_api::etcdserverpb::cluster_server::ClusterServer;
use ballast_api::etcdserverpb::maintenance_server::MaintenanceServer;
use ballast_api::v3electionpb::election_server::ElectionServer;
use ballast_api::v3lockpb::lock_server::LockServer;
use futures::future::OptionFuture;
use futures::{FutureExt, TryFutureExt};
use http::Request;
use tokio::sync::watch;
use tonic::Status;
use tonic::body::Body;
use tonic_health::pb::health_server::HealthServer;
use tower::Service;

use super::archive::ArchiveService;
use super::auth::AuthService;
use super::cluster::ClusterService;
use super::insight::InsightService;
use super::kv::KvService;
use super::lease::LeaseService;
use super::locks::{ElectionService, LockService};
use super::maintenance::MaintenanceService;
use super::watch::WatchService;
use super::wire::limit::LimitedBody;
use super::wire::{
    Recoded, ResponseFuture, deadline, gzip, refuse, refuse_with, require_leader, send_elsewhere,
};
use super::{peer, reflection};
use crate::config::options::GRPC_OVERHEAD_BYTES;
use crate::consensus::raft::RaftStatus;
use crate::request::Context;
use crate::request::call::{Call, Handling};
use crate::request::losses::KnownLosses;
use crate::runtime::test_seams;
use crate::telemetry::metrics;
use crate::telemetry::metrics::grpc::Kind;
use crate::transport::caller::{Caller, REBUILD_PATH};
use crate::transport::net::receive::ReceivedBody;

const API_VERSION: &str = "client-api-version";

/// The methods that a learner serves. `kv/` further restricts Range to serializable reads.
const LEARNER_METHODS: [&str; 3] = [
    "/etcdserverpb.KV/Range",
    "/etcdserverpb.Maintenance/Status",
    "/etcdserverpb.Maintenance/Snapshot",
];

/// The services that a member still has when its data is wrong: those that an administrator needs
/// to see that, to save the data and to replace the member.
const SERVICES_WITHOUT_KEYS: [&str; 4] = [
    "/etcdserverpb.Maintenance/",
    "/etcdserverpb.Cluster/",
    "/etcdserverpb.Auth/",
    "/grpc.reflection.",
];

/// What a store that has lost writes serves besides. It takes reports and a person's acceptance,
/// the archiver must record that acceptance, and a corrupt member can still be rebuilt.
const SERVED_AFTER_LOSS: [&str; 2] = ["/ballast.v1.Archive/", REBUILD_PATH];

/// A request body, straight from the connection or recoded from gzip or JSON.
pub(crate) type RequestBody = http_body_util::Either<ReceivedBody, Body>;

/// All gRPC services for clients.
#[derive(Debug)]
pub(crate) struct Mux {
    kv: KvService,
    watch: WatchService,
    lease: LeaseService,
    lock: LockServer<LockService>,
    election: ElectionServer<ElectionService>,
    cluster: ClusterServer<ClusterService>,
    maintenance: MaintenanceServer<MaintenanceService>,
    auth: AuthServer<AuthService>,
    health: HealthServer<tonic_health::server::HealthService>,
    insight: InsightServer<InsightService>,
    archive: ArchiveServer<ArchiveService>,
    leadership: watch::Receiver<RaftStatus>,
    context: Arc<Context>,
    message_bytes_max: usize,
    slow_after: Duration,
}

impl Mux {
    pub(crate) fn new(context: &Arc<Context>) -> Self {
        let share = || Arc::clone(context);
        let any = usize::MAX;
        Self {
            kv: KvService { context: share() },
            watch: WatchService::new(context),
            lease: LeaseService { context: share() },
            lock: LockServer::new(LockService { context: share() }).max_decoding_message_size(any),
            election: ElectionServer::new(ElectionService { context: share() })
                .max_decoding_message_size(any),
            cluster: ClusterServer::new(ClusterService { context: share() })
                .max_decoding_message_size(any),
            maintenance: MaintenanceServer::new(MaintenanceService { context: share() })
                .max_decoding_message_size(any),
            auth: AuthServer::new(AuthService { context: share() }).max_decoding_message_size(any),
            health: HealthServer::new(tonic_health::server::HealthService::from_health_reporter(
                tonic_health::server::HealthReporter::new(),
            )),
            insight: InsightServer::new(InsightService { context: share() }),
            archive: ArchiveServer::new(ArchiveService { context: share() }),
            leadership: context.raft.changes(),
            context: share(),
            message_bytes_max: context.limits.request_bytes_max + GRPC_OVERHEAD_BYTES,
            slow_after: context.limits.slow_request,
        }
    }

    pub(crate) fn message_bytes_max(&self) -> usize {
        self.message_bytes_max
    }

    /// Refuses a method or an HTTP path that is outside the scope of the caller's certificate.
    pub(crate) fn deny(&self, caller: &Caller, method: &str) -> Status {
        let refusal = Error::PermissionDenied.into();
        self.context.deny(caller, method, refusal, String::new)
    }

    pub(crate) fn answer(
        self: &Arc<Self>,
        mut request: Request<RequestBody>,
        caller: &Caller,
    ) -> Handling {
        match gzip::take_encoding(request.headers_mut()) {
            Ok(false) => self.answer_plain(request, caller),
            Ok(true) => {
                let limit = self.message_bytes_max;
                let request =
                    request.map(|body| RequestBody::Right(gzip::inflate(Body::new(body), limit)));
                let account = caller.account.clone();
                let handler = self
                    .answer_plain(request, caller)
                    .map_ok(|response| gzip::compress(response, account));
                Handling::new(Box::pin(handler), None)
            }
            Err(status) => Handling::new(refuse(request, status), None),
        }
    }

    fn answer_plain(
        self: &Arc<Self>,
        mut request: Request<RequestBody>,
        caller: &Caller,
    ) -> Handling {
        test_seams::print_authority(request.uri());
        let path = request.uri().path();
        let Some((service, method)) = path.strip_prefix('/').and_then(|path| path.split_once('/'))
        else {
            let status = Status::unimplemented(format!("malformed method name: {path:?}"));
            return Handling::new(refuse(request, status), None);
        };
        let method = metrics::grpc::method(service, method);
        metrics::count_client(request.headers(), method);
        let call = method
            .map(|method| Call::begin(method, request.headers(), caller.address, self.slow_after));
        let name = method.map(|method| method.name);
        if !caller.scope.allows_grpc(path) {
            let status = self.deny(caller, name.unwrap_or(path));
            return Handling::new(refuse(request, status), call);
        }
        let gate = &self.context.auth_settings.gate;
        if let Some(status) = gate.refusal(&self.context.auth, caller) {
            return Handling::new(refuse(request, status), call);
        }
        let caller = caller.for_call(name.unwrap_or_default(), request.headers());
        if matches!(request.body(), RequestBody::Right(_)) {
            request.extensions_mut().insert(Recoded);
        }
        let limit = self.message_bytes_max;
        let request = request.map(|body| LimitedBody::new(body, limit, method));
        let timeout = request
            .headers()
            .get(&deadline::TIMEOUT)
            .and_then(deadline::parse);
        let kind = method.map(|method| method.kind);
        let mut handler = self.serve_if_right(request, caller, kind);
        if let Some(timeout) = timeout {
            let streams = kind.is_some_and(|kind| kind != Kind::Unary);
            handler = deadline::limit(handler, timeout, streams);
        }
        Handling::new(handler, call)
    }

    /// Serves a call, unless it concerns keys and this member's data is wrong or lacks writes. A
    /// call that lasts also ends when that is found.
    fn serve_if_right(
        self: &Arc<Self>,
        request: Request<LimitedBody<RequestBody>>,
        caller: Caller,
        kind: Option<Kind>,
    ) -> ResponseFuture {
        let path = request.uri().path();
        let is_brief = path.starts_with("/etcdserverpb.KV/");
        if !is_brief
            && SERVICES_WITHOUT_KEYS
                .iter()
                .any(|name| path.starts_with(name))
        {
            return self.serve(request, caller);
        }
        if let Some(status) = self.context.mismatch_refusal() {
            let refusal = send_elsewhere(path, status);
            return refuse_with(request, refusal);
        }
        let heeds_losses = is_brief || !SERVED_AFTER_LOSS.iter().any(|name| path.starts_with(name));
        let losses = heeds_losses.then_some(&self.context.losses);
        if let Some(refusal) = losses.and_then(KnownLosses::refusal) {
            return refuse(request, refusal);
        }

        let handler = self.serve(request, caller);
        if is_brief {
            return handler;
        }
        let (mismatch, loss) = (
            self.context.next_mismatch_refusal(),
            losses.map(KnownLosses::next_refusal),
        );
        let end = async move {
            tokio::select! {
                biased;
                refusal = mismatch => refusal,
                Some(refusal) = OptionFuture::from(loss) => refusal,
            }
        };
        deadline::end_with(handler, end, kind != Some(Kind::Unary))
    }

    fn serve(
        self: &Arc<Self>,
        request: Request<LimitedBody<RequestBody>>,
        caller: Caller,
    ) -> ResponseFuture {
        if !LEARNER_METHODS.contains(&request.uri().path()) && self.context.cluster.is_learner() {
            return refuse(request, Error::NotSupportedForLearner.into());
        }
        let version = request.headers().get(API_VERSION);
        if version.is_some_and(|version| str::from_utf8(version.as_bytes()).is_err()) {
            return refuse(request, Error::InvalidClientAPIVersion.into());
        }
        let requires_leader = require_leader::is_requested(request.headers());
        if !requires_leader || self.leadership.borrow().leader.is_some() {
            return self.route(request, caller);
        }

        let mux = Arc::clone(self);
        Box::pin(async move {
            let handler = match require_leader::admit(&mux.context).await {
                Ok(()) => mux.route(request, caller),
                Err(error) => refuse(request, error.into()),
            };
            handler.await
        })
    }

    fn route(
        &self,
        mut request: Request<LimitedBody<RequestBody>>,
        caller: Caller,
    ) -> ResponseFuture {
        if request.uri().path().starts_with("/etcdserverpb.KV/") {
            return self.kv.clone().serve(request, caller);
        }
        if request.uri().path().starts_with("/etcdserverpb.Lease/") {
            return self.lease.clone().serve(request, caller);
        }
        if request.uri().path().starts_with("/etcdserverpb.Watch/") {
            return self.watch.serve(request, caller);
        }
        request.extensions_mut().insert(caller);
        let service = request.uri().path().split('/').nth(1).unwrap_or_default();
        match service {
            "v3lockpb.Lock" => self.lock.clone().call(request),
            "v3electionpb.Election" => self.election.clone().call(request),
            "etcdserverpb.Maintenance" => self.maintenance.clone().call(request),
            "etcdserverpb.Cluster" => self.cluster.clone().call(request),
            "etcdserverpb.Auth" => self.auth.clone().call(request),
            "grpc.health.v1.Health" if request.uri().path().ends_with("/Watch") => {
                // This stream never ends by itself, and would hold up the member's stop.
                let stopping = self.context.insight.stopping.clone().cancelled_owned();
                let stopped = stopping.map(|()| Status::from(Error::Stopped));
                deadline::end_with(self.health.clone().call(request), stopped, true)
            }
            "grpc.health.v1.Health" => self.health.clone().call(request),
            "ballast.v1.Insight" => self.insight.clone().call(request),
            "ballast.v1.Archive" => self.archive.clone().call(request),
            "ballastpeerpb.Peer" if request.uri().path() == REBUILD_PATH => {
                peer::serve_rebuild(&self.context, request.map(Body::new))
            }
            "grpc.reflection.v1.ServerReflection" => reflection::V1(request.map(Body::new)),
            "grpc.reflection.v1alpha.ServerReflection" => {
                reflection::V1_ALPHA(request.map(Body::new))
            }
            _ => {
                let status = Status::unimplemented(format!("unknown service {service}"));
                refuse(request, status)
            }
        }
    }
}
