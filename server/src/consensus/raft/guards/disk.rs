//! Monitors this member's disks, and transfers the leadership when one cannot keep new writes.
//!
//! openraft commits once a quorum has synced, with or without the leader. So a leader with a bad
//! disk keeps sending heartbeats, is never voted out, and ends up rejecting every write.
//!
//! Promises: the leadership does not bounce between bad disks. A leader that cannot write its log
//! gives way only if the other voters with healthy disks form a quorum by themselves. One that
//! cannot apply gives way only to a member that has applied further.
//!
//! etcd: exits on a full disk, and sends no heartbeats while it waits for a sync.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_storage::activity::WorkingThread;
use ballast_storage::mvcc::Store;
use parking_lot::Mutex;

use super::apply::{ApplyStall, ApplyState};
use super::files::FileGuard;
use crate::consensus::raft::log::LogStore;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::roster::{Roster, is_quorum_without_this_member};
use crate::consensus::raft::timeouts::Timeouts;
use crate::consensus::raft::transfer::{Healthy, Transfers};

/// Why a member cannot accept writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskFault {
    #[error("no space left for the write-ahead log")]
    LogFull,
    #[error("a sync of the write-ahead log takes longer than the election timeout")]
    LogHangs,
    #[error("writes wait for a database commit that takes longer than two election timeouts")]
    DatabaseHangs,
    #[error("the log has waited to be applied for two election timeouts, probably for a read")]
    ApplyHangs,
    #[error(
        "the member's files were deleted or replaced; do not stop it before you have saved its data with `etcdctl snapshot save`"
    )]
    FilesGone,
}

/// Knows whether this member's disks take writes.
pub(crate) struct DiskGuard {
    log: LogView,
    pub(crate) files: Arc<FileGuard>,
    hang: Mutex<Option<DiskFault>>,
    /// This member is the leader, has a disk fault, and found no successor.
    no_successor: AtomicBool,
}

impl DiskGuard {
    pub(crate) fn new(log: LogView, files: Arc<FileGuard>) -> Self {
        Self {
            log,
            files,
            hang: Mutex::default(),
            no_successor: AtomicBool::default(),
        }
    }

    pub(crate) fn fault(&self) -> Option<DiskFault> {
        let gone = self.files.are_gone().then_some(DiskFault::FilesGone);
        let full = (!self.log.has_room()).then_some(DiskFault::LogFull);
        gone.or(full).or(*self.hang.lock())
    }

    /// Whether the log's disk is full, and proposals should wait for the next leader.
    pub(crate) fn seeks_successor(&self) -> bool {
        !self.log.has_room() && !self.no_successor.load(Ordering::Acquire)
    }
}

/// How long pending work has made no progress. It adds up check intervals instead of reading a
/// clock, so that a paused process does not blame its disk.
#[derive(Debug, Default)]
struct Stall {
    /// The progress at the last check, if work was pending.
    pending_progress: Option<u64>,
    duration: Duration,
}

impl Stall {
    fn check(&mut self, pending_progress: Option<u64>, interval: Duration) -> Duration {
        let stalled = pending_progress.is_some() && pending_progress == self.pending_progress;
        self.pending_progress = pending_progress;
        self.duration = if stalled {
            self.duration + interval
        } else {
            Duration::ZERO
        };
        self.duration
    }

    /// In place of a check, for work that is found computing. That takes back some of its wait.
    fn ease(&mut self, interval: Duration) -> Duration {
        self.duration = self.duration.saturating_sub(interval);
        self.duration
    }
}

/// The work that a disk can stall.
#[derive(Debug, Default)]
struct Stalls {
    log: Stall,
    database: Stall,
    apply: ApplyStall,
}

/// The task that finds hangs for a [`DiskGuard`], and has a leader with a fault resign.
pub(crate) struct DiskWatch {
    pub(crate) disk: Arc<DiskGuard>,
    pub(crate) writes: LogStore,
    pub(crate) store: Arc<Store>,
    pub(crate) applying: Arc<WorkingThread>,
    pub(crate) roster: Roster,
    pub(crate) transfers: Transfers,
    pub(crate) timeouts: Timeouts,
}

impl DiskWatch {
    pub(crate) async fn run(self) {
        let log = &self.disk.log;
        let mut stalls = Stalls::default();
        let mut logged = None;
        loop {
            // Only a write, or the loss of its files, can give an idle member a fault.
            let is_idle = logged.is_none()
                && log.has_room()
                && self.writes.pending_progress().is_none()
                && log.applied_index() >= log.last().index
                && self.store.has_room();
            if is_idle {
                tokio::select! {
                    () = self.writes.write_begun() => {}
                    () = self.disk.files.found_gone.notified() => {}
                }
            }
            tokio::time::sleep(self.timeouts.heartbeat).await;

            let hang = self.find_hang(&mut stalls);
            *self.disk.hang.lock() = hang;
            self.writes.set_disk_hangs(hang.is_some());
            let fault = self.disk.fault();
            if fault != std::mem::replace(&mut logged, fault) {
                match fault {
                    // `files.rs` has better advice.
                    Some(DiskFault::FilesGone) => {}
                    Some(fault) => {
                        tracing::warn!(%fault, "disk is not accepting writes; check its free space and latency");
                    }
                    None => tracing::info!("disk is accepting writes again"),
                }
            }

            let stuck = match fault.zip(self.transfers.term_to_resign()) {
                Some((fault, term)) => !self.resign(term, fault).await,
                None => false,
            };
            self.disk.no_successor.store(stuck, Ordering::Release);
        }
    }

    /// Called once for each heartbeat interval.
    fn find_hang(&self, stalls: &mut Stalls) -> Option<DiskFault> {
        let store = &self.store;
        let (interval, election) = (self.timeouts.heartbeat, self.timeouts.election);
        let log = stalls.log.check(self.writes.pending_progress(), interval);

        // One large entry is one commit, which may compute for seconds.
        let pending_progress = (!store.has_room()).then(|| store.durable().index);
        let committer = pending_progress.and_then(|_| store.committer_activity());
        let database = match committer {
            Some(thread) if thread.is_running => stalls.database.ease(interval),
            _ => stalls.database.check(pending_progress, interval),
        };

        let apply = ApplyState {
            applied: self.disk.log.applied_index(),
            committed: self.disk.log.committed_index(),
            activity: self.applying.activity(),
        };
        let apply_hangs = stalls.apply.check(apply, interval, 2 * election);

        if log >= election {
            Some(DiskFault::LogHangs)
        } else if database >= 2 * election {
            Some(DiskFault::DatabaseHangs)
        } else {
            apply_hangs.then_some(DiskFault::ApplyHangs)
        }
    }

    /// Starts a leadership transfer, or returns false if there is no successor.
    async fn resign(&self, term: u64, fault: DiskFault) -> bool {
        let Some(successor) = self.successor(fault).await else {
            return false;
        };
        tracing::warn!(
            %fault,
            transferee_member_id = %successor,
            "transferring leadership because of a disk fault; check this member's disk"
        );
        self.transfers.resign_to(term, successor).await
    }

    /// The healthy voter that is furthest ahead, if the cluster would be better off with it.
    async fn successor(&self, fault: DiskFault) -> Option<MemberId> {
        let others = self.roster.other_voters();
        let pings = others.iter().map(|&id| self.transfers.ask_if_healthy(id));
        let healthy = futures::future::join_all(pings).await;
        let healthy: Vec<Healthy> = healthy.into_iter().flatten().collect();

        let have_quorum = is_quorum_without_this_member(healthy.len(), &others);
        let applied = self.disk.log.applied_index();
        let halfway = applied.midpoint(self.disk.log.committed_index().max(applied));

        let is_better = |voter: &&Healthy| {
            match fault {
                DiskFault::LogFull | DiskFault::FilesGone => have_quorum,
                // The successor's disk may be stalled too without having noticed.
                DiskFault::LogHangs => have_quorum && voter.matched > self.disk.log.synced_index(),
                // This member still writes its log, so the successor's quorum may include it.
                DiskFault::DatabaseHangs => voter.applied > applied,
                // Among equally slow disks, some member is always an entry ahead.
                DiskFault::ApplyHangs => voter.applied > halfway,
            }
        };
        let better = healthy.iter().filter(is_better);
        Some(better.max_by_key(|voter| (voter.matched, voter.id))?.id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_or_progressing_disk_is_not_stalled() {
        let mut stall = Stall::default();
        let checks = [
            None,
            None,
            Some(1),
            Some(2),
            Some(2),
            Some(2),
            Some(3),
            None,
        ];
        let duration = checks.map(|at| stall.check(at, Duration::from_secs(1)).as_secs());
        assert_eq!(duration, [0, 0, 0, 0, 1, 2, 0, 0]);
    }
}
