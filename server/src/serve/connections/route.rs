//! Routes each request to gRPC, the JSON gateway or an HTTP endpoint.
//!
//! etcd: grpcHandlerFunc and createMux in server/embed/serve.go.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use parking_lot::Mutex;
use tonic::Status;
use tonic::body::Body;

use crate::config::Config;
use crate::config::options::HttpAccess;
use crate::request::Context;
use crate::request::call::Handling;
use crate::request::startup::Startup;
use crate::serve::gateway::{self, Gateway, websocket};
use crate::serve::http::{Endpoints, Http, admit_origin, answer_while_starting, pprof};
use crate::serve::rpc::mux::{Mux, RequestBody};
use crate::serve::rpc::peer::PeerMux;
use crate::serve::rpc::wire::send_elsewhere;
use crate::telemetry::metrics::grpc::{self, Kind};
use crate::transport::caller::{Caller, LimitedNames};
use crate::transport::net::account::MemoryAccounts;
use crate::transport::net::grpc_frames::is_grpc;
use crate::transport::net::receive::{Framing, ReceivedBody};
use crate::transport::tls::names::Names;

type ResponseFuture = BoxFuture<'static, Result<Response<Body>, !>>;

/// The services of a listener.
#[derive(Clone, Debug)]
pub(crate) enum Served {
    /// gRPC, and HTTP unless it has listeners of its own.
    Grpc(Arc<Routes>),
    HttpOnly(Arc<Routes>, Endpoints),
    /// The peer API.
    Peer(Box<PeerMux>),
    /// A metrics URL, until the member has started Raft.
    Starting {
        startup: Arc<Startup>,
        limited: LimitedNames,
        access: HttpAccess,
    },
}

/// The handlers for client requests.
#[derive(Debug)]
pub(crate) struct Routes {
    grpc: Arc<Mux>,
    http: Arc<Http>,
    accounts: Arc<MemoryAccounts>,
    pprof: bool,
    /// HTTP has listeners of its own.
    split: bool,
    /// None with `--enable-grpc-gateway=false`.
    gateway: Option<Gateway>,
    /// gRPC requires client certificates, so the gateway on a plaintext HTTP URL must not bypass
    /// them. (In etcd it does.)
    gateway_needs_tls: bool,
    limited: LimitedNames,
}

/// The other end of one connection.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) caller: Caller,
    pub(super) secure: bool,
    /// The connection exceeds the limit on connections.
    pub(super) over_limit: bool,
    /// Set when the connection is upgraded to a WebSocket.
    pub(super) upgrade: Arc<Mutex<Option<websocket::Session>>>,
}

impl Routes {
    pub(crate) fn new(context: &Arc<Context>, http: &Arc<Http>, config: &Config) -> Arc<Self> {
        let grpc = Arc::new(Mux::new(context));
        let split = !config.listen_client_http_urls.is_empty();
        Arc::new(Self {
            gateway: config.grpc_gateway.then(|| Gateway::new(Arc::clone(&grpc))),
            gateway_needs_tls: split && config.clients_need_certificates(),
            limited: config.limited_names.clone(),
            grpc,
            http: Arc::clone(http),
            accounts: Arc::clone(&context.accounts),
            pprof: config.pprof,
            split,
        })
    }

    fn http(
        self: &Arc<Self>,
        request: Request<Incoming>,
        endpoints: Endpoints,
        client: &Client,
    ) -> ResponseFuture {
        let path = request.uri().path();
        if !client.caller.scope.allows_http(path) && !gateway::covers(path) {
            let refusal = gateway::refusal(&self.grpc.deny(&client.caller, path));
            return std::future::ready(Ok(refusal)).boxed();
        }
        let (routes, client) = (Arc::clone(self), client.clone());
        Box::pin(async move {
            Ok(match endpoints {
                Endpoints::Client => {
                    let answer = |request| routes.client_http(request, &client);
                    routes.http.guard(request, client.secure, answer).await
                }
                Endpoints::Metrics => {
                    let account = &client.caller.account;
                    let request =
                        request.map(|body| ReceivedBody::new(body, account, Framing::Plain));
                    routes.http.answer_operator(request, &client.caller).await
                }
                Endpoints::Peer => routes.http.serve(request, endpoints).await,
            })
        })
    }

    async fn client_http(&self, request: Request<Incoming>, client: &Client) -> Response<Body> {
        if self.pprof && request.uri().path().starts_with(pprof::PATH) {
            return self
                .http
                .pprof(request.uri(), self.accounts.bytes() as u64)
                .await;
        }
        let gateway = match &self.gateway {
            Some(gateway) if gateway::covers(request.uri().path()) => gateway,
            _ => return self.http.serve(request, Endpoints::Client).await,
        };
        if self.gateway_needs_tls && !client.secure {
            let why = "ballast: clients need a certificate here; use the gateway on an https URL";
            return gateway::refusal(&Status::permission_denied(why));
        }
        if !websocket::is_requested(&request) {
            return gateway.answer(request.map(Body::new), &client.caller).await;
        }
        match websocket::accept(gateway.clone(), request.map(drop), client.caller.clone()) {
            Ok((response, session)) => {
                *client.upgrade.lock() = Some(session);
                response
            }
            Err(status) => gateway::refusal(&status),
        }
    }
}

impl Served {
    /// `certified` is from the verified certificate of the connection, if it has one.
    pub(super) fn caller(&self, address: Option<SocketAddr>, certified: Option<Names>) -> Caller {
        let has_certificate = certified.is_some();
        let common_name = certified.and_then(|names| names.common_name);

        let mut caller = match self {
            Served::Grpc(routes) | Served::HttpOnly(routes, _) => {
                let mut caller = routes.limited.caller(address, common_name);
                caller.account = routes.accounts.open();
                caller
            }
            Served::Starting { limited, .. } => limited.caller(address, common_name),
            Served::Peer(_) => LimitedNames::default().caller(address, common_name),
        };
        caller.has_certificate = has_certificate;
        caller
    }

    pub(super) fn answer(
        &self,
        request: Request<Incoming>,
        framing: Framing,
        client: &Client,
    ) -> Either<Handling, ResponseFuture> {
        if let Err(status) = self.admit(&request, client) {
            let refusal = if is_grpc(&request) {
                send_elsewhere(request.uri().path(), status)
            } else {
                gateway::refusal(&status)
            };
            return Either::Right(std::future::ready(Ok(refusal)).boxed());
        }
        Either::Right(match self {
            Served::Grpc(routes) if is_grpc(&request) => {
                let account = &client.caller.account;
                let request = request
                    .map(|body| RequestBody::Left(ReceivedBody::new(body, account, framing)));
                return Either::Left(routes.grpc.answer(request, &client.caller));
            }
            Served::Grpc(routes) if routes.split => {
                let mut refusal = Response::new(Body::default());
                *refusal.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
                std::future::ready(Ok(refusal)).boxed()
            }
            Served::Grpc(routes) => routes.http(request, Endpoints::Client, client),
            Served::HttpOnly(routes, endpoints) => routes.http(request, *endpoints, client),
            Served::Peer(mux) => mux.answer(request, &client.caller),
            Served::Starting { startup, .. } => {
                let reply = answer_while_starting(startup, request.uri(), &client.caller);
                std::future::ready(Ok(reply)).boxed()
            }
        })
    }

    fn admit(&self, request: &Request<Incoming>, client: &Client) -> Result<(), Status> {
        // A flood of clients must not fail the member's health probes.
        if client.over_limit && !matches!(self, Served::HttpOnly(_, Endpoints::Metrics)) {
            return Err(Status::unavailable(
                "ballast: too many client connections (--max-client-connections, ulimit -n, memory)",
            ));
        }

        let access = match self {
            Served::Grpc(routes) | Served::HttpOnly(routes, _) => &routes.http.access,
            Served::Peer(mux) => &mux.http.access,
            Served::Starting { access, .. } => access,
        };
        admit_origin(access, request, client.secure)?;
        client.caller.account.admit()
    }

    /// Whether `--grpc-keepalive-min-time` applies. In etcd only grpc-go's own transport limits
    /// pings; a TLS port that is shared with HTTP belongs to Go's HTTP server, and clients rely on
    /// pinging freely there.
    pub(super) fn limits_pings(&self, client: &Client) -> bool {
        matches!(self, Served::Grpc(routes) if routes.split || !client.secure)
    }
}

/// Whether a gRPC method may take more than one request.
pub(super) fn framing(path: &str) -> Framing {
    let names = path.trim_start_matches('/').split_once('/');
    let method = names.and_then(|(service, name)| grpc::method(service, name));
    if method.is_none_or(|method| method.kind == Kind::BidiStream) {
        Framing::Stream
    } else {
        Framing::OneMessage
    }
}
