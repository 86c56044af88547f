//! Limits the number of client connections, to bound their memory and to reserve file descriptors.
//!
//! Without a descriptor for the next WAL segment, the member would refuse writes or stop. Peer
//! connections are few and are not limited.
//!
//! A small member allows more connections than it has planned memory for, because most cost far
//! less than the plan assumes. It refuses those further ones while its memory is really short.
//!
//! Not here: the refusal that a connection over the limit receives (`serve/connections`).
//!
//! etcd: the LimitListener of server/embed/etcd.go.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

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
    memory: Option<ConnectionMemory>,
    handshakes: Arc<AtomicUsize>,
}

/// The memory for what connections cost while they are idle, which no account includes.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ConnectionMemory {
    /// So many connections are admitted whatever the memory.
    pub(crate) planned_connections: usize,
    pub(crate) bytes_each: u64,
    /// What each takes in the kernel, and so outside `resident_bytes`.
    pub(crate) kernel_bytes_each: u64,
    /// Further ones are admitted while the process has room below this size.
    pub(crate) resident_bytes_max: u64,
    pub(crate) resident_bytes: fn() -> u64,
}

/// Stands for the memory that a connection will allocate once its handshake is done.
#[derive(Debug)]
pub(crate) struct Handshake(Arc<AtomicUsize>);

impl Drop for Handshake {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Relaxed);
    }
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
    /// At most `max`, and the file descriptor limit less the reserve. First raises the soft limit
    /// to the hard limit, as Go programs do.
    pub(crate) fn for_clients(max: usize, memory: ConnectionMemory) -> Result<Self, TooFewFiles> {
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
        Ok(Self::new(connections.min(max), Some(memory)))
    }

    /// No limit, for peer connections.
    pub(crate) fn unbounded() -> Self {
        Self::new(Semaphore::MAX_PERMITS, None)
    }

    fn new(connections: usize, memory: Option<ConnectionMemory>) -> Self {
        let connections = connections.min(Semaphore::MAX_PERMITS);
        Self {
            free: Arc::new(Semaphore::new(connections)),
            max: connections,
            memory,
            handshakes: Arc::default(),
        }
    }

    /// Admits one more connection. Hold the permit while it is open.
    pub(crate) fn try_acquire(&self) -> Option<OwnedSemaphorePermit> {
        static REFUSALS: Limit<1> = Limit::new();
        let open = self.max - self.free.available_permits();
        let permit = Arc::clone(&self.free).try_acquire_owned().ok();
        if permit.is_some() && self.has_memory_beside(open) {
            return permit;
        }

        if let Some(suppressed) = REFUSALS.pass(clock::now()) {
            tracing::warn!(
                limit = self.max,
                open,
                is_memory_short = permit.is_some(),
                suppressed,
                "too many client connections; refusing new ones"
            );
        }
        None
    }

    /// Hold the result until the new connection is ready for requests.
    pub(crate) fn begin_handshake(&self) -> Handshake {
        self.handshakes.fetch_add(1, Relaxed);
        Handshake(Arc::clone(&self.handshakes))
    }

    fn has_memory_beside(&self, open: usize) -> bool {
        self.memory.is_none_or(|memory| {
            // When all clients reconnect, thousands are accepted before the first has its buffers.
            let promised_bytes = self.handshakes.load(Relaxed) as u64 * memory.bytes_each;
            let unseen_bytes = promised_bytes + open as u64 * memory.kernel_bytes_each;
            open < memory.planned_connections
                || (memory.resident_bytes)() + unseen_bytes < memory.resident_bytes_max
        })
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local! {
        static RESIDENT_BYTES: Cell<u64> = const { Cell::new(0) };
    }

    const MEMORY: ConnectionMemory = ConnectionMemory {
        planned_connections: 5,
        bytes_each: 10,
        kernel_bytes_each: 2,
        resident_bytes_max: 100,
        resident_bytes: || RESIDENT_BYTES.get(),
    };

    #[test]
    fn connections_beyond_the_plan_are_admitted_only_while_they_really_fit() {
        let admitted = |other_bytes: u64, real_bytes_each: u64| {
            RESIDENT_BYTES.set(other_bytes);
            let limit = ConnectionLimit::new(20, Some(MEMORY));
            let connect = || {
                let permit = limit.try_acquire()?;
                drop(limit.begin_handshake());
                RESIDENT_BYTES.set(RESIDENT_BYTES.get() + real_bytes_each);
                Some(permit)
            };
            let open: Vec<_> = std::iter::from_fn(connect).collect();
            open.len()
        };

        assert_eq!(admitted(20, 1), 20, "cheap connections reach the limit");
        assert_eq!(admitted(20, 10), 7);
        assert_eq!(admitted(500, 10), 5, "the planned ones always fit");
    }

    #[test]
    fn a_burst_of_handshakes_counts_before_it_has_allocated() {
        RESIDENT_BYTES.set(20);
        let limit = ConnectionLimit::new(20, Some(MEMORY));
        let accept = || Some((limit.try_acquire()?, limit.begin_handshake()));
        let (permits, handshakes): (Vec<_>, Vec<_>) = std::iter::from_fn(accept).unzip();
        assert_eq!(permits.len(), 7);

        drop(handshakes);
        assert!(limit.try_acquire().is_some());
    }
}
