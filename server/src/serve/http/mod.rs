//! Routes plain HTTP requests: health checks, metrics, version, members and the log level.
//!
//! etcd: server/etcdserver/api/etcdhttp.

mod access;
mod health;
mod metrics;
pub(crate) mod pprof;

use std::sync::Arc;
use std::time::Duration;

use ballast_api::{API_VERSION, etcdserverpb as pb};
use ballast_text::escape_controls;
use bytes::Bytes;
use http::{Method, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use tonic::Status;
use tonic::body::Body;
use tracing_subscriber::filter::LevelFilter;

use crate::config::options::HttpAccess;
use crate::request::Context;
use crate::request::startup::Startup;
use crate::runtime::logging;
use crate::state::auth::Need;
use crate::telemetry::audit::{Action, Event};
use crate::telemetry::metrics::grpc;
use crate::transport::caller::Caller;
pub(crate) use access::admit_origin;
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

const LOG_LEVEL: &str = "/debug/log-level";
/// The largest body of a request that sets the log level.
const LEVEL_BYTES_MAX: usize = 1024;

/// The HTTP endpoints.
#[derive(Debug)]
pub struct Http {
    context: Arc<Context>,
    startup: Arc<Startup>,
    /// How long a health check waits for its read: the normal request timeout.
    request_timeout: Duration,
    pub(crate) access: HttpAccess,
}

type Reply = Response<Body>;

impl Http {
    pub fn new(
        context: Arc<Context>,
        startup: Arc<Startup>,
        request_timeout: Duration,
        access: HttpAccess,
    ) -> Self {
        Self {
            context,
            startup,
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
                let render = || metrics::render(&self.context, &self.startup);
                let metrics = self.context.reports.run(render).await;
                reply(StatusCode::OK, "text/plain; charset=utf-8", metrics)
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
        let body = escape_controls(body) + "\n";
        let mut reply = json(StatusCode::OK, body);
        let id = cluster.cluster_id.to_string();
        if let Ok(id) = header::HeaderValue::from_str(&id) {
            reply.headers_mut().insert("x-etcd-cluster-id", id);
        }
        reply
    }

    /// Answers on a metrics URL, the only place that has `/debug/log-level`. GET reads the level
    /// and PUT sets it, in zap's form: `{"level":"debug"}`.
    pub async fn answer_operator<B>(&self, request: Request<B>, caller: &Caller) -> Reply
    where
        B: http_body::Body<Data = Bytes> + Send,
        B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
    {
        if request.uri().path() != LOG_LEVEL {
            return self.serve(request, Endpoints::Metrics).await;
        }
        if request.method() == Method::PUT {
            let caller = caller.for_call(LOG_LEVEL, request.headers());
            let user = match self.admit_level_change(&caller).await {
                Ok(user) => user,
                Err(refusal) => {
                    let why = serde_json::json!({"error": refusal.message()});
                    return json(StatusCode::FORBIDDEN, format!("{why}\n"));
                }
            };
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
            self.change_level(&caller, &user, level);
        } else if request.method() != Method::GET {
            return text(
                StatusCode::METHOD_NOT_ALLOWED,
                "Method Not Allowed\n".to_owned(),
            );
        }
        let level = logging::level_name(logging::level());
        json(StatusCode::OK, format!("{{\"level\":\"{level}\"}}\n"))
    }

    /// Returns the user. A metrics port is often open to a whole network, so without users the
    /// caller must be on this machine or have a certificate.
    async fn admit_level_change(&self, caller: &Caller) -> Result<String, Status> {
        let user = self.context.authorize(caller, Need::Admin).await;
        let user = user.map_err(|status| {
            let why = status.message();
            Status::permission_denied(format!(
                "{why}; send the token of a user with the root role in the Authorization header"
            ))
        })?;
        if !user.name().is_empty() || is_local_or_certified(caller) {
            return Ok(user.name().to_owned());
        }
        let refusal = Status::permission_denied(
            "ballast: set the log level from a loopback address, or with a client certificate",
        );
        Err(self.context.deny(caller, LOG_LEVEL, refusal, String::new))
    }

    fn change_level(&self, caller: &Caller, user: &str, level: LevelFilter) {
        let (before, to) = (logging::level(), logging::level_name(level));
        // The line is written at the more verbose of the two levels, so that neither hides it.
        logging::set_level(level.max(before));
        tracing::warn!(
            from = logging::level_name(before),
            to,
            user,
            remote_addr = caller.address.map(tracing::field::display),
            "log level changed"
        );
        logging::set_level(level);
        if let Some(log) = self.context.auth_settings.audit.clone() {
            let event = Event::new(caller, user, LOG_LEVEL, &format!("level:{to}"));
            Action { log, event }.finish(&Status::ok(""), Duration::ZERO);
        }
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

/// Answers on a metrics URL while the member has yet to open its data and start Raft.
pub(crate) fn answer_while_starting(startup: &Startup, uri: &Uri, caller: &Caller) -> Reply {
    let path = uri.path();
    if !caller.scope.allows_http(path) {
        return text(StatusCode::FORBIDDEN, "Forbidden\n".to_owned());
    }
    if path == "/metrics" {
        let body = metrics::render_while_starting(startup);
        return reply(StatusCode::OK, "text/plain; charset=utf-8", body);
    }
    health::while_starting(startup, path, &Query::of(uri.query().unwrap_or_default()))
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

fn is_local_or_certified(caller: &Caller) -> bool {
    caller.common_name.is_some() || caller.host().is_none_or(|host| host.is_loopback())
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::caller::LimitedNames;

    #[test]
    fn without_users_a_remote_caller_needs_a_certificate_to_set_the_log_level() {
        for (address, common_name, allowed) in [
            ("192.0.2.1:1", None, false),
            ("[::ffff:192.0.2.1]:1", None, false),
            ("192.0.2.1:1", Some("admin"), true),
            ("[::ffff:127.0.0.1]:1", None, true),
            ("[::1]:1", None, true),
            ("a Unix socket", None, true),
        ] {
            let common_name = common_name.map(str::to_owned);
            let caller = LimitedNames::default().caller(address.parse().ok(), common_name);
            assert_eq!(is_local_or_certified(&caller), allowed, "{address}");
        }
    }
}
