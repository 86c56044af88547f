//! Runs a started member to its end, and says what its process must do then.
//!
//! Not here: signals, the restart itself and the exit status (`cli/server.rs`).

use std::pin::pin;

use anyhow::Context as _;

use super::{Node, StartError, Unready};
use crate::consensus::raft::End;
use crate::serve::connections::Ports;

/// How a member has ended, unless it has failed.
#[derive(Debug)]
pub enum Ending {
    /// The member was asked to stop.
    Stopped,
    Removed,
    /// Another database has made the state in memory obsolete. The ports are still open.
    Restart {
        purpose: &'static str,
        ports: Ports,
    },
}

impl Node {
    /// Serves until `stop`, a failure or the member's removal. Even a member that is not ready yet
    /// stops in order, so that it keeps what it has learnt.
    pub async fn run(
        self,
        unready: Unready,
        ports: Ports,
        on_ready: impl FnOnce(),
        stop: impl Future<Output = ()>,
    ) -> anyhow::Result<Ending> {
        let mut stop = pin!(stop);
        let ready = tokio::select! {
            ready = Box::pin(self.become_ready(unready)) => ready,
            () = &mut stop => return self.stop_as(Ending::Stopped, ports).await,
        };
        match ready {
            Err(StartError::Ended(End::Removed)) => {
                log_removal();
                return Ok(Ending::Removed);
            }
            Err(StartError::Ended(End::RestartRequired)) => {
                return Ok(self.restart_for_snapshot(ports).await);
            }
            Err(StartError::StartOver) => {
                self.start_over().await?;
                let purpose = "join a founder that was restored";
                return Ok(Ending::Restart { purpose, ports });
            }
            ready => ready?,
        }

        on_ready();
        let end = tokio::select! {
            end = self.failed() => end,
            () = &mut stop => return self.stop_as(Ending::Stopped, ports).await,
        };
        match end {
            // After a failure the node is not stopped, because that would write to failed storage.
            End::Failed { .. } => Err(end).context("this member cannot continue"),
            End::Removed => {
                log_removal();
                self.stop_as(Ending::Removed, ports).await
            }
            End::RestartRequired => Ok(self.restart_for_snapshot(ports).await),
        }
    }

    async fn stop_as(self, ending: Ending, ports: Ports) -> anyhow::Result<Ending> {
        // New clients are then refused as soon as the listeners stop, and turn to another member.
        drop(ports);
        self.stop().await?;
        Ok(ending)
    }

    async fn restart_for_snapshot(mut self, ports: Ports) -> Ending {
        self.end_calls_for_restart().await;
        let purpose = "open the installed snapshot";
        Ending::Restart { purpose, ports }
    }
}

/// A member cannot tell `member remove` from a peer's `--force-new-cluster`, which may lack writes.
fn log_removal() {
    tracing::error!(
        advice = "if another member was started with --force-new-cluster, keep this data directory, which may hold writes that it \
            lacks; after `member remove`, the data may be deleted",
        "the member has been permanently removed from the cluster"
    );
}
