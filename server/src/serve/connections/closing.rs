//! Decides when a connection is closed after its listener has stopped.
//!
//! A client that has just connected has its first request under way. Closing now would reset the
//! connection, which a health check reports as a failure and few clients retry.

use std::time::Duration;

use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::runtime::clock;

/// The time for a new connection's handshake and first request.
const FIRST_REQUEST_TIME: Duration = Duration::from_millis(500);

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
