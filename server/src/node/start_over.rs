//! Lets a member that started empty, and before a founder that was restored, join that founder.
//!
//! Such a member has taken the ID of an empty cluster (`peer/founders.rs`). It gives that ID up,
//! and then starts as if it had come later.
//!
//! Promises: only a member that has no data, and no entry of any leader, discards its files.

use std::time::Duration;

use ballast_storage::StorageError;

use super::Node;

const LOOK_INTERVAL: Duration = Duration::from_millis(200);

impl Node {
    /// Returns if this member is unused, and a restored founder waits for it under another cluster
    /// ID. Otherwise it never returns.
    pub(super) async fn find_restored_founder(&self) {
        let raft = &self.context.raft;
        while raft.is_unused() {
            let founders = raft.peers().founders_with_data(&raft.peers().ids()).await;
            // Founders that were restored from different data are in different clusters.
            let is_apart = founders.iter().all(|founder| founder.is_in_other_cluster);
            if is_apart && !founders.is_empty() && raft.is_unused() {
                return;
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
        std::future::pending::<()>().await;
    }

    /// Stops the member and discards its identity. The process must restart afterwards.
    pub(super) async fn start_over(self) -> Result<(), StorageError> {
        let raft = self.context.raft.clone();
        let data_dir = self.stop_keeping_lock().await?;

        // A leader of the empty cluster may have called meanwhile.
        if raft.is_unused() {
            data_dir.discard()?;
        }
        Ok(())
    }
}
