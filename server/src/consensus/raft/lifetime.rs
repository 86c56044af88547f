//! Learns that this member must stop, and then ends its requests, its tasks and Raft.

use std::sync::Arc;

use ballast_storage::wal::Wal;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::consensus::raft::failure::{End, StopSignal};
use crate::consensus::raft::state_machine::Raft;
use crate::runtime::tasks::blocking;

#[derive(Clone)]
pub(crate) struct Lifetime {
    pub(super) raft: Raft,
    pub(super) wal: Arc<Wal>,
    /// Asks the owner of the node to stop it.
    pub(super) stop: StopSignal,
    /// The owner is stopping the node.
    pub(super) stopping: CancellationToken,
}

impl Lifetime {
    /// Runs a task until the node stops.
    pub(super) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        tokio::spawn(self.stopping.clone().run_until_cancelled_owned(task));
    }

    /// Without openraft's loop this member could only refuse every call, for ever.
    pub(super) async fn stop_with_openraft(self, mut role_changes: watch::Receiver<()>) {
        while role_changes.changed().await.is_ok() {}
        if !self.stopping.is_cancelled() {
            self.stop.set(&"Raft has ended; see the errors above");
        }
    }

    /// Waits until this member must stop, and returns the reason.
    pub(crate) async fn failed(&self) -> End {
        let mut stop = self.stop.subscribe();
        let held = stop.wait_for(Option::is_some).await;
        match held.as_deref() {
            Ok(Some(end)) => end.clone(),
            // Unreachable: `self` holds the sender.
            _ => std::future::pending().await,
        }
    }

    /// Stops this member because it was removed from the cluster.
    pub(crate) fn set_removed(&self) {
        self.stop.set_removed();
    }

    /// A removed member gets no more entries, so the requests that wait for one can only fail.
    pub(crate) fn fail_requests_if_removed(&self) {
        if matches!(*self.stop.subscribe().borrow(), Some(End::Removed)) {
            self.fail_requests();
        }
    }

    /// Ends the proposals and reads that wait, and all later ones, with `Stopping`.
    pub(crate) fn fail_requests(&self) {
        self.stopping.cancel();
    }

    /// Stops Raft and closes the WAL.
    pub(super) async fn close(&self) {
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "failed to stop raft cleanly");
        }
        let wal = Arc::clone(&self.wal);
        match blocking(move || wal.close()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "failed to close the write-ahead log"),
            Err(error) => tracing::error!(%error, "failed to close the write-ahead log"),
        }
    }
}
