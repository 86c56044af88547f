//! Stops a member whose log lacks entries that it has acknowledged, as after a disk's rollback.
//!
//! Each heartbeat names the last entry that the leader knows the follower to have synced. A member
//! without that entry has also forgotten its votes, and could help to elect a leader that lacks
//! acknowledged writes. So openraft's `allow_log_reversion`, which would refill it, stays off.
//!
//! Promises: the member does not start again under its ID, although the next leader would not know.
//!
//! Not here: a rollback that no leader sees, because the leader has changed since. That member just
//! catches up, unless it has helped to outvote a write (`diverged.rs`).
//!
//! etcd: the raft library panics with "tocommit is out of range".

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use ballast_api::MemberId;
use ballast_storage::wal::Wal;
use ballast_storage::{StorageError, dirs};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use tonic::Status;

use crate::consensus::raft::entry::{LogId, TypeConfig, position};
use crate::consensus::raft::failure::StopSignal;
use crate::consensus::raft::open::Parts;
use crate::consensus::raft::{RaftOptions, StartError};
use crate::runtime::fatal::Exit;
use crate::runtime::tasks::blocking;

/// Refuses to start a member that was found to be rolled back, unless it is to found a new cluster.
pub(in crate::consensus::raft) fn check_at_start(options: &RaftOptions) -> Result<(), StartError> {
    let path = &options.rolled_back_path;
    match std::fs::read_to_string(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        Err(error) => Err(StorageError::io("read", path, error).into()),
        Ok(_) if options.force_alone => {
            let removed = std::fs::remove_file(path);
            Ok(removed.map_err(|error| StorageError::io("remove", path, error))?)
        }
        Ok(finding) => Err(StartError::RolledBack(with_advice(finding.trim_end()))),
    }
}

fn with_advice(finding: &str) -> String {
    format!(
        "this member has lost log entries that it acknowledged, as when its disk is set back to a copy: {finding}. Going on could lose \
         acknowledged writes, so replace the member: remove it, empty its data and WAL directories, and add it again. If no \
         majority is left for that, build a new cluster with `ballast restore --from` on the directory of the member that is furthest ahead"
    )
}

/// The follower's side.
#[derive(Debug)]
pub(crate) struct RollbackGuard {
    wal: Arc<Wal>,
    /// The index of a snapshot that is being installed. The log follows it only later.
    snapshot_index: AtomicU64,
    path: PathBuf,
    stop: StopSignal,
}

impl RollbackGuard {
    pub(crate) fn new(parts: &Parts, options: &RaftOptions) -> Self {
        Self {
            wal: Arc::clone(&parts.wal),
            snapshot_index: AtomicU64::default(),
            path: options.rolled_back_path.clone(),
            stop: parts.stop.clone(),
        }
    }

    pub(crate) fn expect_snapshot(&self, index: u64) {
        self.snapshot_index.fetch_max(index, Ordering::AcqRel);
    }

    /// Whether this process has begun to install a snapshot.
    pub(crate) fn has_snapshot(&self) -> bool {
        self.snapshot_index.load(Ordering::Acquire) > 0
    }

    /// Rejects a heartbeat that names an entry which is not in the log, and stops this member.
    pub(crate) async fn check_heartbeat(
        &self,
        heartbeat: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), Status> {
        let Some(acknowledged) = heartbeat.prev_log_id.as_ref().map(position) else {
            return Ok(());
        };
        // The entry is looked for first, because a purge may take it in between.
        let is_kept = self.wal.term_of(acknowledged.index) == Some(acknowledged.term)
            || acknowledged.index <= self.wal.purged().index
            || acknowledged.index <= self.snapshot_index.load(Ordering::Acquire);
        // A later leader may have replaced the entry. Its term is stored before that, and read here
        // after the log.
        let leader = heartbeat.vote.leader_id;
        if is_kept || self.wal.vote().is_some_and(|own| own.term > leader.term) {
            return Ok(());
        }

        let finding = format!(
            "leader {} got its acknowledgement of entry {}, and its log ends at entry {}",
            MemberId(leader.voted_for),
            acknowledged.index,
            self.wal.last().index
        );
        let why = with_advice(&finding);
        let path = self.path.clone();
        if let Ok(Err(error)) = blocking(move || record(&path, &finding)).await {
            tracing::warn!(%error, "failed to record that this member was rolled back; do not start it again");
        }
        self.stop.set_as(Exit::DataLost, &why);
        Err(Status::data_loss(
            "the member has lost log entries that it acknowledged; replace it",
        ))
    }
}

fn record(path: &Path, finding: &str) -> Result<(), StorageError> {
    let written = std::fs::write(path, format!("{finding}\n"));
    written.map_err(|error| StorageError::io("write", path, error))?;
    dirs::sync(path)?;
    dirs::sync(&path.with_file_name(""))
}

/// The leader's side: the last index that each follower has acknowledged, as its heartbeats say.
///
/// openraft must not see a conflict at or below that index. It would send the same entries again
/// without a pause, for as long as the follower runs.
#[derive(Clone, Debug, Default)]
pub(crate) struct Acknowledged(Arc<Mutex<HashMap<MemberId, u64>>>);

impl Acknowledged {
    pub(crate) fn record(&self, member: MemberId, last: Option<&LogId>) {
        let index = last.map_or(0, |last| position(last).index);
        self.0.lock().insert(member, index);
    }

    pub(crate) fn includes(&self, member: MemberId, entry: &LogId) -> bool {
        self.0.lock().get(&member) >= Some(&position(entry).index)
    }
}
