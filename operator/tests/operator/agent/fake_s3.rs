//! A small S3 service on loopback that records its requests and refuses some on demand.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard};

use axum::Router;
use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Query};
use axum::response::{IntoResponse, Response};
use http::request::Parts;
use http::{HeaderMap, StatusCode};
use tokio::net::TcpListener;
use tokio::runtime::Runtime;

const DENIED: &str = "<Error><Code>AccessDenied</Code><Message>Access Denied.</Message>\
                      <AWSAccessKeyId>test-id</AWSAccessKeyId></Error>";

#[derive(Default)]
pub(super) struct State {
    pub objects: BTreeMap<String, Vec<u8>>,
    pub parts: BTreeMap<u32, Bytes>,
    /// The operation, the headers and the body's length.
    pub requests: Vec<(&'static str, HeaderMap, usize)>,
    pub denied: &'static str,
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
            std::future::ready(shared.lock().unwrap().answer(&head, body))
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

impl State {
    fn answer(&mut self, head: &Parts, body: Bytes) -> Response {
        let Query(query) = Query::<BTreeMap<String, String>>::try_from_uri(&head.uri).unwrap();
        let key = head.uri.path().trim_start_matches("/backups/").to_owned();
        let operation = match (head.method.as_str(), query.contains_key("uploadId")) {
            ("POST", false) => "begin",
            ("PUT", true) => "part",
            ("POST", true) => "complete",
            ("DELETE", true) => "abort",
            ("PUT", false) => "write",
            ("DELETE", false) => "delete",
            _ if query.contains_key("list-type") => "list",
            _ => "read",
        };
        self.requests
            .push((operation, head.headers.clone(), body.len()));
        if operation == self.denied {
            return (StatusCode::FORBIDDEN, DENIED).into_response();
        }
        let mut content = "<Result><UploadId>1</UploadId><ETag>1</ETag></Result>".into();
        match operation {
            "begin" | "abort" => self.parts.clear(),
            "part" => drop(
                self.parts
                    .insert(query["partNumber"].parse().unwrap(), body),
            ),
            "complete" => {
                let parts: Vec<_> = std::mem::take(&mut self.parts).into_values().collect();
                self.objects.insert(key, parts.concat());
            }
            "write" => drop(self.objects.insert(key, body.into())),
            "delete" => drop(self.objects.remove(&key)),
            "list" => content = self.list(&query["prefix"]).into_bytes(),
            _ => match self.objects.get(&key) {
                Some(object) => content.clone_from(object),
                None => return StatusCode::NOT_FOUND.into_response(),
            },
        }
        ([("etag", "1")], content).into_response()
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
