//! How many connections clients may have at once.
//!
//! Promises: clients, however many, leave the files that the member itself needs: without a file for the next segment of its log it would refuse
//! writes or stop. Those beyond wait until others end, unanswered.
//! Not here: other members' connections, which are few.
//!
//! etcd: the LimitListener of server/embed/etcd.go.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Files for the database, the log, snapshots and other members (etcd: reservedInternalFDNum).
const FILES_RESERVED: u64 = 150;

/// Room for so many connections, shared by all listeners.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    free: Arc<Semaphore>,
    told: Arc<AtomicBool>,
}

/// The process may open so few files that none would be left for clients.
#[derive(Debug, thiserror::Error)]
#[error(
    "the limit of open files is {limit} and must be above {FILES_RESERVED}: set it higher (ulimit -n)"
)]
pub struct TooFewFiles {
    limit: u64,
}

impl ConnectionLimit {
    /// As many as this process may have files open, less what it needs itself. Raises the limit as far as it may, as Go's programs do.
    pub fn for_clients() -> Result<Self, TooFewFiles> {
        let limits = getrlimit(Resource::Nofile);
        let highest = Rlimit {
            current: limits.maximum,
            ..limits
        };
        let limit = match setrlimit(Resource::Nofile, highest) {
            Ok(()) => limits.maximum,
            Err(_) => limits.current,
        };
        // None is no limit.
        let limit = limit.unwrap_or(u64::MAX);
        if limit <= FILES_RESERVED {
            return Err(TooFewFiles { limit });
        }
        let connections = usize::try_from(limit - FILES_RESERVED).unwrap_or(usize::MAX);
        Ok(Self::of(connections))
    }

    /// For those who are few.
    pub fn unbounded() -> Self {
        Self::of(Semaphore::MAX_PERMITS)
    }

    fn of(connections: usize) -> Self {
        let connections = connections.min(Semaphore::MAX_PERMITS);
        Self {
            free: Arc::new(Semaphore::new(connections)),
            told: Arc::default(),
        }
    }

    /// Waits for a place, which is held until the answer is dropped.
    pub(crate) async fn acquire(&self) -> OwnedSemaphorePermit {
        if self.free.available_permits() == 0 && !self.told.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "clients have as many connections as the limit of open files leaves them: further ones wait"
            );
        }
        let place = Arc::clone(&self.free).acquire_owned().await;
        place.expect("it is never closed")
    }
}
