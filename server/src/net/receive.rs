//! Bounds the time and the memory of a request that has only partly arrived.
//!
//! Promises: the timeout covers a whole request or stream message, so trickling bytes does not
//! extend it. A stream may be idle between messages for ever. A request that has already arrived
//! starts no timer. A connection with too many large requests loses some, and stays open.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tokio::time::Sleep;
use tonic::Status;

use super::account::{Account, Charge};
use super::grpc_frames::FrameFollower;

/// A request up to this size never waits for memory, and is not refused once it has begun.
pub(crate) const SMALL_REQUEST_BYTES: usize = 16 << 10;

/// `--request-receive-timeout`, counted from the first poll.
#[derive(Debug)]
pub struct ReceiveTimer {
    timeout: Option<Duration>,
    running: Option<Pin<Box<Sleep>>>,
}

impl ReceiveTimer {
    pub(super) fn new(timeout: Option<Duration>) -> Self {
        Self {
            timeout,
            running: None,
        }
    }

    pub fn poll_expired(&mut self, cx: &mut Context<'_>) -> Poll<Status> {
        let Some(timeout) = self.timeout else {
            return Poll::Pending;
        };
        let sleep = self
            .running
            .get_or_insert_with(|| Box::pin(tokio::time::sleep(timeout)));
        ready!(sleep.as_mut().poll(cx));
        Poll::Ready(Status::deadline_exceeded(format!(
            "ballast: the request did not arrive within {timeout:?} (--request-receive-timeout)"
        )))
    }

    pub fn reset(&mut self) {
        self.running = None;
    }
}

/// A request body that is timed and charged to its connection.
#[derive(Debug)]
pub(crate) struct ReceivedBody {
    body: Incoming,
    /// Set for a stream of gRPC messages, which are timed and charged one by one.
    messages: Option<FrameFollower>,
    charge: Charge,
    timer: ReceiveTimer,
}

impl ReceivedBody {
    pub(crate) fn new(body: Incoming, account: &Account, is_stream: bool) -> Self {
        Self {
            body,
            messages: is_stream.then(FrameFollower::default),
            charge: account.charge(0),
            timer: account.receive_timer(),
        }
    }

    fn is_idle(&self) -> bool {
        self.messages
            .as_ref()
            .is_some_and(FrameFollower::is_between_messages)
    }

    fn received(&mut self, data: &[u8]) -> Result<(), Status> {
        self.charge.account().clear_unparsed();
        let mut began_message = false;
        if let Some(messages) = &mut self.messages {
            messages.follow(data, |_| began_message = true);
        }
        if began_message || self.is_idle() {
            self.timer.reset();
            self.charge.set(0);
        }
        if !self.is_idle() {
            self.charge.add(data.len());
        }
        if self.messages.is_none() && self.charge.bytes() > SMALL_REQUEST_BYTES {
            return self.charge.admit_beside();
        }
        Ok(())
    }
}

impl Body for ReceivedBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let polled = Pin::new(&mut self.body).poll_frame(cx);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                self.received(frame.data_ref().map_or(&[], |data| data))?;
            }
            Poll::Pending if !self.is_idle() => {
                return self.timer.poll_expired(cx).map(|status| Some(Err(status)));
            }
            _ => {}
        }
        polled.map_err(|error| Status::from_error(error.into()))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
