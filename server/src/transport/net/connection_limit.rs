//! Limits the number of client connections, to bound their memory and to reserve file descriptors.
//!
//! Without a descriptor for the next WAL segment, the member would refuse writes or stop. Peer
//! connections are few and are not limited.
//! Not here: the refusal that a connection over the limit receives (`serve/connections`).
//!
//! etcd: the LimitListener of server/embed/etcd.go.

use std::sync::Arc;

use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::runtime::clock;
use crate::runtime::logging::Limit;

/// Descriptors for the database, the WAL, snapshots and peers (etcd: reservedInternalFDNum).
const FILES_RESERVED: u64 = 150;

/// A limit on open connections. Clones share it across listeners.
#[derive(Clone, Debug)]
pub(crate) struct ConnectionLimit {
    free: Arc<Semaphore>,
    max: usize,
}

/// The file descriptor limit leaves none for clients.
#[derive(Debug, thiserror::Error)]
#[error(
    "the limit of open files is {limit} and must be above {FILES_RESERVED}: set it higher (ulimit -n)"
)]
pub(crate) struct TooFewFiles {
    limit: u64,
}

impl ConnectionLimit {
    /// At most `max`, and the file descriptor limit less the reserve. First raises the soft limit
    /// to the hard limit, as Go programs do.
    pub(crate) fn for_clients(max: usize) -> Result<Self, TooFewFiles> {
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
        Ok(Self::new(connections.min(max)))
    }

    /// No limit, for peer connections.
    pub(crate) fn unbounded() -> Self {
        Self::new(Semaphore::MAX_PERMITS)
    }

    fn new(connections: usize) -> Self {
        let connections = connections.min(Semaphore::MAX_PERMITS);
        Self {
            free: Arc::new(Semaphore::new(connections)),
            max: connections,
        }
    }

    /// Admits one more connection. Hold the permit while it is open.
    pub(crate) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        static REFUSALS: Limit<1> = Limit::new();
        let permit = Arc::clone(&self.free).try_acquire_owned().ok();
        if permit.is_none()
            && let Some(suppressed) = REFUSALS.pass(clock::now())
        {
            tracing::warn!(
                limit = self.max,
                suppressed,
                "too many client connections; refusing new ones"
            );
        }
        permit
    }
}
