//! Ends the wait for a request that does not arrive in time.

use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::time::Sleep;
use tonic::Status;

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

    /// Also gives a timeout to a timer that has none.
    pub(crate) fn at_most(self, limit: Duration) -> Self {
        Self::new(Some(self.timeout.unwrap_or(limit).min(limit)))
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
