//! Makes large requests wait in their clients while the connections hold much memory.
//!
//! A client sends the requests of a burst side by side, so all of them would arrive before one is
//! complete. Here only a few are read at a time, and flow control holds back the others.
//!
//! Promises: no request waits while the connections hold little. A request keeps its turn until its
//! call ends, unless it is slow to arrive: a stalled sender must not hold up the others.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tokio::time::{Sleep, sleep};
use tonic::Status;

use super::account::Account;
use super::lane::Permit;
use super::receive_timer::ReceiveTimer;

/// A request that has not arrived this long into its turn goes on without one.
const TURN_TIME_MAX: Duration = Duration::from_secs(3);

/// The pace at which one request is read.
#[derive(Default)]
pub(crate) enum Intake {
    /// The request is read as it arrives.
    #[default]
    Free,
    /// The request has this many bytes, and needs a turn once memory is short.
    Large(usize),
    Waiting(BoxFuture<'static, Result<Permit, Status>>),
    InTurn {
        _permit: Box<Permit>,
        end: Pin<Box<Sleep>>,
    },
}

impl std::fmt::Debug for Intake {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Intake").finish_non_exhaustive()
    }
}

impl Intake {
    pub(crate) fn new(request_bytes: usize, account: &Account) -> Self {
        // A request that fits its stream's window arrives whether it is read or not.
        if request_bytes > account.stream_window_bytes() {
            Self::Large(request_bytes)
        } else {
            Self::Free
        }
    }

    /// Ready when more of the request may be read. A wait does not count against `timer`.
    pub(crate) fn poll_ready(
        &mut self,
        cx: &mut Context<'_>,
        account: &Account,
        timer: &mut ReceiveTimer,
    ) -> Poll<Result<(), Status>> {
        if let Self::Large(bytes) = *self
            && account.is_crowded()
        {
            *self = Self::Waiting(account.clone().wait_to_receive(bytes).boxed());
        }

        if let Self::Waiting(turn) = self {
            let permit = ready!(turn.poll_unpin(cx));
            // A future that has ended must not be polled again.
            *self = Self::Free;
            *self = Self::InTurn {
                _permit: Box::new(permit?),
                end: Box::pin(sleep(TURN_TIME_MAX)),
            };
            timer.reset();
        }
        Poll::Ready(Ok(()))
    }

    pub(crate) fn has_turn(&self) -> bool {
        matches!(self, Self::InTurn { .. })
    }

    /// Call this while the client has sent nothing more.
    pub(crate) fn wait_for_client(&mut self, cx: &mut Context<'_>) {
        if let Self::InTurn { end, .. } = self
            && end.poll_unpin(cx).is_ready()
        {
            *self = Self::Free;
        }
    }
}
