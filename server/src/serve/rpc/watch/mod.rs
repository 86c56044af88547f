//! Implements the Watch service: one response stream for any number of watchers.
//!
//!     request --> session.rs (create, cancel, progress) --> hub
//!     hub --mailbox--> batch.rs (packs a watcher's events) --> bytes
//!
//! Each stream runs in one task: polling the response body also reads the requests. If a client
//! stops reading, the server stops reading its requests, and the mailbox bounds its pending events.
//!
//! The service writes the HTTP body itself instead of using tonic's streams, so that events are
//! encoded once for all watchers (`watch/frame.rs`) and many responses share a chunk.
//!
//! etcd: server/etcdserver/api/v3rpc/watch.go.

mod batch;
mod checks;
mod deferred;
mod session;
mod watchers;

use std::future::ready;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use ballast_api::error::Error;
use ballast_api::etcdserverpb::WatchRequest;
use bytes::{Buf, Bytes, BytesMut};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Request, Response};
use http_body::Frame;
use prost::Message;
use tonic::body::Body;
use tonic::codec::{DecodeBuf, Decoder};
use tonic::{Status, Streaming};

use super::wire::Recoded;
use super::wire::messages::status_frame;
use super::wire::{Requests, ResponseFuture, require_leader, unknown_method};
use crate::config::options::WatchConfig;
use crate::consensus::raft::RaftStatus;
use crate::request;
use crate::state::watch::{HeaderIds, Hub};
use crate::transport::caller::Caller;
use session::Session;

/// The shortest progress notification interval, as in etcd.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The Watch service.
#[derive(Clone, Debug)]
pub(crate) struct WatchService {
    shared: Arc<Shared>,
}

#[derive(Debug)]
struct Shared {
    hub: Arc<Hub>,
    leadership: tokio::sync::watch::Receiver<RaftStatus>,
    ids: HeaderIds,
    config: WatchConfig,
    /// Checks permissions. `None` only in tests that run a hub without a member.
    member: Option<Arc<request::Context>>,
}

impl WatchService {
    pub(crate) fn new(context: &Arc<request::Context>) -> Self {
        let ids = HeaderIds {
            cluster_id: context.cluster.cluster_id,
            member_id: context.cluster.member_id,
        };
        let (member, hub) = (Some(Arc::clone(context)), Arc::clone(&context.hub));
        Self::from_parts(member, hub, context.raft.changes(), ids, context.watch)
    }

    fn from_parts(
        member: Option<Arc<request::Context>>,
        hub: Arc<Hub>,
        leadership: tokio::sync::watch::Receiver<RaftStatus>,
        ids: HeaderIds,
        config: WatchConfig,
    ) -> Self {
        let config = WatchConfig {
            progress_interval: config.progress_interval.max(PROGRESS_INTERVAL_MIN),
            ..config
        };
        Self {
            shared: Arc::new(Shared {
                hub,
                leadership,
                ids,
                config,
                member,
            }),
        }
    }

    /// Routes a call to its handler.
    pub(super) fn serve(&self, call: Request<impl Requests>, caller: Caller) -> ResponseFuture {
        match call.uri().path() {
            "/etcdserverpb.Watch/Watch" => Box::pin(ready(Ok(self.answer(call, caller)))),
            _ => unknown_method(call),
        }
    }

    /// Handles one call. The body of the response is the watch stream.
    fn answer(&self, request: Request<impl Requests>, caller: Caller) -> Response<Body> {
        match self.open(request, caller) {
            Ok(stream) => {
                let mut response = Response::new(Body::new(stream));
                response
                    .headers_mut()
                    .insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
                response
            }
            Err(status) => status.into_http(),
        }
    }

    fn open(&self, request: Request<impl Requests>, caller: Caller) -> Result<WatchBody, Status> {
        if self.shared.leadership.borrow().is_learner {
            return Err(Error::NotSupportedForLearner.into());
        }
        let (parts, body) = request.into_parts();
        let needs_leader = require_leader::is_requested(&parts.headers);
        let is_recoded = parts.extensions.get::<Recoded>().is_some();
        // `wire/limit.rs` has already enforced the size limit, with etcd's error.
        let inbound = Streaming::new_request(RequestDecoder, body, None, Some(usize::MAX));
        Ok(WatchBody {
            session: Session::new(
                self.shared.clone(),
                caller,
                inbound,
                needs_leader,
                is_recoded,
            ),
            out: BytesMut::new(),
            end: None,
            finished: false,
        })
    }
}

/// The response's body: chunks of messages, then the status.
struct WatchBody {
    session: Session,
    out: BytesMut,
    end: Option<Status>,
    finished: bool,
}

impl http_body::Body for WatchBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        if this.finished {
            return Poll::Ready(None);
        }
        if this.end.is_none() {
            this.end = this.session.poll_write(cx, &mut this.out).err();
        }
        if !this.out.is_empty() {
            // Use a new buffer for each chunk: reusing the spare capacity would keep a large
            // response's memory alive.
            let chunk = std::mem::take(&mut this.out).freeze();
            return Poll::Ready(Some(Ok(Frame::data(chunk))));
        }
        let Some(status) = this.end.take() else {
            return Poll::Pending;
        };
        this.finished = true;
        if this.session.is_within_response() {
            return Poll::Ready(Some(Err(status)));
        }
        Poll::Ready(Some(status_frame(&status)))
    }
}

#[derive(Debug)]
struct RequestDecoder;

impl Decoder for RequestDecoder {
    type Item = WatchRequest;
    type Error = Status;

    fn decode(&mut self, buf: &mut DecodeBuf<'_>) -> Result<Option<WatchRequest>, Status> {
        // Copy the request: its keys live as long as the watcher, and would otherwise keep the
        // whole network frame alive.
        let bytes = buf.copy_to_bytes(buf.remaining());
        WatchRequest::decode(Bytes::copy_from_slice(&bytes))
            .map(Some)
            .map_err(|error| {
                Status::internal(format!("grpc: error unmarshalling request: {error}"))
            })
    }
}

#[cfg(test)]
mod tests;
