//! Records when a client last took bytes of a response, to tell a slow reader from a stalled one.
//!
//! A handler puts this into the response's extensions, and the connection notes each write in it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use crate::runtime::clock;

/// Cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct LastRead(Arc<Mutex<Instant>>);

impl Default for LastRead {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(clock::now())))
    }
}

impl LastRead {
    /// The client has taken bytes, or has had none to take until now.
    pub(crate) fn note(&self) {
        *self.0.lock() = clock::now();
    }

    pub(crate) fn stalled_for(&self) -> Duration {
        clock::now().saturating_duration_since(*self.0.lock())
    }
}
