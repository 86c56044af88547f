//! Runs the arithmetic of TLS handshakes beside the member's tasks, a few at a time.
//!
//! A signature with a large RSA key takes milliseconds, and thousands of clients may connect at
//! once. On a thread of the runtime, heartbeats and open connections would wait behind all of them.

use tokio::sync::Semaphore;

use crate::runtime::threads::{cores, may_block, poll_blocking};

const STEPS_MAX: usize = 4;

/// The handshakes of one side, so that those of peers do not wait behind those of clients.
#[derive(Debug)]
pub(crate) struct Handshakes {
    beginning: Semaphore,
    /// In one queue with the new ones, each handshake of a crowd would wait for all others twice.
    continuing: Semaphore,
}

impl Default for Handshakes {
    fn default() -> Self {
        let steps = cores().min(STEPS_MAX);
        Self {
            beginning: Semaphore::new(steps),
            continuing: Semaphore::new(steps),
        }
    }
}

impl Handshakes {
    /// Runs the answer to a client's hello, which makes the server's signature.
    pub(crate) async fn begin<T>(&self, answer: impl FnOnce() -> T) -> T {
        let _permit = self.beginning.acquire().await;
        may_block(answer)
    }

    /// Runs the rest of a handshake, which verifies the other side.
    pub(crate) async fn finish<F: Future>(&self, handshake: F) -> F::Output {
        poll_blocking(&self.continuing, handshake).await
    }
}
