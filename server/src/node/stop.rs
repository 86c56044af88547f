//! Stops a member in order, or ends its calls before the process restarts.

use std::sync::Arc;
use std::time::Duration;

use ballast_storage::StorageError;

use super::Node;
use crate::config::data_dir::DataDir;
use crate::runtime::logging;

/// How long client requests may continue once shutdown begins.
const DRAIN: Duration = Duration::from_secs(2);
/// How long peer requests may continue after that.
const PEERS_DRAIN: Duration = Duration::from_millis(200);
/// How long a restart waits for clients to take the ends of their calls.
const RESTART_DRAIN: Duration = Duration::from_secs(1);

impl Node {
    /// Leaves new connections to the next process, and ends the open calls with errors that clients
    /// retry. Nothing is written, because the database in memory is obsolete.
    pub(crate) async fn end_calls_for_restart(&mut self) {
        // The connections are told first, so that a client does not retry on one of them.
        let serving = std::mem::take(&mut self.serving);
        serving.stop.cancel();
        self.context.raft.fail_requests();
        self.context.hub.close();
        self.context.insight.stopping.cancel();
        serving.end(RESTART_DRAIN).await;
    }

    /// Hands over leadership, drains requests, and flushes everything to disk.
    pub(crate) async fn stop(self) -> Result<(), StorageError> {
        self.stop_keeping_lock().await.map(drop)
    }

    pub(super) async fn stop_keeping_lock(mut self) -> Result<DataDir, StorageError> {
        tracing::info!("stopping");
        self.context.raft.hand_over().await;
        self.context.raft.fail_requests_if_removed();
        self.context.hub.close();
        self.context.insight.stopping.cancel();
        if !self.serving.end(DRAIN).await {
            tracing::warn!("client connections did not drain in time; closing them");
        }
        logging::silence_openraft();
        self.context.raft.shutdown().await;
        // Peer streams are long-lived and end only when Raft has stopped.
        self.peering.end(PEERS_DRAIN).await;
        let store = Arc::clone(&self.context.store);
        let spans = self.spans.take();
        let closed = tokio::task::spawn_blocking(move || {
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
