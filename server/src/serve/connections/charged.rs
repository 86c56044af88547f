//! Charges each open call, and each response chunk until it is written, to its connection.
//! Also tells a large response when its bytes are written.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;

use crate::transport::net::account::{Account, Charge, Offer};
use crate::transport::net::coalesce::OpenCalls;
use crate::transport::net::last_read::LastRead;
use crate::transport::net::receive::Framing;
use crate::transport::net::unread::Event;

/// An estimate of a call's task, handler and HTTP/2 stream.
const CALL_BYTES: usize = 8 * 1024;
/// An estimate of the bookkeeping for one header or one queued chunk.
const ITEM_BYTES: usize = 128;

/// The charge for a call that has just arrived.
pub(super) fn call<B>(request: &Request<B>, account: &Account) -> Charge {
    account.clear_unparsed();
    let headers = request.headers().iter();
    let metadata: usize = headers
        .map(|(name, value)| ITEM_BYTES + name.as_str().len() + value.len())
        .sum();
    account.charge(CALL_BYTES + metadata)
}

/// A response body that keeps its call charged, and counted as open.
pub(super) struct ChargedBody {
    body: Body,
    call: Charge,
    _open: OpenCalls,
    last_read: Option<LastRead>,
    /// A call reads a stream of requests only while this body is polled.
    requests: Framing,
    is_paused: bool,
}

impl ChargedBody {
    pub(super) fn wrap(
        response: Response<Body>,
        call: Charge,
        open: OpenCalls,
        requests: Framing,
    ) -> Response<Self> {
        let last_read = response.extensions().get().cloned();
        response.map(|body| Self {
            body,
            call,
            _open: open,
            last_read,
            requests,
            is_paused: false,
        })
    }

    fn set_paused(&mut self, is_paused: bool) {
        if self.requests == Framing::Stream && self.is_paused != is_paused {
            self.is_paused = is_paused;
            self.call.account().note_unread(if is_paused {
                Event::StreamPaused
            } else {
                Event::StreamResumed
            });
        }
    }
}

impl Drop for ChargedBody {
    fn drop(&mut self) {
        self.set_paused(false);
    }
}

/// hyper drops a chunk once it has written it.
pub(super) struct Chunk {
    bytes: Bytes,
    offer: Offer,
    last_read: Option<LastRead>,
}

impl http_body::Body for ChargedBody {
    type Data = Chunk;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, Status>>> {
        // The task that closes the connection may be queued behind hundreds of its calls, and will
        // end this one. An error here would reach the client as Internal, which it does not retry.
        if self.call.account().is_evicted() {
            self.body = Body::empty();
            return Poll::Pending;
        }
        if self.call.account().should_yield_to_evictions() {
            cx.waker().wake_by_ref();
            return Poll::Pending;
        }

        // hyper polls again as soon as the client has room for a chunk. Until then nothing is read.
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        self.set_paused(polled.is_ready());

        let account = self.call.account();
        polled.map_ok(|frame| {
            frame.map_data(|bytes| Chunk {
                offer: account.offer(bytes.len(), ITEM_BYTES),
                bytes,
                last_read: self.last_read.clone(),
            })
        })
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Buf for Chunk {
    fn remaining(&self) -> usize {
        self.bytes.len()
    }

    fn chunk(&self) -> &[u8] {
        &self.bytes
    }

    fn advance(&mut self, count: usize) {
        self.bytes.advance(count);
        self.offer.advance(count);
        if let Some(last_read) = &self.last_read {
            last_read.note();
        }
    }
}
