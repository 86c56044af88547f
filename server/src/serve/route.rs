//! Decides what answers a request: gRPC or an HTTP endpoint, by the kind of listener and the request.
//!
//! etcd: grpcHandlerFunc and createMux in server/embed/serve.go.

use std::convert::Infallible;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Either};
use http::header::CONTENT_TYPE;
use http::{Request, Response, StatusCode};
use hyper::body::Incoming;
use tonic::body::Body;
use tower::Service;

use crate::config::Config;
use crate::health::{Endpoints, Http};
use crate::rpc::Context;
use crate::rpc::call::Handling;
use crate::rpc::mux::{Mux, Remote, RequestBody};
use crate::rpc::peer::PeerMux;

type Answering = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// What is served on a listener.
#[derive(Clone, Debug)]
pub enum Served {
    /// gRPC, and HTTP unless it has listeners of its own.
    Grpc(Arc<Routes>),
    HttpOnly(Arc<Routes>, Endpoints),
    /// What members ask each other.
    Peer(Box<PeerMux>),
}

/// Everything that clients can ask.
#[derive(Debug)]
pub struct Routes {
    grpc: Arc<Mux>,
    http: Arc<Http>,
    /// HTTP has listeners of its own.
    split: bool,
}

/// The other end of one connection.
#[derive(Clone)]
pub(super) struct Client {
    pub(super) remote: Remote,
    pub(super) secure: bool,
}

impl Routes {
    pub fn new(context: &Arc<Context>, http: &Arc<Http>, config: &Config) -> Arc<Self> {
        Arc::new(Self {
            grpc: Arc::new(Mux::new(context)),
            http: Arc::clone(http),
            split: !config.listen_client_http_urls.is_empty(),
        })
    }

    fn http(
        self: &Arc<Self>,
        request: Request<Incoming>,
        endpoints: Endpoints,
        client: &Client,
    ) -> Answering {
        let (routes, client) = (Arc::clone(self), client.clone());
        Box::pin(async move {
            Ok(match endpoints {
                Endpoints::Client => {
                    let answer = |request| routes.http.serve(request, endpoints);
                    routes.http.guard(request, client.secure, answer).await
                }
                Endpoints::Metrics => routes.http.answer_operator(request).await,
                Endpoints::Peer => routes.http.serve(request, endpoints).await,
            })
        })
    }
}

impl Served {
    pub(super) fn answer(
        &self,
        request: Request<Incoming>,
        client: &Client,
    ) -> Either<Handling, Answering> {
        Either::Right(match self {
            Served::Grpc(routes) if is_grpc(&request) => {
                let request = request.map(RequestBody::Left);
                return Either::Left(routes.grpc.answer(request, client.remote));
            }
            Served::Grpc(routes) if routes.split => {
                let mut refusal = Response::new(Body::default());
                *refusal.status_mut() = StatusCode::UNSUPPORTED_MEDIA_TYPE;
                std::future::ready(Ok(refusal)).boxed()
            }
            Served::Grpc(routes) => routes.http(request, Endpoints::Client, client),
            Served::HttpOnly(routes, endpoints) => routes.http(request, *endpoints, client),
            Served::Peer(mux) => mux.clone().call(request),
        })
    }

    /// Whether `--grpc-keepalive-min-time` applies. In etcd only grpc-go's own transport limits pings; a TLS port that is shared with
    /// HTTP belongs to Go's HTTP server, and clients rely on pinging freely there.
    pub(super) fn limits_pings(&self, client: &Client) -> bool {
        matches!(self, Served::Grpc(routes) if routes.split || !client.secure)
    }
}

fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(CONTENT_TYPE);
    content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}
