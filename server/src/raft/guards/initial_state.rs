//! Makes a new member start from a snapshot if the log alone would not give it all data.
//!
//! A restored or imported database holds data that no log entry wrote, while its log begins at
//! index 1. Raft sends a snapshot only for purged entries, so the first entry is purged: by the
//! leader before it adds a member, and by the others, which may lead next, when they see a learner.
//!
//! etcd: a restore writes a Raft snapshot (etcdutl/snapshot/v3_snapshot.go).

use std::sync::Arc;
use std::time::Duration;

use ballast_storage::StorageError;
use ballast_storage::mvcc::Store;
use ballast_storage::schema::Table;
use openraft::async_runtime::watch::WatchReceiver;

use crate::raft::ProposeError;
use crate::raft::node::RaftNode;

const PURGE_CHECK_INTERVAL: Duration = Duration::from_millis(10);

/// Whether the database holds nothing but the member's identity. The origin of other data is not
/// recorded, so after a restart any of it may have been restored.
pub(in crate::raft) fn is_blank(store: &Store) -> Result<bool, StorageError> {
    if store.view().revision() > 1 {
        return Ok(false);
    }
    for table in Table::SMALL {
        if !matches!(table, Table::Meta | Table::Member) && !store.table(table)?.is_empty() {
            return Ok(false);
        }
    }
    Ok(true)
}

impl RaftNode {
    /// Returns once this member would send all of its data to a member with an empty log.
    pub(in crate::raft) async fn prepare_for_new_member(&self) -> Result<(), ProposeError> {
        while self.replay_may_omit_data() {
            let has_snapshot = self
                .raft()
                .data_metrics()
                .borrow_watched()
                .snapshot
                .is_some();
            let trigger = self.raft().trigger();
            // openraft counts entries from 0, and purges only those that a snapshot covers.
            let triggered = if has_snapshot {
                trigger.purge_log(0).await
            } else {
                trigger.snapshot().await
            };
            triggered.map_err(|_| ProposeError::Stopping)?;
            tokio::time::sleep(PURGE_CHECK_INTERVAL).await;
        }
        Ok(())
    }

    /// Prepares this member as soon as the membership has a learner.
    pub(in crate::raft) async fn prepare_for_learners(self: Arc<Self>) {
        let (mut role_changes, mut applied) = (self.role_changes(), self.applied());
        let prepared = async {
            applied.wait_for(|index| *index > 0).await.ok()?;
            while self.replay_may_omit_data() {
                let config = self.group_in_effect();
                if config.membership().non_write_voter_ids().next().is_some() {
                    return self.prepare_for_new_member().await.ok();
                }
                role_changes.changed().await.ok()?;
            }
            Some(())
        };
        let mut stopping = self.stopping();
        tokio::select! {
            _ = prepared => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
    }

    fn replay_may_omit_data(&self) -> bool {
        !self.database_was_blank && self.purged_index() == 0
    }
}
