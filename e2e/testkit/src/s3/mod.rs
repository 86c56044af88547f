//! A small S3 service on loopback that records its requests, and fails on demand or by a seed.
//!
//! It also answers requests for other hosts, so it can stand for a proxy. The XML API of Google
//! Cloud Storage has the same requests, with other credentials and headers.

mod faults;
mod state;

use std::sync::{Arc, Mutex, MutexGuard};
use std::{io, thread};

use anyhow::{Result, bail};
use axum::body::Body;
use futures::{StreamExt as _, stream};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::TokioIo;
use tokio::net::TcpListener;
use tokio::sync::oneshot;

pub use faults::{Fault, PASSING, Weather};
use state::{ACCESS_KEY, Call, refuse};
pub use state::{ENCRYPTION, Quirk, State};

/// Serves the bucket `backups` until it is dropped.
pub struct FakeS3 {
    pub endpoint: String,
    state: Arc<Mutex<State>>,
    _running: oneshot::Sender<()>,
}

impl FakeS3 {
    /// The service has a thread of its own, so a test may block while a command runs.
    pub fn start() -> Self {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("a bound socket");
        let state = Arc::<Mutex<State>>::default();
        let (running, dropped) = oneshot::channel();

        let serving = serve(listener, Arc::clone(&state));
        thread::spawn(move || {
            let runtime = tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build();
            runtime.expect("a runtime").block_on(async {
                tokio::select! {
                    served = serving => served.expect("the bucket accepts connections"),
                    _ = dropped => {}
                }
            });
        });
        Self {
            endpoint: format!("http://{address}"),
            state,
            _running: running,
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

/// The variables that lead a command to such a service.
pub fn variables(endpoint: &str) -> [(&'static str, &str); 3] {
    [
        ("AWS_ENDPOINT_URL", endpoint),
        ("AWS_ACCESS_KEY_ID", ACCESS_KEY),
        ("AWS_SECRET_ACCESS_KEY", "test-key"),
    ]
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().expect("nothing has panicked")
}

async fn serve(listener: std::net::TcpListener, state: Arc<Mutex<State>>) -> io::Result<()> {
    listener.set_nonblocking(true)?;
    let listener = TcpListener::from_std(listener)?;
    loop {
        let (connection, _) = listener.accept().await?;
        let state = Arc::clone(&state);
        let service = service_fn(move |request| answer(Arc::clone(&state), request));
        tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(connection), service));
    }
}

/// An error closes the connection.
async fn answer(state: Arc<Mutex<State>>, request: Request<Incoming>) -> Result<Response<Body>> {
    let (head, body) = request.into_parts();
    let call = Call::of(&head)?;
    let fault = lock(&state).next_fault(call.operation);
    if let Some(Fault::Drop) = fault {
        bail!("the request is dropped");
    }

    let body = body.collect().await?.to_bytes();
    let answered = lock(&state).answer(&call, body, fault);
    let (response, mut content) = answered.unwrap_or_else(refuse);
    if matches!(fault, Some(Fault::HalfDocument)) && content.starts_with(b"<Result>") {
        content.truncate(content.len() / 2);
    }
    if matches!(fault, Some(Fault::ErrorDocument)) && content.starts_with(b"<Result>") {
        content = b"<Error><Code>InternalError</Code></Error>".to_vec();
    }

    let response = response.header("content-length", content.len());
    let has_body = head.method != Method::HEAD && !content.is_empty();
    let body = match fault {
        Some(Fault::Break(after)) if has_body => broken(content, after),
        Some(Fault::Break(_) | Fault::LoseResponse) => bail!("the response is lost"),
        _ => content.into(),
    };
    Ok(response.body(body)?)
}

fn broken(mut content: Vec<u8>, after: usize) -> Body {
    content.truncate(after.min(content.len() - 1));
    // The server sends what it has while the body is pending.
    let end = stream::once(async {
        tokio::task::yield_now().await;
        Err(io::Error::from(io::ErrorKind::ConnectionReset))
    });
    Body::from_stream(stream::iter([Ok(content)]).chain(end))
}
