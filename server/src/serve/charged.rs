//! Charges each open call, and each response chunk until it is written, to its connection.
//! Also tells a large response when its bytes are written.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::{Buf, Bytes};
use http::{Request, Response};
use http_body::{Frame, SizeHint};
use tonic::Status;
use tonic::body::Body;

use super::unread::{Pause, Unread};
use crate::net::account::{Account, Charge};
use crate::net::coalesce::OpenCalls;
use crate::net::last_read::LastRead;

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
    /// Set for a call that takes a stream of requests, which it reads only when this is polled.
    unread: Option<Unread>,
    pause: Option<Pause>,
}

impl ChargedBody {
    pub(super) fn wrap(
        response: Response<Body>,
        call: Charge,
        open: OpenCalls,
        unread: Option<Unread>,
    ) -> Response<Self> {
        let last_read = response.extensions().get().cloned();
        response.map(|body| Self {
            body,
            call,
            _open: open,
            last_read,
            unread,
            pause: None,
        })
    }
}

/// hyper drops a chunk once it has written it.
pub(super) struct Chunk {
    bytes: Bytes,
    _charge: Charge,
    last_read: Option<LastRead>,
}

impl http_body::Body for ChargedBody {
    type Data = Chunk;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Chunk>, Status>>> {
        // The task that closes the connection may be queued behind hundreds of its calls.
        if self.call.account().is_evicted() {
            let why = "ballast: client connections exceed --connection-memory-bytes";
            return Poll::Ready(Some(Err(Status::resource_exhausted(why))));
        }

        // hyper polls again as soon as the client has room for a chunk. Until then nothing is read.
        self.pause = None;
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        if polled.is_ready() {
            self.pause = self.unread.as_ref().map(Unread::pause_stream);
        }

        let account = self.call.account();
        polled.map_ok(|frame| {
            frame.map_data(|bytes| Chunk {
                _charge: account.charge_response(ITEM_BYTES + bytes.len()),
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
        if let Some(last_read) = &self.last_read {
            last_read.note();
        }
    }
}
