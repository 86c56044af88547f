//! Stops a member in order, or ends its calls before the process restarts.

use std::sync::Arc;
use std::time::Duration;

use ballast_storage::StorageError;

use super::Node;
use crate::config::data_dir::DataDir;
use crate::runtime::logging;
use crate::runtime::tasks::blocking;

/// How long open calls may continue once the member takes no new ones. etcd's client repeats no
/// write, RangeStream or snapshot that is cut off. A pod has 30 seconds to stop, which must also
/// cover the hand-over before this time and the last flush after it.
const DRAIN: Duration = Duration::from_secs(10);
/// How long peer requests may continue after that.
const PEERS_DRAIN: Duration = Duration::from_millis(200);

impl Node {
    /// Leaves new connections to the next process. The responses that are being sent may finish,
    /// but calls that wait for Raft fail, because this process applies no further entry.
    pub(super) async fn end_calls_for_restart(&mut self) {
        // The connections are told first, so that a client does not retry on one of them.
        self.serving.stop.cancel();
        self.context.raft.lifetime.fail_requests();
        self.drain_clients().await;
    }

    /// Takes no new call, and gives the open ones [`DRAIN`] to finish. Streams that would never
    /// finish, such as watches, end at once with an error after which clients resume elsewhere.
    async fn drain_clients(&mut self) {
        let serving = std::mem::take(&mut self.serving);
        serving.stop.cancel();
        self.context.hub.close();
        self.context.insight.stopping.cancel();

        if !serving.end(DRAIN).await {
            tracing::warn!("client connections did not drain in time; closing them");
        }
    }

    /// Hands over leadership, drains requests, and flushes everything to disk.
    pub(super) async fn stop(self) -> Result<(), StorageError> {
        self.stop_keeping_lock().await.map(drop)
    }

    pub(super) async fn stop_keeping_lock(mut self) -> Result<DataDir, StorageError> {
        tracing::info!("stopping");
        self.context.raft.transfers.hand_over().await;
        self.context.raft.lifetime.fail_requests_if_removed();
        self.drain_clients().await;
        logging::silence_openraft();
        self.context.raft.shutdown().await;
        // Peer streams are long-lived and end only when Raft has stopped.
        self.peering.end(PEERS_DRAIN).await;
        let store = Arc::clone(&self.context.store);
        let spans = self.spans.take();
        let closed = blocking(move || {
            if let Some(spans) = spans {
                spans.stop();
            }
            store.close()
        })
        .await;
        closed.unwrap_or(Ok(()))?;
        tracing::info!("stopped");
        Ok(self.data_dir)
    }
}
