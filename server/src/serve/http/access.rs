//! Applies `--cors` to every request, and `--host-whitelist` to HTTP requests on client URLs.
//!
//! etcd: the access controller in server/embed/serve.go.

use std::net::IpAddr;

use http::{Method, Request, Response, StatusCode, header};
use tonic::Status;
use tonic::body::Body;

use super::{Http, Reply, text};
use crate::config::options::HttpAccess;

/// Refuses a request from a web page that `--cors` does not name. A browser sends a simple POST or
/// opens a WebSocket without asking first, so omitting the CORS headers would stop neither.
pub(crate) fn admit_origin<B>(
    access: &HttpAccess,
    request: &Request<B>,
    secure: bool,
) -> Result<(), Status> {
    let Some(origin) = request.headers().get(header::ORIGIN) else {
        return Ok(());
    };

    let origin = String::from_utf8_lossy(origin.as_bytes());
    if access.allows_origin(&origin) || is_own_origin(&origin, request, secure) {
        return Ok(());
    }
    Err(Status::permission_denied(
        "ballast: the origin of this request is not in --cors",
    ))
}

/// Whether the origin is this server itself, as some WebSocket libraries send it. They differ in
/// its scheme.
fn is_own_origin<B>(origin: &str, request: &Request<B>, secure: bool) -> bool {
    let authority = origin.split_once("://").map_or(origin, |(_, rest)| rest);
    if !authority.eq_ignore_ascii_case(host(request)) {
        return false;
    }

    // A page's owner can point its name at this server. Under TLS, the browser would notice that.
    let name = host_name(request);
    secure || name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok()
}

impl Http {
    /// Refuses a plain-text request for an unknown host; otherwise runs `answer` and adds CORS
    /// headers.
    pub async fn guard<B, F: Future<Output = Reply>>(
        &self,
        request: Request<B>,
        secure: bool,
        answer: impl FnOnce(Request<B>) -> F,
    ) -> Reply {
        let host = host_name(&request);
        if !secure && !self.access.allows_host(&host) {
            tracing::warn!(%host, "rejecting HTTP request to prevent DNS rebinding attacks");
            return text(StatusCode::MISDIRECTED_REQUEST, unknown_host(&host));
        }
        let origin = self.allowed_origin(&request);
        let mut reply = if request.method() == Method::OPTIONS {
            Response::new(Body::default())
        } else {
            answer(request).await
        };
        if let Some(origin) = origin {
            let headers = reply.headers_mut();
            for (name, value) in [
                (
                    header::ACCESS_CONTROL_ALLOW_METHODS,
                    "POST, GET, OPTIONS, PUT, DELETE",
                ),
                (
                    header::ACCESS_CONTROL_ALLOW_HEADERS,
                    "accept, content-type, authorization",
                ),
            ] {
                headers.insert(name, header::HeaderValue::from_static(value));
            }
            headers.insert(header::ACCESS_CONTROL_ALLOW_ORIGIN, origin);
        }
        reply
    }

    /// The value of Access-Control-Allow-Origin. `None` if the request's origin is not allowed.
    fn allowed_origin<B>(&self, request: &Request<B>) -> Option<header::HeaderValue> {
        if self.access.allows_origin("*") {
            return Some(header::HeaderValue::from_static("*"));
        }
        let origin = request.headers().get(header::ORIGIN)?;
        self.access
            .allows_origin(origin.to_str().ok()?)
            .then(|| origin.clone())
    }
}

/// The requested host, with any port.
fn host<B>(request: &Request<B>) -> &str {
    let header = request.headers().get(header::HOST);
    match header.and_then(|host| host.to_str().ok()) {
        Some(host) => host,
        // HTTP/2 carries the host in `:authority`.
        None => request.uri().authority().map_or("", |host| host.as_str()),
    }
}

/// The requested host name, without the port and without the brackets of an IPv6 address.
fn host_name<B>(request: &Request<B>) -> String {
    let host = host(request);
    let name = match host.rsplit_once(':') {
        Some((name, port)) if port.bytes().all(|byte| byte.is_ascii_digit()) => name,
        _ => host,
    };
    name.trim_start_matches('[')
        .trim_end_matches(']')
        .to_owned()
}

/// The response body that explains how to allow a host.
fn unknown_host(host: &str) -> String {
    format!(
        "\nThis server received your request, but the Host header was unrecognized.\n\nTo fix this, choose one of the following options:\n- Enable TLS, then any HTTPS request will be allowed.\n- Add the hostname you want to use to the whitelist in settings.\n  - e.g. --host-whitelist {host:?}\n\nThis requirement has been added to help prevent \"DNS Rebinding\" attacks (CVE-2018-5702).\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_names_without_ports() {
        for (host, expected) in [
            ("example.com:2379", "example.com"),
            ("example.com", "example.com"),
            ("127.0.0.1:80", "127.0.0.1"),
            ("[::1]:2379", "::1"),
            ("[::1]", "::1"),
        ] {
            let request = Request::get("/").header(header::HOST, host).body(());
            assert_eq!(host_name(&request.unwrap()), expected, "{host}");
        }
    }
}
