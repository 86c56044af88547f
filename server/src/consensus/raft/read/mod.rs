//! Makes reads linearizable, by a ReadIndex round (`barrier.rs`) or the leader lease (`lease.rs`).
//!
//! Promises: a read after `read_barrier` sees every write that was acknowledged before the call.

pub(super) mod barrier;
pub(super) mod lease;

use std::sync::Arc;
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::consensus::raft::acks::HeartbeatAcks;
use crate::consensus::raft::failure::ProposeError;
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::roster::Roster;
use crate::consensus::raft::state_machine::Raft;

/// A read that waits longer for its barrier is counted as slow (etcd: readIndexRetryTime).
const SLOW_BARRIER: Duration = Duration::from_millis(500);

pub(crate) struct Reads {
    pub(super) raft: Raft,
    pub(super) log: LogView,
    pub(super) roster: Roster,
    pub(super) leadership: Arc<Leadership>,
    pub(super) acks: HeartbeatAcks,
    pub(super) request_timeout: Duration,
    pub(super) stopping: CancellationToken,
    pub(super) barrier: barrier::Barrier,
    pub(super) lease: lease::LeaseReads,
}

impl Reads {
    /// Returns once every write acknowledged before the call is visible in `store.view()`.
    ///
    /// A single voter returns at once, because it acknowledges a write only after applying it.
    pub(super) async fn read_barrier(&self) -> Result<(), ProposeError> {
        if self.leadership.leads_alone() {
            return Ok(());
        }
        // Boxed, so that the fast path above does not carry this large future.
        Box::pin(self.wait_for_barrier()).await
    }

    async fn wait_for_barrier(&self) -> Result<(), ProposeError> {
        let barrier = async {
            timeout(self.request_timeout, self.barrier.wait())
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
