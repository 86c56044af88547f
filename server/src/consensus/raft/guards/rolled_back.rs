//! Stops a member whose log lacks entries that it has acknowledged, as after a disk's rollback.
//!
//! Each heartbeat names the last entry that the leader knows the follower to have synced. A member
//! without that entry has also forgotten its votes, and could help to elect a leader that lacks
//! acknowledged writes. So openraft's `allow_log_reversion`, which would refill it, stays off.
//!
//! Promises: the member does not start again under its ID, although the next leader would not know,
//! until its own disk holds that entry and that leader's vote. Its exit status says that the data
//! may be discarded only if the leader has all that the member has applied.
//!
//! Not here: a rollback that no leader sees, because the leader has changed since. That member just
//! catches up, unless it has helped to outvote a write (`diverged.rs`).
//!
//! etcd: the raft library panics with "tocommit is out of range".

use std::collections::HashMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::Inclusion;
use ballast_storage::wal::Wal;
use ballast_storage::{StorageError, dirs};
use openraft::raft::AppendEntriesRequest;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use tonic::Status;

use super::diverged::HistoryGuard;
use crate::consensus::peer::Peers;
use crate::consensus::raft::entry::{LogId, TypeConfig, position};
use crate::consensus::raft::failure::StopSignal;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::{RaftOptions, StartError};
use crate::runtime::fatal::Exit;
use crate::runtime::tasks::blocking;
use crate::verdict::histories;

/// The entry that a member lacks. It is the file's second line, after the finding in words.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
struct Missing {
    index: u64,
    /// None for data of release 0.4.0, which recorded no terms.
    term: Option<u64>,
    leader_term: u64,
    /// The member has applied nothing that the leader lacks.
    is_prefix: bool,
}

impl Missing {
    fn parse(file: &str) -> Option<Self> {
        if let Some(line) = file.lines().nth(1) {
            return serde_json::from_str(line).ok();
        }

        // Release 0.4.0 wrote only the finding, with the missing entry and the end of the log. A
        // log that was long enough had another term there, so only a longer one is another log.
        let mut indexes = file.split("entry ").skip(1).map(|rest| {
            let digits = rest.split(|letter: char| !letter.is_ascii_digit()).next()?;
            digits.parse::<u64>().ok()
        });
        Some(Self {
            index: indexes.next()??.max(indexes.next()??.saturating_add(1)),
            term: None,
            leader_term: 0,
            is_prefix: true,
        })
    }

    fn is_held_by(self, wal: &Wal) -> bool {
        let found = wal.term_of(self.index);
        let has_entry = found.is_some_and(|found| self.term.is_none_or(|term| term == found));
        (has_entry || self.index <= wal.purged().index)
            && wal.vote().is_some_and(|vote| vote.term >= self.leader_term)
    }

    fn exit(self) -> Exit {
        if self.is_prefix {
            Exit::SetBack
        } else {
            Exit::SetBackWithOwnWrites
        }
    }
}

/// Refuses to start a member that was found to be rolled back, unless it has its entries again or
/// is to found a new cluster. Call it before anything is added to the log.
pub(crate) fn check_at_start(wal: &Wal, options: &RaftOptions) -> Result<(), StartError> {
    let path = &options.rolled_back_path;
    let file = match std::fs::read_to_string(path) {
        Ok(file) => file,
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(()),
        Err(error) => return Err(StorageError::io("read", path, error).into()),
    };

    let missing = Missing::parse(&file);
    if missing.is_some_and(|missing| missing.is_held_by(wal)) {
        tracing::info!("the log has the entries again that this member had lost");
    } else if !options.force_alone {
        return Err(StartError::RolledBack {
            why: with_advice(file.lines().next().unwrap_or_default(), path),
            exit: missing.map_or(Exit::SetBackWithOwnWrites, Missing::exit),
        });
    }

    std::fs::remove_file(path).map_err(|error| StorageError::io("remove", path, error))?;
    Ok(dirs::sync(&path.with_file_name(""))?)
}

fn with_advice(finding: &str, file: &Path) -> String {
    let data_dir = file.ancestors().nth(2).unwrap_or(file);
    let data_dir = ballast_text::shell_word(&data_dir.to_string_lossy());
    format!(
        "this member has lost log entries that it acknowledged: {finding}. Put back its complete data, or copy this directory with any --wal-dir and replace the \
         member: remove it, empty its data and WAL directories, and add it again. If a majority is out in this way, and one member still has \
         all entries, build a new cluster with `ballast restore --from` on that member's directory (with any --wal-dir as --source-wal-dir). If none has, stop all members, give up the \
         missing writes with `ballast accept-loss --data-dir={data_dir}` on each that is out, and start them again"
    )
}

/// The follower's side.
#[derive(Debug)]
pub(crate) struct RollbackGuard {
    log: LogView,
    /// The index of a snapshot that is being installed. The log follows it only later.
    snapshot_index: AtomicU64,
    /// The leader is being asked about this member's history.
    is_asking: AtomicBool,
    history: Arc<HistoryGuard>,
    peers: Arc<Peers>,
    path: PathBuf,
    stop: StopSignal,
}

impl RollbackGuard {
    pub(super) fn new(
        log: LogView,
        history: Arc<HistoryGuard>,
        options: &RaftOptions,
        stop: StopSignal,
    ) -> Self {
        Self {
            log,
            snapshot_index: AtomicU64::default(),
            is_asking: AtomicBool::default(),
            history,
            peers: Arc::clone(&options.peers),
            path: options.rolled_back_path.clone(),
            stop,
        }
    }

    /// Returns the index of an earlier snapshot, or 0, for [`Self::forget_snapshot`].
    pub(crate) fn expect_snapshot(&self, index: u64) -> u64 {
        self.snapshot_index.fetch_max(index, Ordering::AcqRel)
    }

    /// The snapshot was not installed after all.
    pub(crate) fn forget_snapshot(&self, earlier: u64) {
        self.snapshot_index.store(earlier, Ordering::Release);
    }

    /// Whether this process has begun to install a snapshot.
    pub(crate) fn has_snapshot(&self) -> bool {
        self.snapshot_index.load(Ordering::Acquire) > 0
    }

    /// Rejects a heartbeat that names an entry which is not in the log, and stops this member.
    pub(crate) fn check_heartbeat(
        self: &Arc<Self>,
        heartbeat: &AppendEntriesRequest<TypeConfig>,
    ) -> Result<(), Status> {
        let Some(acknowledged) = heartbeat.prev_log_id.as_ref().map(position) else {
            return Ok(());
        };
        let is_kept = histories::holds(&*self.history, acknowledged)
            || acknowledged.index <= self.snapshot_index.load(Ordering::Acquire);
        // A later leader may have replaced the entry. Its term is stored before that, and read here
        // after the log.
        let leader = heartbeat.vote.leader_id;
        if is_kept || histories::is_deposed(&*self.history, leader.term) {
            return Ok(());
        }

        // The leader gives up on a heartbeat too soon to wait for the rest.
        if !self.is_asking.swap(true, Ordering::AcqRel) {
            let missing = Missing {
                index: acknowledged.index,
                term: Some(acknowledged.term),
                leader_term: leader.term,
                is_prefix: false,
            };
            tokio::spawn(Arc::clone(self).take_out(MemberId(leader.voted_for), missing));
        }
        Err(Status::data_loss(
            "the member has lost log entries that it acknowledged; replace it",
        ))
    }

    async fn take_out(self: Arc<Self>, leader: MemberId, mut missing: Missing) {
        let finding = format!(
            "leader {leader} got its acknowledgement of entry {}, and its log ends at entry {}",
            missing.index,
            self.log.last().index
        );

        // A member with writes of its own is not just behind, and may even be of the majority.
        let inclusion = self.history.ask_for_inclusion(&self.peers, leader).await;
        if inclusion == Some(Inclusion::Contradicted) {
            let conflict = "each log has entries that the other lacks";
            self.history
                .refuse_leader(leader, missing.leader_term, conflict);
            return self.is_asking.store(false, Ordering::Release);
        }

        missing.is_prefix = inclusion == Some(Inclusion::Included);
        let (why, path) = (with_advice(&finding, &self.path), self.path.clone());
        if let Ok(Err(error)) = blocking(move || record(&path, &finding, missing)).await {
            tracing::warn!(%error, "failed to record that this member was rolled back; do not start it again");
        }
        self.stop.set_as(missing.exit(), &why);
    }
}

fn record(path: &Path, finding: &str, missing: Missing) -> Result<(), StorageError> {
    let missing = serde_json::to_string(&missing).expect("numbers can be serialized");
    dirs::replace_file(path, format!("{finding}\n{missing}\n").as_bytes())
}

/// The leader's side: the last index that each follower has acknowledged, as its heartbeats say.
///
/// openraft must not see a conflict at or below that index. It would send the same entries again
/// without a pause, for as long as the follower runs.
#[derive(Debug, Default)]
pub(crate) struct Acknowledged(Mutex<HashMap<MemberId, u64>>);

impl Acknowledged {
    pub(crate) fn record(&self, member: MemberId, last: Option<&LogId>) {
        let index = last.map_or(0, |last| position(last).index);
        self.0.lock().insert(member, index);
    }

    pub(crate) fn includes(&self, member: MemberId, entry: &LogId) -> bool {
        self.0.lock().get(&member) >= Some(&position(entry).index)
    }
}
