//! Bounds the time and the memory of a request that has only partly arrived.
//!
//! Promises: the timeout covers a whole request or stream message, so trickling bytes does not
//! extend it. A stream may be idle between messages for ever. A request that has already arrived
//! starts no timer. Large requests wait (`intake.rs`); a connection with too many even for that
//! loses some, and stays open.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use hyper::body::Incoming;
use tonic::Status;

use super::account::{Account, Charge};
use super::grpc_frames::{FRAME_HEADER_BYTES, FrameFollower};
use super::intake::Intake;
use super::receive_timer::ReceiveTimer;
use super::unread::Event;

/// A request up to this size never waits for memory, and is not refused once it has begun.
pub(crate) const SMALL_REQUEST_BYTES: usize = 16 << 10;

/// A request body that is timed and charged to its connection.
#[derive(Debug)]
pub(crate) struct ReceivedBody {
    body: Incoming,
    framing: Framing,
    messages: FrameFollower,
    charge: Charge,
    timer: ReceiveTimer,
    intake: Intake,
}

/// What a request body holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Framing {
    /// Anything but gRPC.
    Plain,
    OneMessage,
    /// The messages are timed and charged one by one.
    Stream,
}

impl ReceivedBody {
    pub(crate) fn new(body: Incoming, account: &Account, framing: Framing) -> Self {
        Self {
            body,
            framing,
            messages: FrameFollower::default(),
            charge: account.charge(0),
            timer: account.receive_timer(),
            intake: Intake::Free,
        }
    }

    fn is_idle(&self) -> bool {
        self.framing == Framing::Stream && self.messages.is_between_messages()
    }

    fn received(&mut self, data: &[u8]) -> Result<(), Status> {
        let account = self.charge.account();
        account.clear_unparsed();
        account.note_unread(Event::Consumed(data.len()));

        let mut began_bytes = None;
        if self.framing != Framing::Plain {
            self.messages
                .follow(data, |bytes| began_bytes = Some(bytes));
        }

        if self.framing == Framing::Stream {
            if began_bytes.is_some() || self.is_idle() {
                self.timer.reset();
                self.charge.set(0);
            }
            if !self.is_idle() {
                self.charge.add(data.len());
            }
            return Ok(());
        }

        // Only the first message counts, because a wait restarts the timer.
        if let Some(bytes) = began_bytes
            && self.charge.bytes() < FRAME_HEADER_BYTES
        {
            self.intake = Intake::new(bytes, self.charge.account());
        }
        self.charge.add(data.len());
        if self.charge.bytes() > SMALL_REQUEST_BYTES && !self.intake.has_turn() {
            let account = self.charge.account();
            return account.admit_large_request(self.charge.bytes());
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
        let this = &mut *self;
        ready!(
            this.intake
                .poll_ready(cx, this.charge.account(), &mut this.timer)
        )?;

        let polled = Pin::new(&mut this.body).poll_frame(cx);
        match &polled {
            Poll::Ready(Some(Ok(frame))) => {
                this.received(frame.data_ref().map_or(&[], |data| data))?;
            }
            // The handler has the request now. It may keep this body, and with it the turn.
            Poll::Ready(None) => this.charge.set(0),
            Poll::Pending if !this.is_idle() => {
                this.intake.wait_for_client(cx);
                return this.timer.poll_expired(cx).map(|status| Some(Err(status)));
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
