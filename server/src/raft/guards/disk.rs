//! Monitors this member's disks, and transfers the leadership when one cannot keep new writes.
//!
//! openraft commits once a quorum has synced, with or without the leader. So a leader with a bad
//! disk keeps sending heartbeats, is never voted out, and ends up rejecting every write.
//!
//! Promises: the leadership moves only when the other voters with healthy disks form a quorum by
//! themselves, so it does not bounce between bad disks.
//!
//! etcd: exits on a full disk, and sends no heartbeats while it waits for a sync.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_storage::mvcc::Store;
use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::peer::{Purpose, probe};
use crate::raft::members::is_quorum_without_this_member;
use crate::raft::node::RaftNode;

/// Why a member cannot accept writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskFault {
    #[error("no space left for the write-ahead log")]
    LogFull,
    #[error("a sync of the write-ahead log takes longer than the election timeout")]
    LogHangs,
    #[error("writes wait for a database commit that takes longer than two election timeouts")]
    DatabaseHangs,
    #[error(
        "the member's files were deleted or replaced; do not stop it before you have saved its data with `etcdctl snapshot save`"
    )]
    FilesGone,
}

/// The results of the disk checks.
#[derive(Debug, Default)]
pub(in crate::raft) struct DiskWatch {
    hang: Mutex<Option<DiskFault>>,
    /// This member is the leader, has a disk fault, and found no successor.
    no_successor: AtomicBool,
    wake: Notify,
}

impl DiskWatch {
    /// Has an idle member look at its disks.
    pub(super) fn look_again(&self) {
        self.wake.notify_one();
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
}

impl RaftNode {
    pub fn disk_fault(&self) -> Option<DiskFault> {
        let gone = self.files.are_gone().then_some(DiskFault::FilesGone);
        let full = (!self.wal.has_room()).then_some(DiskFault::LogFull);
        gone.or(full).or(*self.disk.hang.lock())
    }

    /// Whether proposals should wait for the next leader. openraft cannot report this, because it
    /// blocks while it saves the successor's term to a stalled disk.
    pub(in crate::raft) fn is_resigning(&self) -> bool {
        let term = self.leadership.status().term;
        self.leadership.has_resigned_in(term)
            || (!self.wal.has_room() && !self.disk.no_successor.load(Ordering::Acquire))
    }

    pub(in crate::raft) async fn watch_disks(self: Arc<Self>, store: Arc<Store>) {
        let mut stopping = self.stopping();
        let (mut log, mut database) = (Stall::default(), Stall::default());
        let mut logged = None;
        loop {
            // Only a write, or the loss of its files, can give an idle member a fault.
            let is_idle = logged.is_none()
                && self.wal.has_room()
                && self.log.pending_progress().is_none()
                && *self.applied.borrow() >= self.wal.last().index
                && store.has_room();
            let next = async {
                if is_idle {
                    tokio::select! {
                        () = self.log.write_begun() => {}
                        () = self.disk.wake.notified() => {}
                    }
                }
                tokio::time::sleep(self.timeouts.heartbeat).await;
            };
            tokio::select! {
                () = next => {}
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
            let log = log.check(self.log.pending_progress(), self.timeouts.heartbeat);
            let pending_progress = (!store.has_room()).then(|| store.durable().index);
            let database = database.check(pending_progress, self.timeouts.heartbeat);
            *self.disk.hang.lock() = if log >= self.timeouts.election {
                Some(DiskFault::LogHangs)
            } else {
                (database >= 2 * self.timeouts.election).then_some(DiskFault::DatabaseHangs)
            };
            let fault = self.disk_fault();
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
            let stuck = match fault.zip(self.term_to_resign()) {
                Some((fault, term)) => !self.resign(term, fault).await,
                None => false,
            };
            self.disk.no_successor.store(stuck, Ordering::Release);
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
        self.resign_to(term, successor).await
    }

    /// The healthy voter with the longest log, if the healthy voters form a quorum.
    async fn successor(&self, fault: DiskFault) -> Option<MemberId> {
        let others = self.other_voters();
        let pings = others.iter().map(|&id| async move {
            self.peers().active_since(id)?;
            let mut client = self.peers().client(id, Purpose::Control)?;
            let answer = probe::ping(&mut client, self.timeouts.election / 2)
                .await
                .ok()?;
            let (matched, _) = self.progress_of(id)?;
            (!answer.disk_fault).then_some((matched, id))
        });
        let healthy = futures::future::join_all(pings).await;
        let healthy: Vec<(u64, MemberId)> = healthy.into_iter().flatten().collect();
        let &(matched, id) = healthy.iter().max()?;
        // The successor's disk may be stalled too without having noticed, so it must be ahead.
        let is_ahead = fault != DiskFault::LogHangs || matched > self.wal.synced_index();
        (is_quorum_without_this_member(healthy.len(), &others) && is_ahead).then_some(id)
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
