//! Forwards gRPC calls to a member, and holds a chosen one, so that its caller stands still there.

use std::sync::Arc;

use ballast_api::etcdserverpb::AlarmRequest;
use ballast_api::etcdserverpb::alarm_request::AlarmAction;
use ballast_testkit::client::Client;
use ballast_testkit::ports::{free_port, local_url};
use http::{Request, Response};
use http_body_util::{BodyExt as _, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::net::TcpListener;
use tokio::task::{JoinHandle, JoinSet};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::{BoxError, ServiceExt as _};

use crate::harness::Member;

/// A gRPC message follows a flag for compression and four bytes of length.
const FRAME_HEADER_BYTES: usize = 5;

/// What a mirror or a cut-over asks of its source, in either direction.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Call {
    /// Downloads all the data.
    Snapshot,
    /// Opens the stream of new revisions.
    Follow,
    Status,
    RaiseAlarm,
    ListAlarms,
    LiftAlarm,
    Other,
}

/// The place at which a call is held.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Point {
    /// The member has not seen the request.
    Request(Call),
    /// The member has carried out the request, but the caller does not know that.
    Response(Call),
}

/// Holds one call. Unless it is released, the call never goes on.
#[derive(Clone)]
pub(super) struct Hold {
    point: Point,
    reached: CancellationToken,
    released: CancellationToken,
}

impl Hold {
    pub(super) fn is_reached(&self) -> bool {
        self.reached.is_cancelled()
    }

    pub(super) fn release(self) {
        self.released.cancel();
    }
}

/// Dropping the proxy closes its port and its connections.
pub(super) struct Proxy {
    port: u16,
    forwarder: Arc<Forwarder>,
    task: JoinHandle<()>,
}

impl Proxy {
    pub(super) async fn open(member: &Member) -> Self {
        let port = free_port();
        let listener = TcpListener::bind(("127.0.0.1", port)).await.unwrap();
        let forwarder = Arc::new(Forwarder {
            member: Client::at(&member.client_url()).unwrap().channel,
            next_hold: Mutex::new(None),
        });
        let task = tokio::spawn(serve(listener, Arc::clone(&forwarder)));
        Self {
            port,
            forwarder,
            task,
        }
    }

    pub(super) fn url(&self) -> String {
        local_url(self.port)
    }

    /// Holds the next call that gets to `point`.
    pub(super) fn hold(&self, point: Point) -> Hold {
        let hold = Hold {
            point,
            reached: CancellationToken::new(),
            released: CancellationToken::new(),
        };
        *self.forwarder.next_hold.lock() = Some(hold.clone());
        hold
    }

    /// Releases a held call, and holds its caller again at `point`.
    pub(super) fn advance(&self, held: Hold, point: Point) -> Hold {
        let next = self.hold(point);
        held.release();
        next
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn serve(listener: TcpListener, forwarder: Arc<Forwarder>) {
    let mut connections = JoinSet::new();
    while let Ok((socket, _)) = listener.accept().await {
        socket.set_nodelay(true).unwrap();
        let forwarder = Arc::clone(&forwarder);
        let service = service_fn(move |request| Arc::clone(&forwarder).forward(request));
        let server = http2::Builder::new(TokioExecutor::new());
        connections.spawn(server.serve_connection(TokioIo::new(socket), service));
    }
}

struct Forwarder {
    member: Channel,
    next_hold: Mutex<Option<Hold>>,
}

impl Forwarder {
    async fn forward(
        self: Arc<Self>,
        request: Request<Incoming>,
    ) -> Result<Response<Body>, BoxError> {
        let (call, request) = identify(request).await?;

        self.pass(Point::Request(call)).await;
        let response = self.member.clone().oneshot(request).await?;
        self.pass(Point::Response(call)).await;
        Ok(response)
    }

    async fn pass(&self, point: Point) {
        let hold = self.next_hold.lock().take_if(|hold| hold.point == point);
        if let Some(hold) = hold {
            hold.reached.cancel();
            hold.released.cancelled().await;
        }
    }
}

/// Tells which call a request makes, and returns the request unchanged.
async fn identify(request: Request<Incoming>) -> Result<(Call, Request<Body>), BoxError> {
    let call = match request.uri().path().rsplit('/').next() {
        Some("Alarm") => return identify_alarm(request).await,
        Some("Snapshot" | "Base") => Call::Snapshot,
        Some("Watch" | "Follow") => Call::Follow,
        Some("Status") => Call::Status,
        _ => Call::Other,
    };
    Ok((call, request.map(Body::new)))
}

/// One method raises, lists and lifts alarms, so only its message tells these calls apart.
async fn identify_alarm(request: Request<Incoming>) -> Result<(Call, Request<Body>), BoxError> {
    let (head, body) = request.into_parts();
    let frame = body.collect().await?.to_bytes();
    let call = match AlarmRequest::decode(&frame[FRAME_HEADER_BYTES..])?.action() {
        AlarmAction::Activate => Call::RaiseAlarm,
        AlarmAction::Get => Call::ListAlarms,
        AlarmAction::Deactivate => Call::LiftAlarm,
    };
    Ok((call, Request::from_parts(head, Body::new(Full::new(frame)))))
}
