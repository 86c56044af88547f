//! Watches this member's disks, and hands the leadership over when one of them is full or hangs.
//!
//! The library commits once a majority has synced, with or without the leader. So a leader with a bad disk keeps sending heartbeats, is never voted out, and
//! ends up refusing every write of the cluster.
//!
//! Promises: the leadership moves only when the other voters with sound disks are a majority by themselves, so bad disks do not pass it to and fro.
//!
//! etcd: ends on a full disk, and sends no heartbeats while it waits for a sync.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use ballast_storage::mvcc::Store;
use openraft::ServerState;
use openraft::async_runtime::watch::WatchReceiver;
use parking_lot::Mutex;

use crate::peer::{Purpose, probe};
use crate::raft::node::RaftNode;

/// Why a member cannot take writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum DiskFault {
    #[error("no space left for the write-ahead log")]
    LogFull,
    #[error("a sync of the write-ahead log takes longer than the election timeout")]
    LogHangs,
    #[error("writes wait for a database commit that takes longer than two election timeouts")]
    DatabaseHangs,
}

/// What the watch has found.
#[derive(Debug, Default)]
pub(super) struct DiskWatch {
    hang: Mutex<Option<DiskFault>>,
    /// This member leads with a fault, and found no successor.
    no_successor: AtomicBool,
    /// The last term whose leadership was handed over; 0 for none.
    resigned_term: AtomicU64,
}

/// How long work has been waiting without progress. Counted in looks, so that a process that was paused does not blame its disk.
#[derive(Debug, Default)]
struct Stall {
    /// The progress at the last look, if work was waiting.
    waits_at: Option<u64>,
    lasts: Duration,
}

impl Stall {
    fn look(&mut self, waits_at: Option<u64>, interval: Duration) -> Duration {
        let stands = waits_at.is_some() && waits_at == self.waits_at;
        self.waits_at = waits_at;
        self.lasts = if stands {
            self.lasts + interval
        } else {
            Duration::ZERO
        };
        self.lasts
    }
}

impl RaftNode {
    pub fn disk_fault(&self) -> Option<DiskFault> {
        let full = (!self.wal.has_room()).then_some(DiskFault::LogFull);
        full.or(*self.disk.hang.lock())
    }

    /// Whether proposals should wait for the next leader. The library cannot say so: it stands still while it saves the successor's term on a hanging disk.
    pub(super) fn is_resigning(&self) -> bool {
        let resigned = self.disk.resigned_term.load(Ordering::Acquire);
        (resigned != 0 && resigned == self.published.borrow().term)
            || (!self.wal.has_room() && !self.disk.no_successor.load(Ordering::Acquire))
    }

    pub(super) async fn watch_disks(self: Arc<Self>, store: Arc<Store>) {
        let mut stopping = self.stopping();
        let (mut log, mut database) = (Stall::default(), Stall::default());
        let mut told = None;
        loop {
            tokio::select! {
                () = tokio::time::sleep(self.heartbeat) => {}
                _ = stopping.wait_for(|stopping| *stopping) => return,
            }
            let log = log.look(self.log.waits_at(), self.heartbeat);
            let waits_at = (!store.has_room()).then(|| store.durable().index);
            let database = database.look(waits_at, self.heartbeat);
            *self.disk.hang.lock() = if log >= self.election {
                Some(DiskFault::LogHangs)
            } else {
                (database >= 2 * self.election).then_some(DiskFault::DatabaseHangs)
            };
            let fault = self.disk_fault();
            if fault != std::mem::replace(&mut told, fault) {
                if let Some(fault) = fault {
                    tracing::warn!(%fault, "the disk does not take writes");
                } else {
                    tracing::info!("the disk takes writes again");
                }
            }
            let stuck = match fault.zip(self.term_to_resign()) {
                Some((fault, term)) => !self.resign(term, fault).await,
                None => false,
            };
            self.disk.no_successor.store(stuck, Ordering::Release);
        }
    }

    /// By the library's word: a member that was elected and cannot apply holds up the cluster too.
    fn term_to_resign(&self) -> Option<u64> {
        let metrics = self.raft().server_metrics();
        let server = metrics.borrow_watched();
        let term = server.vote.leader_id.term;
        let resigned = term == self.disk.resigned_term.load(Ordering::Acquire);
        (server.state == ServerState::Leader && !resigned).then_some(term)
    }

    /// False when there is no successor. Should the transfer fail, an election follows: the library sends no more heartbeats.
    async fn resign(&self, term: u64, fault: DiskFault) -> bool {
        let Some(successor) = self.successor(fault).await else {
            return false;
        };
        tracing::warn!(
            %fault,
            transferee_member_id = %format!("{successor:x}"),
            "transferring the leadership because of the disk"
        );
        self.disk.resigned_term.store(term, Ordering::Release);
        self.raft()
            .trigger()
            .transfer_leader(successor)
            .await
            .is_ok()
    }

    /// The voter with the most of the log, if those with sound disks are a majority.
    async fn successor(&self, fault: DiskFault) -> Option<u64> {
        let others = self.other_voters();
        let asked = others.iter().map(|&id| async move {
            self.peers().active_since(id)?;
            let mut client = self.peers().client(id, Purpose::Control)?;
            let answer = probe::ping(&mut client, self.election / 2).await.ok()?;
            let (matched, _) = self.progress_of(id)?;
            (!answer.disk_fault).then_some((matched, id))
        });
        let sound = futures::future::join_all(asked).await;
        let sound: Vec<(u64, u64)> = sound.into_iter().flatten().collect();
        let &(matched, id) = sound.iter().max()?;
        // Disks that hang together are not all noticed at the same moment.
        let does_better = fault != DiskFault::LogHangs || matched > self.wal.synced_index();
        (2 * sound.len() > others.len() + 1 && does_better).then_some(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_disk_that_is_idle_or_gets_on_does_not_hang() {
        let mut stall = Stall::default();
        let looks = [
            None,
            None,
            Some(1),
            Some(2),
            Some(2),
            Some(2),
            Some(3),
            None,
        ];
        let lasts = looks.map(|at| stall.look(at, Duration::from_secs(1)).as_secs());
        assert_eq!(lasts, [0, 0, 0, 0, 1, 2, 0, 0]);
    }
}
