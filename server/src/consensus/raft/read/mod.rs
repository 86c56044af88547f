//! Makes reads linearizable, by a ReadIndex round (`barrier.rs`) or the leader lease (`lease.rs`).
//!
//! Promises: a read after `read_barrier` sees every write that was acknowledged before the call.

pub(super) mod acks;
pub(super) mod barrier;
pub(super) mod lease;
#[cfg(test)]
mod tests;

use std::time::Duration;

use tokio::time::timeout;

use crate::consensus::raft::{ProposeError, RaftNode};

/// A read that waits longer for its barrier is counted as slow (etcd: readIndexRetryTime).
const SLOW_BARRIER: Duration = Duration::from_millis(500);

impl RaftNode {
    /// Returns once every write acknowledged before the call is visible in `store.view()`.
    ///
    /// A single voter returns at once, because it acknowledges a write only after applying it.
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        if self.leadership.leads_alone() {
            return Ok(());
        }
        // Boxed, so that the fast path above does not carry this large future.
        Box::pin(self.wait_for_barrier()).await
    }

    async fn wait_for_barrier(&self) -> Result<(), ProposeError> {
        let barrier = async {
            timeout(self.timeouts.request, self.barrier.wait())
                .await
                .map_err(|_| ProposeError::Timeout)?
        };
        tokio::pin!(barrier);
        if let Ok(result) = timeout(SLOW_BARRIER, barrier.as_mut()).await {
            return result;
        }
        crate::telemetry::metrics::SLOW_READ_INDEXES.inc();
        let result = barrier.await;
        if result.is_err() {
            crate::telemetry::metrics::READ_INDEXES_FAILED.inc();
        }
        result
    }
}
