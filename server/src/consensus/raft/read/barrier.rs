//! Batches linearizable reads, so that many share one ReadIndex request to the leader.
//!
//!     reads queue --> a quorum confirms the leader --> its commit index is applied here --> read
//!
//! With `--leader-lease-reads` a valid lease replaces the confirmation (`lease.rs`).
//!
//! Promises: a read joins only a round that has not been sent yet. A round waits for its answer
//! while the leader stays, however slow that is. The reads of a failed round join the next one,
//! until they time out.
//!
//! etcd: linearizableReadLoop in server/etcdserver/v3_server.go.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb as pb;
use openraft::ReadPolicy;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::timeout;

use super::Reads;
use crate::consensus::peer::Purpose;
use crate::consensus::peer::identity::is_unknown_member;
use crate::consensus::raft::ProposeError;
use crate::consensus::raft::entry::position;

/// How often cancelled reads are dropped while there is no leader.
const SWEEP_INTERVAL: Duration = Duration::from_millis(500);
/// The delay after a failed round.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

type Waiter = oneshot::Sender<Result<(), ProposeError>>;

/// Reads that wait for the next round.
#[derive(Debug, Default)]
pub(crate) struct Barrier {
    waiting: Mutex<Vec<Waiter>>,
    wake: Notify,
    is_closed: AtomicBool,
}

impl Barrier {
    /// Joins the next round.
    pub(super) async fn wait(&self) -> Result<(), ProposeError> {
        let (waiter, result) = oneshot::channel();
        self.waiting.lock().push(waiter);
        self.wake.notify_one();
        if self.is_closed.load(Ordering::Acquire) {
            self.close();
        }
        result.await.unwrap_or(Err(ProposeError::Stopping))
    }

    /// Fails the queued reads and all later ones, because no further round will run.
    fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        answer(self.take(), Err(ProposeError::Stopping));
    }

    /// Takes the queued reads, and drops the cancelled ones.
    fn take(&self) -> Vec<Waiter> {
        let mut waiting = std::mem::take(&mut *self.waiting.lock());
        waiting.retain(|waiter| !waiter.is_closed());
        waiting
    }

    fn requeue(&self, mut round: Vec<Waiter>) {
        let mut waiting = self.waiting.lock();
        round.append(&mut waiting);
        *waiting = round;
    }
}

fn answer(round: Vec<Waiter>, result: Result<(), ProposeError>) {
    for waiter in round {
        // The read may have been cancelled.
        let _ = waiter.send(result);
    }
}

impl Reads {
    /// Runs ReadIndex rounds while reads are queued, until the member stops.
    pub(crate) async fn run(self: Arc<Self>) {
        self.stopping.run_until_cancelled(self.run_rounds()).await;
        self.barrier.close();
    }

    async fn run_rounds(self: &Arc<Self>) {
        loop {
            self.barrier.wake.notified().await;
            while !self.barrier.waiting.lock().is_empty() {
                let leader = tokio::select! {
                    leader = self.leadership.wait_for_leader() => leader,
                    // Drop cancelled reads, so that the queue does not grow without a leader.
                    () = tokio::time::sleep(SWEEP_INTERVAL) => {
                        let waiting = self.barrier.take();
                        self.barrier.requeue(waiting);
                        continue;
                    }
                };
                let Ok(leader) = leader else { return };
                let round = self.barrier.take();
                if let Some(index) = self.run_round(leader).await {
                    if self.log.applied_index() >= index {
                        answer(round, Ok(()));
                    } else {
                        tokio::spawn(Arc::clone(self).answer_when_applied(round, index));
                    }
                } else {
                    self.barrier.requeue(round);
                    tokio::time::sleep(RETRY_INTERVAL).await;
                }
            }
        }
    }

    /// None if the request fails, or if the leader or its term changes first.
    async fn run_round(&self, leader: MemberId) -> Option<u64> {
        let mut changes = self.leadership.changes();
        let term = changes.borrow().term;
        let asked = (Some(leader), term);
        let index = tokio::select! {
            biased;
            reply = timeout(self.request_timeout, self.request_read_index(leader)) => reply.ok()?,
            _ = changes.wait_for(|now| (now.leader, now.term) != asked) => None,
        }?;

        // The index is that of an entry of the leader's term. A member that has passed it without
        // such an entry has another log, which the guards may not have seen yet.
        let has_passed = self.log.applied_index() >= index;
        (!has_passed || self.log.last().term >= term).then_some(index)
    }

    async fn answer_when_applied(self: Arc<Self>, round: Vec<Waiter>, index: u64) {
        let mut applied = self.log.applied();
        let is_applied = tokio::select! {
            biased;
            reached = applied.wait_for(|applied| *applied >= index) => reached.is_ok(),
            () = self.stopping.cancelled() => false,
        };
        answer(
            round,
            is_applied.then_some(()).ok_or(ProposeError::Stopping),
        );
    }

    /// Asks the leader for the index that must be applied before a read. None on failure.
    async fn request_read_index(&self, leader: MemberId) -> Option<u64> {
        if leader == self.roster.own_id() {
            return self.read_index().await;
        }
        let mut client = self.roster.peers().client(leader, Purpose::Forward)?;
        let term = self.log.stored_term();
        match client.read_index(pb::ReadIndexRequest { term }).await {
            Ok(reply) => Some(reply.into_inner().index),
            Err(status) => {
                tracing::debug!(error = %status, "failed to get the read index from the leader");
                if is_unknown_member(&status) {
                    self.roster.peers().record_failure(leader, &status);
                }
                None
            }
        }
    }

    /// Returns an index that covers every write acknowledged before the call. Uses the leader lease
    /// if it can, and asks a quorum otherwise. None if this member is not the leader.
    async fn read_index(&self) -> Option<u64> {
        match self.index_by_lease().await {
            Some(index) => Some(index),
            None => self.confirmed_index().await,
        }
    }

    /// Like [`Self::read_index`], for the reads of a member that was in `term` after they began.
    ///
    /// That says what its reply to a heartbeat would. So if it and the leader are a quorum, as two
    /// of three are, nobody else is asked.
    pub(crate) async fn read_index_for(&self, member: MemberId, term: u64) -> Option<u64> {
        let linearizer = self.raft.get_read_linearizer(ReadPolicy::LeaseRead).await;
        // Only the index is taken from openraft here; its lease proves nothing.
        let at = linearizer.map(|it| position(it.read_log_id().log_id()));
        let is_either = |id| id == member || id == self.roster.own_id();
        match at {
            Ok(at) if at.term == term && self.roster.is_quorum(is_either) => Some(at.index),
            _ => self.read_index().await,
        }
    }

    /// Like [`Self::read_index`], but always asks a quorum.
    pub(crate) async fn confirmed_index(&self) -> Option<u64> {
        let linearizer = self.raft.get_read_linearizer(ReadPolicy::ReadIndex).await;
        Some(position(linearizer.ok()?.read_log_id().log_id()).index)
    }
}
