//! A small S3 service on loopback that records its requests, and fails on demand as S3 does.
//!
//! It also answers requests for other hosts, so it can stand for a proxy. The XML API of Google
//! Cloud Storage has the same requests, with other credentials and headers.

use std::collections::{BTreeMap, VecDeque};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use axum::Router;
use axum::body::{Body, Bytes};
use axum::extract::{DefaultBodyLimit, Query};
use axum::response::{IntoResponse, Response};
use ballast_operator::clock;
use futures::{StreamExt, stream};
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::time::Instant;

use super::hash;

pub(super) const ENCRYPTION: &str = "x-amz-server-side-encryption";
/// The least size of each part but the last.
const PART_BYTES_MIN: usize = 5 << 20;

/// What happens to one request.
#[derive(Clone, Copy)]
pub(super) enum Fault {
    /// It is refused with this status and code.
    Error(u16, &'static str),
    /// It is carried out, and the connection breaks after this much of the response's body.
    Break(usize),
    /// The object is overwritten first.
    Replace,
}

#[derive(Default)]
pub(super) struct State {
    pub objects: BTreeMap<String, Vec<u8>>,
    pub parts: BTreeMap<u32, Bytes>,
    /// The operation, the headers and the body's length.
    pub requests: Vec<(&'static str, HeaderMap, usize)>,
    pub denied: &'static str,
    /// Each is used up, in order, by the next request for its operation.
    pub faults: VecDeque<(&'static str, Fault)>,
    /// From its first request, the service answers SlowDown for this long.
    pub overloaded: Duration,
    pub versioned: bool,
    pub accepts_unsigned: bool,
    /// A bucket policy refuses uploads without this value in the header `ENCRYPTION`.
    pub encryption: Option<&'static str>,
    first_request: Option<Instant>,
    uploading: bool,
}

pub(super) struct FakeS3 {
    pub endpoint: String,
    state: Arc<Mutex<State>>,
    _runtime: Runtime,
}

impl FakeS3 {
    pub(super) fn start() -> Self {
        let runtime = Runtime::new().unwrap();
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0")).unwrap();
        let endpoint = format!("http://{}", listener.local_addr().unwrap());
        let state = Arc::<Mutex<State>>::default();
        let shared = state.clone();
        let answer = move |head: Parts, body: Bytes| {
            let answer = shared.lock().unwrap().answer(&head, body);
            std::future::ready(answer.unwrap_or_else(error))
        };
        let router = Router::new()
            .fallback(answer)
            .layer(DefaultBodyLimit::disable());
        runtime.spawn(async { axum::serve(listener, router).await });
        Self {
            endpoint,
            state,
            _runtime: runtime,
        }
    }

    pub(super) fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap()
    }
}

/// A status and a code.
type Refusal = (u16, &'static str);

impl State {
    fn answer(&mut self, head: &Parts, body: Bytes) -> Result<Response, Refusal> {
        let Query(query) = Query::<BTreeMap<String, String>>::try_from_uri(&head.uri).unwrap();
        // The client of Google Cloud Storage escapes these.
        let path = head.uri.path()[1..].replace("%2F", "/").replace("%2E", ".");
        let (bucket, key) = path.split_once('/').unwrap_or((&path, ""));
        let operation = match (head.method.as_str(), query.contains_key("uploadId")) {
            ("POST", false) => "begin",
            ("PUT", true) => "part",
            ("POST", true) => "complete",
            ("DELETE", true) => "abort",
            ("PUT", false) => "write",
            ("DELETE", false) => "delete",
            _ if key.is_empty() => "list",
            _ => "read",
        };
        self.requests
            .push((operation, head.headers.clone(), body.len()));
        self.admit(operation, bucket, &head.headers)?;
        let fault = self.faults.pop_front_if(|(next, _)| *next == operation);
        let (key, mut cut) = (key.to_owned(), None);
        match fault.map(|(_, fault)| fault) {
            Some(Fault::Error(status, code)) => return Err((status, code)),
            Some(Fault::Break(after)) => cut = Some(after),
            Some(Fault::Replace) => self.objects.get_mut(&key).unwrap()[0] ^= 1,
            None => {}
        }
        let mut response = Response::builder().header("etag", "\"1\"");
        if self.versioned {
            response = response.header("x-amz-version-id", "3HL4kqtJlcpXroDTDmJ");
        }
        let mut content = b"<Result><UploadId>1</UploadId><ETag>1</ETag></Result>".to_vec();
        match operation {
            "part" | "complete" | "abort" if !self.uploading => return Err((404, "NoSuchUpload")),
            "begin" | "abort" => (self.uploading, self.parts) = (operation == "begin", [].into()),
            "part" => drop(
                self.parts
                    .insert(query["partNumber"].parse().unwrap(), body),
            ),
            "complete" => self.complete(key, &body)?,
            "write" => drop(self.objects.insert(key, body.into())),
            "delete" => drop(self.objects.remove(&key)),
            "list" => content = self.list(&query["prefix"]).into_bytes(),
            _ => (response, content) = self.read(&key, &head.headers)?,
        }
        Ok(respond(response, content, cut))
    }

    fn admit(&mut self, operation: &str, bucket: &str, headers: &HeaderMap) -> Result<(), Refusal> {
        let text = |name| headers.get(name).map(|value| value.to_str().unwrap());
        let signed = text("authorization").is_some_and(|a| a.contains("Credential=test-id/"));
        let creates = matches!(operation, "begin" | "write");
        let unencrypted = creates && self.encryption.is_some_and(|e| text(ENCRYPTION) != Some(e));
        let age = self
            .first_request
            .get_or_insert_with(clock::monotonic)
            .elapsed();
        let rules = [
            (age < self.overloaded, (503, "SlowDown")),
            (
                !signed && !self.accepts_unsigned,
                (403, "InvalidAccessKeyId"),
            ),
            (bucket != "backups", (404, "NoSuchBucket")),
            (
                operation == self.denied || unencrypted,
                (403, "AccessDenied"),
            ),
            (
                !creates && text(ENCRYPTION).is_some(),
                (400, "InvalidArgument"),
            ),
        ];
        let broken = rules.into_iter().find(|(broken, _)| *broken);
        broken.map_or(Ok(()), |(_, refusal)| Err(refusal))
    }

    fn complete(&mut self, key: String, listed: &[u8]) -> Result<(), Refusal> {
        let listed = String::from_utf8_lossy(listed).matches("<Part>").count();
        if !self.parts.keys().copied().eq(1..=listed as u32) {
            return Err((400, "InvalidPart"));
        }
        let mut but_last = self.parts.values().rev().skip(1);
        if but_last.any(|part| part.len() < PART_BYTES_MIN) {
            return Err((400, "EntityTooSmall"));
        }
        let parts: Vec<_> = std::mem::take(&mut self.parts).into_values().collect();
        self.objects.insert(key, parts.concat());
        self.uploading = false;
        Ok(())
    }

    fn read(
        &self,
        key: &str,
        headers: &HeaderMap,
    ) -> Result<(http::response::Builder, Vec<u8>), Refusal> {
        let object = self.objects.get(key).ok_or((404, "NoSuchKey"))?;
        let etag = format!("\"{}\"", hash(object));
        if headers.get("if-match").is_some_and(|tag| *tag != etag) {
            return Err((412, "PreconditionFailed"));
        }
        let response = Response::builder()
            .header("etag", etag)
            .header("last-modified", "Sun, 01 Mar 2026 00:00:00 GMT");
        let Some(range) = headers.get("range") else {
            return Ok((response, object.clone()));
        };
        let (from, to) = range.to_str().unwrap()["bytes=".len()..]
            .split_once('-')
            .unwrap();
        let (from, length): (usize, _) = (from.parse().unwrap(), object.len());
        if from >= length {
            return Err((416, "InvalidRange"));
        }
        let to = to.parse().unwrap_or(length).min(length - 1);
        let response = response
            .status(StatusCode::PARTIAL_CONTENT)
            .header("content-range", format!("bytes {from}-{to}/{length}"));
        Ok((response, object[from..=to].to_vec()))
    }

    fn list(&self, prefix: &str) -> String {
        let rest = "<Size>1</Size><LastModified>2026-03-01T00:00:00Z</LastModified>";
        let keys = self.objects.keys().filter(|key| key.starts_with(prefix));
        let entries: Vec<_> = keys
            .map(|key| format!("<Contents><Key>{key}</Key>{rest}</Contents>"))
            .collect();
        format!("<Result>{}</Result>", entries.concat())
    }
}

fn respond(
    response: http::response::Builder,
    mut content: Vec<u8>,
    cut: Option<usize>,
) -> Response {
    let response = response.header("content-length", content.len());
    let Some(cut) = cut else {
        return response.body(content.into()).unwrap();
    };
    content.truncate(cut);
    // The server sends what it has while the body is pending.
    let end = stream::once(async {
        tokio::task::yield_now().await;
        Err(io::Error::from(io::ErrorKind::ConnectionReset))
    });
    let body = Body::from_stream(stream::iter([Ok(content)]).chain(end));
    response.body(body).unwrap()
}

fn error((status, code): Refusal) -> Response {
    let body = format!(
        "<Error><Code>{code}</Code><Message>Refused.</Message>\
         <AWSAccessKeyId>test-id</AWSAccessKeyId></Error>"
    );
    (StatusCode::from_u16(status).unwrap(), body).into_response()
}
