//! `propose`, `read_barrier`, and the start and the stop of the library.
//!
//! Promises: an answered proposal is committed and applied here. A read after `read_barrier` sees every write that was answered
//! before the barrier was asked for.
//! Not here: what commands mean (`apply`), bytes (`command.rs`).
//!
//! etcd: server/etcdserver/v3_server.go (the proposing half), server/etcdserver/raft.go.

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use ballast_api::ballastpeerpb::refusal::Reason;
use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::mvcc::Store;
use ballast_storage::wal::Wal;
use openraft::Raft;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::{Notify, watch};
use tokio::time::timeout;

use crate::apply::{Applied, Apply};
use crate::clock::Clock;
use crate::peer::Peers;
use crate::raft::barrier::Barrier;
use crate::raft::command::{Command, TypeConfig, committed_leader};
use crate::raft::disk_watch::DiskWatch;
use crate::raft::failure::{Failure, raft_error};
use crate::raft::forward::{Forwarder, Outcome, Waiting, request_id};
use crate::raft::given_up::GivenUp;
use crate::raft::leadership::Heard;
use crate::raft::lease_read::{Accepted, Fresh, LeaseReads, trust};
use crate::raft::log_store::LogStore;
use crate::raft::open::open_parts;
use crate::raft::options::APPLY_GAP_MAX;
use crate::raft::snapshot::Sending;
use crate::raft::state_machine::StateMachine;
use crate::raft::transport::Transport;
use crate::raft::{End, ProposeError, RaftOptions, RaftStatus, StartError};
use crate::tasks::blocking;

/// A read that waits longer for its barrier is counted as slow (etcd: readIndexRetryTime).
const SLOW_BARRIER: Duration = Duration::from_millis(500);

/// Between a refusal and the next attempt at whoever leads then.
const REFUSED_RETRY: Duration = Duration::from_millis(10);

/// A running member of the group.
pub struct RaftNode {
    raft: Raft<TypeConfig, StateMachine>,
    pub(super) wal: Arc<Wal>,
    pub(super) log: LogStore,
    /// At the start no leader had written to the log.
    pub(super) began_empty: bool,
    pub(super) member_id: u64,
    peers: Arc<Peers>,
    forwarder: Forwarder,
    waiting: Arc<Waiting>,
    pub(super) barrier: Barrier,
    pub(super) lease_reads: LeaseReads,
    pub(super) fresh: Fresh,
    pub(super) heard: Heard,
    pub(super) disk: DiskWatch,
    pub(super) wake_leadership: Notify,
    /// When the leader that is known began to lead.
    pub(super) elected_at: parking_lot::Mutex<Option<std::time::Instant>>,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) published: watch::Sender<RaftStatus>,
    /// This member leads, is the only voter, and has applied everything of earlier terms: nobody else can commit anything.
    pub(super) leads_alone: AtomicBool,
    pub(super) leads: AtomicBool,
    /// Membership changes under way: from before they are proposed.
    pub(super) changing: AtomicUsize,
    pub(super) changes_lock: tokio::sync::Mutex<()>,
    /// What is no record of a snapshot of another member, while it is received.
    pub(super) snapshot_path: PathBuf,
    pub(super) sending: Sending,
    pub(super) given_up: GivenUp,
    stopping: watch::Sender<bool>,
    pub(super) failure: Failure,
    pub(super) timeout: Duration,
    pub(super) heartbeat: Duration,
    pub(super) election: Duration,
}

impl std::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftNode")
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}

/// How a proposal to this member's own log ended, when it was not applied.
enum NotApplied {
    /// It is not in the log and will not be.
    Refused,
    Error(ProposeError),
}

impl RaftNode {
    /// Opens the log, makes a group of the founders when there is none, and takes part. Returns when the log is recovered; a leader is
    /// known later.
    pub async fn start(
        options: RaftOptions,
        store: Arc<Store>,
        apply: Arc<dyn Apply>,
    ) -> Result<Arc<Self>, StartError> {
        let parts = open_parts(&options, &store, apply).await?;
        let applied = parts.machine.applied();
        let sending = Sending::default();
        let given_up = GivenUp::default();
        let accepted = Accepted::default();
        let shortest_election = Duration::from_millis(options.shortest_election_millis());
        let trust = options.lease_reads.then(|| trust(shortest_election));
        let heard_leader = parts.wal.vote().is_some_and(|vote| vote.committed);
        let began_empty = parts.wal.last().term == 0;
        let config = options.config().validate().map_err(raft_error)?;
        let transport = Transport {
            peers: Arc::clone(&options.peers),
            store: Arc::clone(&store),
            log: parts.log.clone(),
            sending: sending.clone(),
            given_up: given_up.clone(),
            accepted: accepted.clone(),
            failure: parts.failure.clone(),
        };
        let raft = Raft::new(
            options.member_id,
            Arc::new(config),
            transport,
            parts.log.clone(),
            parts.machine,
        )
        .await
        .map_err(raft_error)?;

        if let Some(founders) = &options.founders
            && !raft.is_initialized().await.map_err(raft_error)?
        {
            raft.initialize(founders.clone())
                .await
                .map_err(raft_error)?;
        }

        let node = Arc::new(Self {
            raft,
            wal: parts.wal,
            log: parts.log,
            began_empty,
            member_id: options.member_id,
            forwarder: Forwarder::new(Arc::clone(&options.peers), Arc::clone(&parts.waiting)),
            peers: options.peers,
            waiting: parts.waiting,
            barrier: Barrier::default(),
            lease_reads: LeaseReads::new(trust, Clock::default(), accepted),
            fresh: Fresh::new(heard_leader, shortest_election),
            heard: Heard::default(),
            disk: DiskWatch::default(),
            wake_leadership: Notify::new(),
            elected_at: parking_lot::Mutex::default(),
            applied,
            published: watch::channel(RaftStatus::default()).0,
            leads_alone: AtomicBool::default(),
            leads: AtomicBool::default(),
            changing: AtomicUsize::default(),
            changes_lock: tokio::sync::Mutex::default(),
            snapshot_path: options.snapshot_path,
            sending,
            given_up,
            stopping: watch::channel(false).0,
            failure: parts.failure,
            // etcd's: 5 s for the disk's queue, and time for an election.
            timeout: Duration::from_secs(5) + 2 * options.election,
            heartbeat: options.heartbeat,
            election: options.election,
        });
        tokio::spawn(Arc::clone(&node).follow_leadership());
        tokio::spawn(Arc::clone(&node).run_barriers());
        tokio::spawn(Arc::clone(&node).watch_disks(store));
        tokio::spawn(Arc::clone(&node).admit_pending_voters());
        tokio::spawn(
            Arc::clone(&node).purge_regularly(options.snapshot_count, options.catchup_entries),
        );
        node.elect_at_once_when_alone().await?;
        Ok(node)
    }

    /// Replicates a command and waits until it is applied here, whoever leads.
    ///
    /// The command, with room for each kind of request nearly two kilobytes long, is on the heap before a future has to carry it.
    pub fn propose(
        &self,
        request: impl Into<Arc<InternalRaftRequest>>,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send {
        let command = Command(request.into());
        self.propose_command(command)
    }

    async fn propose_command(&self, command: Command) -> Result<Applied, ProposeError> {
        self.check_apply_gap()?;
        let started = self.heard.clock().now();
        let mut leaderless = false;
        let answer = timeout(self.timeout, async {
            // Mostly this member leads, and nothing need be looked up.
            if self.leads.load(Ordering::Acquire) {
                match self.write(command.clone()).await {
                    Ok(applied) => return Ok(applied),
                    Err(NotApplied::Error(error)) => return Err(error),
                    Err(NotApplied::Refused) => {}
                }
            }
            Box::pin(self.propose_to_leader(command, &mut leaderless)).await
        })
        .await;
        match answer {
            Ok(answer) => answer,
            Err(_) if leaderless => Err(ProposeError::NeverProposed),
            Err(_) => Err(self.why_late(started)),
        }
    }

    /// Until a leader takes it. What was taken is never proposed again. `leaderless` is true while a leader is waited for.
    async fn propose_to_leader(
        &self,
        command: Command,
        leaderless: &mut bool,
    ) -> Result<Applied, ProposeError> {
        loop {
            *leaderless = true;
            let leader = self.wait_for_leader().await?;
            *leaderless = false;
            let outcome = if leader == self.member_id {
                self.write(command.clone()).await
            } else {
                self.pass_on(leader, &command.0).await
            };
            match outcome {
                Ok(applied) => return Ok(applied),
                Err(NotApplied::Error(error)) => return Err(error),
                // Another leader is being made, or this one is about to know that it leads.
                Err(NotApplied::Refused) => tokio::time::sleep(REFUSED_RETRY).await,
            }
        }
    }

    /// To this member's own log.
    async fn write(&self, command: Command) -> Result<Applied, NotApplied> {
        match self.check_log_takes_writes() {
            Ok(()) => {}
            Err(ProposeError::NoLeader) => return Err(NotApplied::Refused),
            Err(error) => return Err(NotApplied::Error(error)),
        }
        let written = self.raft.client_write(command).await;
        self.written(written)
    }

    fn written(
        &self,
        written: Result<
            openraft::raft::ClientWriteResponse<TypeConfig>,
            RaftError<TypeConfig, ClientWriteError<TypeConfig>>,
        >,
    ) -> Result<Applied, NotApplied> {
        match written {
            Ok(response) => response
                .data
                .0
                .ok_or(NotApplied::Error(ProposeError::Stopping)),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(NotApplied::Refused)
            }
            // It may still be committed by another leader.
            Err(RaftError::APIError(error)) => {
                tracing::warn!(%error, "the outcome of a proposal is unknown");
                Err(NotApplied::Error(ProposeError::Timeout))
            }
            Err(RaftError::Fatal(error)) => {
                if !*self.stopping.borrow() {
                    self.failure.set(&error);
                }
                Err(NotApplied::Error(ProposeError::Stopping))
            }
        }
    }

    /// To the log of another member, which leads.
    async fn pass_on(
        &self,
        leader: u64,
        request: &InternalRaftRequest,
    ) -> Result<Applied, NotApplied> {
        let mut expected = self.waiting.expect(request_id(request));
        self.forwarder.send(leader, request).await;
        let mut stopping = self.stopping.subscribe();
        let outcome = tokio::select! {
            outcome = expected.outcome() => outcome,
            _ = stopping.wait_for(|stopping| *stopping) => None,
        };
        match outcome {
            Some(Outcome::Applied(applied)) => Ok(applied),
            Some(Outcome::Refused(Reason::Overloaded)) => {
                Err(NotApplied::Error(ProposeError::Overloaded))
            }
            Some(Outcome::Refused(Reason::NoSpace)) => {
                Err(NotApplied::Error(ProposeError::NoSpace))
            }
            Some(Outcome::Refused(_)) => Err(NotApplied::Refused),
            None => Err(NotApplied::Error(ProposeError::Stopping)),
        }
    }

    /// To this member's own log, and only as the leader of `term`: for what only that leader may decide. Never passed on.
    pub async fn propose_as_leader(
        &self,
        term: u64,
        request: impl Into<Arc<InternalRaftRequest>>,
    ) -> Result<Applied, ProposeError> {
        self.room_for_proposals()?;
        let command = Command(request.into());
        let (responder, outcome) =
            ProgressResponder::<TypeConfig, ClientWriteResult<TypeConfig>>::complete_only();
        let proposed = self
            .raft
            .write(command)
            .with_leader(committed_leader(term))
            .responder(responder)
            .await;
        if proposed.is_err() {
            return Err(ProposeError::Stopping);
        }
        let written = timeout(self.timeout, outcome)
            .await
            .map_err(|_| ProposeError::Timeout)?
            .map_err(|_| ProposeError::Stopping)?;
        match self.written(written.map_err(RaftError::APIError)) {
            Ok(applied) => Ok(applied),
            Err(NotApplied::Refused) => Err(ProposeError::NoLeader),
            Err(NotApplied::Error(error)) => Err(error),
        }
    }

    /// Whether this member takes proposals into its own log now.
    pub(super) fn room_for_proposals(&self) -> Result<(), ProposeError> {
        self.check_log_takes_writes()?;
        self.check_apply_gap()
    }

    fn check_apply_gap(&self) -> Result<(), ProposeError> {
        let gap = self
            .log
            .committed_index()
            .saturating_sub(*self.applied.borrow());
        if gap > APPLY_GAP_MAX {
            return Err(ProposeError::Overloaded);
        }
        Ok(())
    }

    fn check_log_takes_writes(&self) -> Result<(), ProposeError> {
        let has_room = self.wal.has_room();
        if self.is_resigning() {
            return Err(ProposeError::NoLeader);
        }
        if !has_room {
            return Err(ProposeError::NoSpace);
        }
        Ok(())
    }

    /// Who leads, once anybody does.
    pub async fn wait_for_leader(&self) -> Result<u64, ProposeError> {
        let mut changes = self.changes();
        let mut stopping = self.stopping.subscribe();
        tokio::select! {
            known = changes.wait_for(|status| status.leader != 0) => {
                known.map(|status| status.leader).map_err(|_| ProposeError::Stopping)
            }
            _ = stopping.wait_for(|stopping| *stopping) => Err(ProposeError::Stopping),
        }
    }

    /// Returns once every write acknowledged before the call is visible in `store.view()`.
    ///
    /// Whoever is alone need not ask anybody or wait: a write is acknowledged after it was applied here.
    pub async fn read_barrier(&self) -> Result<(), ProposeError> {
        if self.leads_alone.load(Ordering::Acquire) {
            return Ok(());
        }
        // Seldom needed, and large.
        Box::pin(self.wait_for_barrier()).await
    }

    async fn wait_for_barrier(&self) -> Result<(), ProposeError> {
        let asked = async {
            timeout(self.timeout, self.barrier.pass())
                .await
                .map_err(|_| ProposeError::Timeout)?
        };
        tokio::pin!(asked);
        if let Ok(answered) = timeout(SLOW_BARRIER, asked.as_mut()).await {
            return answered;
        }
        crate::metrics::SLOW_READ_INDEXES.inc();
        let answered = asked.await;
        if answered.is_err() {
            crate::metrics::READ_INDEXES_FAILED.inc();
        }
        answered
    }

    /// The last index applied here, for those who wait for one.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    /// Entries up to this index are gone from the log.
    pub fn purged_index(&self) -> u64 {
        self.wal.purged().index
    }

    pub fn status(&self) -> RaftStatus {
        RaftStatus {
            last_index: self.wal.last().index,
            committed_index: self.log.committed_index(),
            applied_index: *self.applied.borrow(),
            ..*self.published.borrow()
        }
    }

    /// True while this node leads and may act as a leader (expire leases).
    pub fn is_leader(&self) -> bool {
        self.leads.load(Ordering::Acquire)
    }

    /// Changes whenever the leader, the term or [`Self::is_leader`] does. Its indexes are as of then; `status` has the newest.
    pub fn changes(&self) -> watch::Receiver<RaftStatus> {
        self.published.subscribe()
    }

    pub fn member_id(&self) -> u64 {
        self.member_id
    }

    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    pub(super) fn raft(&self) -> &Raft<TypeConfig, StateMachine> {
        &self.raft
    }

    pub(super) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Waits for something after which this member must stop, and says what it was.
    pub async fn failed(&self) -> End {
        let mut failure = self.failure.subscribe();
        let held = failure.wait_for(Option::is_some).await;
        match held.as_deref() {
            Ok(Some(end)) => end.clone(),
            // The sender lives in self.
            _ => std::future::pending().await,
        }
    }

    /// This member is none of the group any more.
    pub fn removed(&self) {
        self.failure.set_removed();
    }

    /// Stops taking part and closes the log. Proposals under way end with `Stopping`.
    pub async fn shutdown(&self) {
        self.stopping.send_replace(true);
        self.leads.store(false, Ordering::Release);
        self.leads_alone.store(false, Ordering::Release);
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "raft did not stop in good order");
        }
        let wal = Arc::clone(&self.wal);
        match blocking(move || wal.close()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "closing the write-ahead log"),
            Err(error) => tracing::error!(%error, "closing the write-ahead log"),
        }
    }

    /// A single voter has nobody to wait for.
    async fn elect_at_once_when_alone(&self) -> Result<(), StartError> {
        let me = self.member_id;
        // Asked of the library's loop: its metrics may not have been filled in yet.
        let alone = self
            .raft
            .with_raft_state(move |state| {
                let mut voters = state.membership_state.effective().membership().voter_ids();
                voters.next() == Some(me) && voters.next().is_none()
            })
            .await
            .map_err(raft_error)?;
        if alone {
            self.raft.trigger().elect(false).await.map_err(raft_error)?;
        }
        Ok(())
    }
}
