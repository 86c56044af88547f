//! Sends each call to the next member that serves, as etcd's Go client does.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::Result;
use ballast_e2e::servers::store_server::Client;

/// The Go client's own figures for the calls that it repeats.
const ATTEMPTS_MAX: u32 = 100;
const RETRY_INTERVAL: Duration = Duration::from_millis(25);

/// A connection to each member.
pub(crate) struct Endpoints {
    pub(super) clients: Vec<Client>,
    /// By member. The Go client learns this from the state of its connections.
    pub(super) serving: Arc<[AtomicBool]>,
    pub(super) turn: AtomicUsize,
}

impl Endpoints {
    /// The connection whose turn it is. At most one member is down at a time.
    pub(crate) fn pick(&self) -> Client {
        let advance = || self.turn.fetch_add(1, Relaxed) % self.clients.len();
        let mut member = advance();
        if !self.serving[member].load(Relaxed) {
            member = advance();
        }
        self.clients[member].clone()
    }

    pub(crate) fn all(&self) -> &[Client] {
        &self.clients
    }

    /// Repeats a call on one member after the other, until it succeeds.
    pub(crate) async fn retry<T>(
        &self,
        mut call: impl AsyncFnMut(Client) -> Result<T>,
    ) -> Result<T> {
        for _ in 1..ATTEMPTS_MAX {
            if let Ok(response) = call(self.pick()).await {
                return Ok(response);
            }
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
        call(self.pick()).await
    }
}
