//! Routes plain HTTP requests: health checks, metrics, version, members and the log level.
//!
//! etcd: server/etcdserver/api/etcdhttp.

mod access;
mod health;
mod metrics;
pub mod pprof;

use std::sync::Arc;
use std::time::Duration;

use ballast_api::{API_VERSION, etcdserverpb as pb};
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use tonic::body::Body;
use tracing_subscriber::filter::LevelFilter;

use crate::config::options::HttpAccess;
use crate::context::Context;
use crate::logging;
use crate::metrics::grpc;
use health::{LIVEZ, Query, READYZ};

/// Which endpoints a listener has.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Endpoints {
    /// `--listen-client-urls`, `--listen-client-http-urls`.
    Client,
    /// `--listen-metrics-urls`: metrics and health.
    Metrics,
    /// `--listen-peer-urls`: the member list and the version.
    Peer,
}

/// The largest body of a request that sets the log level.
const LEVEL_BYTES_MAX: usize = 1024;

/// The HTTP endpoints.
#[derive(Debug)]
pub struct Http {
    context: Arc<Context>,
    /// How long a health check waits for its read: the normal request timeout.
    request_timeout: Duration,
    access: HttpAccess,
}

type Reply = Response<Body>;

impl Http {
    pub fn new(context: Arc<Context>, request_timeout: Duration, access: HttpAccess) -> Self {
        Self {
            context,
            request_timeout,
            access,
        }
    }

    /// Answers a request, or 404 if its path is not among `endpoints`.
    pub async fn serve<B>(&self, request: Request<B>, endpoints: Endpoints) -> Reply {
        let path = request.uri().path();
        let query = Query::of(request.uri().query().unwrap_or_default());
        let health = matches!(path, "/health" | "/metrics")
            || path.starts_with("/livez")
            || path.starts_with("/readyz");
        let known = match endpoints {
            Endpoints::Client if path == "/debug/requests" => {
                logging::level() >= LevelFilter::DEBUG
            }
            Endpoints::Client => health || matches!(path, "/version" | "/debug/vars"),
            Endpoints::Metrics => health,
            Endpoints::Peer => matches!(path, "/version" | "/members"),
        };
        if !known {
            return not_found();
        }
        let any_method = matches!(path, "/metrics" | "/debug/requests");
        if !any_method && request.method() != Method::GET {
            let mut reply = text(
                StatusCode::METHOD_NOT_ALLOWED,
                "Method Not Allowed\n".to_owned(),
            );
            reply
                .headers_mut()
                .insert(header::ALLOW, header::HeaderValue::from_static("GET"));
            return reply;
        }
        match path {
            "/health" => self.health(&query).await,
            "/version" => json(StatusCode::OK, self.version()),
            "/members" => self.members(),
            "/metrics" => {
                let mut reply = text(StatusCode::OK, String::new());
                *reply.body_mut() =
                    Body::new(Full::new(Bytes::from(metrics::render(&self.context))));
                reply
            }
            "/debug/requests" => text(StatusCode::OK, grpc::summary()),
            "/debug/vars" => json(
                StatusCode::OK,
                format!("{{\"version\": \"{API_VERSION}\"}}\n"),
            ),
            "/livez" => self.checks("livez", &LIVEZ, &query).await,
            "/readyz" => self.checks("readyz", &READYZ, &query).await,
            _ => {
                if let Some(name) = path.strip_prefix("/livez/") {
                    return self.one_check("livez", &LIVEZ, name, &query).await;
                }
                if let Some(name) = path.strip_prefix("/readyz/") {
                    return self.one_check("readyz", &READYZ, name, &query).await;
                }
                not_found()
            }
        }
    }

    /// The member list, in the JSON form that etcd's peers exchange.
    fn members(&self) -> Reply {
        let cluster = &self.context.cluster;
        let members: Vec<PeerMember> = cluster
            .members()
            .into_iter()
            .map(PeerMember::from)
            .collect();
        let body = serde_json::to_string(&members).unwrap_or_default();
        let body = logging::escape_controls(body) + "\n";
        let mut reply = json(StatusCode::OK, body);
        let id = format!("{:x}", cluster.cluster_id);
        if let Ok(id) = header::HeaderValue::from_str(&id) {
            reply.headers_mut().insert("x-etcd-cluster-id", id);
        }
        reply
    }

    /// Answers on a metrics URL, the only place that has `/debug/log-level`. GET reads the level
    /// and PUT sets it, in zap's form: `{"level":"debug"}`.
    pub async fn answer_operator<B>(&self, request: Request<B>) -> Reply
    where
        B: http_body::Body<Data = Bytes> + Send,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        if request.uri().path() != "/debug/log-level" {
            return self.serve(request, Endpoints::Metrics).await;
        }
        if request.method() == Method::PUT {
            let body = Limited::new(request.into_body(), LEVEL_BYTES_MAX);
            let asked = match body.collect().await {
                Ok(body) => parse_level(&body.to_bytes()),
                Err(_) => None,
            };
            let Some(level) = asked else {
                let why =
                    r#"{"error":"the body must be {\"level\":\"debug\"}, info, warn or error"}"#;
                return json(StatusCode::BAD_REQUEST, format!("{why}\n"));
            };
            logging::set_level(level);
            tracing::info!(level = logging::level_name(level), "log level changed");
        } else if request.method() != Method::GET {
            return text(
                StatusCode::METHOD_NOT_ALLOWED,
                "Method Not Allowed\n".to_owned(),
            );
        }
        let level = logging::level_name(logging::level());
        json(StatusCode::OK, format!("{{\"level\":\"{level}\"}}\n"))
    }

    fn version(&self) -> String {
        let cluster = self
            .context
            .cluster
            .version()
            .unwrap_or_else(|| "not_decided".to_owned());
        let own = env!("CARGO_PKG_VERSION");
        let storage = self.context.cluster.storage_version();
        let storage = if storage.is_empty() {
            "unknown"
        } else {
            &storage
        };
        format!(
            r#"{{"etcdserver":"{API_VERSION}","etcdcluster":"{cluster}","storage":"{storage}","ballast":"{own}"}}"#
        )
    }
}

/// One member in the response of `/members`.
#[derive(Debug, serde::Serialize)]
struct PeerMember {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: Vec<String>,
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
    #[serde(skip_serializing_if = "String::is_empty")]
    name: String,
    #[serde(rename = "clientURLs", skip_serializing_if = "Vec::is_empty")]
    client_urls: Vec<String>,
}

impl From<pb::Member> for PeerMember {
    fn from(member: pb::Member) -> Self {
        Self {
            id: member.id,
            peer_urls: member.peer_ur_ls,
            is_learner: member.is_learner,
            name: member.name,
            client_urls: member.client_ur_ls,
        }
    }
}

fn not_found() -> Reply {
    text(StatusCode::NOT_FOUND, "404 page not found\n".to_owned())
}

fn parse_level(body: &[u8]) -> Option<LevelFilter> {
    let asked: serde_json::Value = serde_json::from_slice(body).ok()?;
    logging::level_of(asked.get("level")?.as_str()?)
}

fn text(status: StatusCode, body: String) -> Reply {
    reply(status, "text/plain; charset=utf-8", body)
}

fn json(status: StatusCode, body: String) -> Reply {
    reply(status, "application/json", body)
}

fn reply(status: StatusCode, content_type: &'static str, body: impl Into<Bytes>) -> Reply {
    let mut reply = Response::new(Body::new(Full::new(body.into())));
    *reply.status_mut() = status;
    let headers = reply.headers_mut();
    headers.insert(
        header::CONTENT_TYPE,
        header::HeaderValue::from_static(content_type),
    );
    headers.insert(
        header::X_CONTENT_TYPE_OPTIONS,
        header::HeaderValue::from_static("nosniff"),
    );
    reply
}
