//! Limits the number of client connections, to reserve file descriptors for the member itself.
//!
//! Without a descriptor for the next WAL segment, the member would refuse writes or stop.
//! Connections over the limit wait until others close. Peer connections are few and are not
//! limited.
//!
//! etcd: the LimitListener of server/embed/etcd.go.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

/// Descriptors for the database, the WAL, snapshots and peers (etcd: reservedInternalFDNum).
const FILES_RESERVED: u64 = 150;

/// A limit on open connections. Clones share it across listeners.
#[derive(Clone, Debug)]
pub struct ConnectionLimit {
    free: Arc<Semaphore>,
    warned: Arc<AtomicBool>,
}

/// The file descriptor limit leaves none for clients.
#[derive(Debug, thiserror::Error)]
#[error(
    "the limit of open files is {limit} and must be above {FILES_RESERVED}: set it higher (ulimit -n)"
)]
pub struct TooFewFiles {
    limit: u64,
}

impl ConnectionLimit {
    /// The file descriptor limit less the reserve. First raises the soft limit to the hard limit,
    /// as Go programs do.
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
        Ok(Self::new(connections))
    }

    /// No limit, for peer connections.
    pub fn unbounded() -> Self {
        Self::new(Semaphore::MAX_PERMITS)
    }

    fn new(connections: usize) -> Self {
        let connections = connections.min(Semaphore::MAX_PERMITS);
        Self {
            free: Arc::new(Semaphore::new(connections)),
            warned: Arc::default(),
        }
    }

    /// Waits until one more connection is allowed. Hold the permit while it is open.
    pub(crate) async fn acquire(&self) -> OwnedSemaphorePermit {
        if self.free.available_permits() == 0 && !self.warned.swap(true, Ordering::Relaxed) {
            tracing::warn!(
                "client connections have reached the file descriptor limit; new ones wait until others close (raise ulimit -n)"
            );
        }
        let permit = Arc::clone(&self.free).acquire_owned().await;
        permit.expect("the semaphore is never closed")
    }
}
