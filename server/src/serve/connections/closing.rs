//! Decides when a connection is closed after its listener has stopped.
//!
//! A client that has just connected has its first request under way. Closing now would reset the
//! connection, which a health check reports as a failure and few clients retry.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::runtime::clock;
use crate::transport::net::account::Account;
use crate::transport::net::coalesce::OpenCalls;

/// The time for a new connection's handshake and first request.
const FIRST_REQUEST_TIME: Duration = Duration::from_millis(500);
/// The time for a client to confirm that it will send no further call.
const CONFIRMATION_TIME: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Closing {
    /// It belongs to this connection alone.
    pub(super) stop: CancellationToken,
    first_request: Notify,
    first_request_due: Instant,
}

impl Closing {
    pub(super) fn new(stop: CancellationToken) -> Self {
        Self {
            stop,
            first_request: Notify::new(),
            first_request_due: (clock::now() + FIRST_REQUEST_TIME).into(),
        }
    }

    pub(super) fn note_request(&self) {
        self.first_request.notify_one();
    }

    /// Resolves when the connection should take no further request.
    pub(super) async fn wait(&self) {
        self.stop.cancelled().await;
        let _ = timeout_at(self.first_request_due, self.first_request.notified()).await;
    }
}

/// Resolves when a connection that was told to close only waits for its client to confirm that. A
/// client that is suspended or gone never does, and must not hold up the member's stop.
pub(super) async fn only_confirmation_is_missing(calls: &OpenCalls, account: &Account) {
    loop {
        sleep(CONFIRMATION_TIME).await;
        if calls.are_none() && !account.has_unsent_bytes() {
            return;
        }
    }
}
