//! Starts and stops Raft on this member, and proposes commands.
//!
//! Promises: a successful proposal is committed, and applied on this member.
//!
//! Not here: what commands do (`apply`), their encoding (`entry.rs`).
//!
//! etcd: server/etcdserver/v3_server.go (the proposing half), server/etcdserver/raft.go.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::refusal::Reason;
use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::LogPosition;
use ballast_storage::activity::WorkingThread;
use ballast_storage::mvcc::Store;
use ballast_storage::wal::Wal;
use openraft::Raft;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::ClientWriteResult;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::consensus::peer::Peers;
use crate::consensus::raft::election::Elections;
use crate::consensus::raft::entry::{SharedCommand, TypeConfig, committed_leader};
use crate::consensus::raft::failure::{StopSignal, raft_error};
use crate::consensus::raft::guards::disk::DiskWatch;
use crate::consensus::raft::guards::diverged::HistoryGuard;
use crate::consensus::raft::guards::empty_log::EmptyLogGuard;
use crate::consensus::raft::guards::files::FileWatch;
use crate::consensus::raft::guards::other_origin::OriginGuard;
use crate::consensus::raft::guards::refusals::Refusals;
use crate::consensus::raft::guards::rolled_back::{Acknowledged, RollbackGuard};
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::log::LogStore;
use crate::consensus::raft::log::cutoff::LogCutoff;
use crate::consensus::raft::log::purge::Retention;
use crate::consensus::raft::members::Changes;
use crate::consensus::raft::open::{Parts, open_parts};
use crate::consensus::raft::options::APPLY_GAP_MAX;
use crate::consensus::raft::peer::forward::{ForwardedProposals, Forwarder, Outcome, request_id};
use crate::consensus::raft::peer::heartbeat::HeartbeatRelay;
use crate::consensus::raft::peer::transport::{AppendStreams, Transport};
use crate::consensus::raft::read::acks::HeartbeatAcks;
use crate::consensus::raft::read::barrier::Barrier;
use crate::consensus::raft::read::lease::{LeaseReads, VoteDelay};
use crate::consensus::raft::revisions::Revisions;
use crate::consensus::raft::snapshot::OutgoingSnapshots;
use crate::consensus::raft::state_machine::StateMachine;
use crate::consensus::raft::timeouts::{PROMISE_MAX, Timeouts, lease_duration};
use crate::consensus::raft::{End, ProposeError, RaftOptions, RaftStatus, StartError, role};
use crate::runtime::clock;
use crate::runtime::tasks::blocking;
use crate::state::apply::{Applied, Apply};

/// The delay before a refused proposal is sent to the current leader again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// A running member of the Raft cluster.
pub struct RaftNode {
    raft: Raft<TypeConfig, StateMachine>,
    pub(super) wal: Arc<Wal>,
    pub(super) log: LogStore,
    pub(super) applied: watch::Receiver<u64>,
    pub(super) member_id: MemberId,
    peers: Arc<Peers>,
    pub(super) timeouts: Timeouts,
    role_changes: watch::Receiver<()>,
    pub(super) leadership: Leadership,
    pub(super) elections: Elections,
    pub(super) member_changes: Changes,

    pub(super) transport: Transport,
    pub(super) heartbeat_relay: HeartbeatRelay,
    forwarder: Forwarder,
    pub(super) forwarded: Arc<ForwardedProposals>,

    pub(super) barrier: Barrier,
    pub(super) heartbeat_acks: HeartbeatAcks,
    pub(super) lease_reads: LeaseReads,
    pub(super) vote_delay: VoteDelay,

    pub(super) disk: DiskWatch,
    pub(crate) history: HistoryGuard,
    refusals: Arc<Refusals>,
    pub(crate) empty_log: EmptyLogGuard,
    pub(super) rollback: Arc<RollbackGuard>,
    pub(super) files: FileWatch,

    /// The temporary file for the pages of an incoming snapshot that hold no records.
    pub(super) snapshot_path: PathBuf,
    pub(super) snapshots: OutgoingSnapshots,
    pub(super) log_cutoff: LogCutoff,
    pub(super) retention: Retention,

    /// Asks the owner of this node to stop it.
    pub(super) stop: StopSignal,
    /// The node is being stopped.
    stopping: watch::Sender<bool>,
}

impl std::fmt::Debug for RaftNode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftNode")
            .field("status", &self.status())
            .finish_non_exhaustive()
    }
}

/// Why one attempt at a proposal failed.
enum NotApplied {
    /// The proposal was not appended and never will be, so a retry is safe.
    Refused,
    Error(ProposeError),
}

impl RaftNode {
    /// Opens the log, initializes a new cluster from the founders if needed, and starts Raft.
    /// Returns once the log is recovered, without waiting for a leader.
    pub async fn start(
        options: RaftOptions,
        store: Arc<Store>,
        apply: Arc<dyn Apply>,
    ) -> Result<Arc<Self>, StartError> {
        let parts = open_parts(&options, &store, apply).await?;
        Self::start_on(parts, options, store).await
    }

    /// The second half of [`Self::start`], for a caller that first examines the opened log.
    // Long because it wires all parts of the node.
    pub(crate) async fn start_on(
        parts: Parts,
        options: RaftOptions,
        store: Arc<Store>,
    ) -> Result<Arc<Self>, StartError> {
        let (applied, applying) = (parts.machine.applied(), parts.machine.applying());
        let history = HistoryGuard::new(&parts);
        let rollback = Arc::new(RollbackGuard::new(&parts, &options));
        let empty_log = EmptyLogGuard::new(&parts, &options);
        let timeouts = options.timeouts();
        let snapshots = OutgoingSnapshots::default();
        let log_cutoff = LogCutoff::default();
        let heartbeat_acks = HeartbeatAcks::default();
        let lease = options
            .lease_reads
            .then(|| lease_duration(timeouts.promise));
        let retention = Retention::of(&options);
        let config = options.config().validate().map_err(raft_error)?;
        let transport = Transport {
            peers: Arc::clone(&options.peers),
            store: Arc::clone(&store),
            log: parts.log.clone(),
            revisions: parts.machine.revisions(),
            landmarks: Arc::clone(&parts.landmarks),
            origin: Arc::new(OriginGuard::new(&parts, &options.peers)),
            snapshots: snapshots.clone(),
            log_cutoff: log_cutoff.clone(),
            heartbeat_acks: heartbeat_acks.clone(),
            heartbeats_allowed: Arc::default(),
            append_streams: AppendStreams::default(),
            acknowledged: Acknowledged::default(),
            started_with_data: parts.started_with_data,
            election: timeouts.election,
            stop: parts.stop.clone(),
        };
        let raft = Raft::new(
            options.member_id.0,
            Arc::new(config),
            transport.clone(),
            parts.log.clone(),
            parts.machine,
        )
        .await
        .map_err(raft_error)?;

        let node = Arc::new(Self {
            role_changes: role::signal_changes(&raft),
            raft,
            files: FileWatch::new(Arc::clone(&parts.wal), Arc::clone(&store)),
            wal: parts.wal,
            log: parts.log,
            history,
            refusals: parts.refusals,
            empty_log,
            rollback,
            member_id: options.member_id,
            forwarder: Forwarder::new(Arc::clone(&options.peers), Arc::clone(&parts.forwarded)),
            peers: options.peers,
            forwarded: parts.forwarded,
            barrier: Barrier::default(),
            heartbeat_acks,
            lease_reads: LeaseReads::new(lease),
            vote_delay: VoteDelay::new(parts.has_run, PROMISE_MAX),
            leadership: Leadership::default(),
            elections: Elections::default(),
            transport,
            heartbeat_relay: HeartbeatRelay::default(),
            member_changes: Changes::default(),
            disk: DiskWatch::default(),
            applied,
            snapshot_path: options.snapshot_path,
            snapshots,
            log_cutoff,
            retention,
            stopping: watch::channel(false).0,
            stop: parts.stop,
            timeouts,
        });
        node.spawn_tasks(store, applying);
        node.campaign_if_only_voter().await?;
        Ok(node)
    }

    /// `--heartbeat-interval`.
    pub fn heartbeat_interval(&self) -> Duration {
        self.timeouts.heartbeat
    }

    /// Starts the background tasks, which end at [`Self::shutdown`].
    fn spawn_tasks(self: &Arc<Self>, store: Arc<Store>, applying: Arc<WorkingThread>) {
        tokio::spawn(Arc::clone(self).follow_leadership());
        tokio::spawn(Arc::clone(self).keep_pace());
        tokio::spawn(Arc::clone(self).store_landmarks());
        tokio::spawn(Arc::clone(self).stop_with_openraft());
        tokio::spawn(Arc::clone(self).relay_heartbeats());
        tokio::spawn(Arc::clone(self).run_barriers());
        tokio::spawn(Arc::clone(self).watch_disks(Arc::clone(&store), applying));
        tokio::spawn(Arc::clone(self).watch_inbound());
        tokio::spawn(Arc::clone(self).watch_links());
        tokio::spawn(Arc::clone(self).watch_for_original());
        tokio::spawn(Arc::clone(self).watch_files());
        tokio::spawn(Arc::clone(self).promote_pending_voters());
        tokio::spawn(Arc::clone(self).purge_regularly(store));
    }

    async fn store_landmarks(self: Arc<Self>) {
        let mut stopping = self.stopping();
        tokio::select! {
            () = self.transport.landmarks.store_changes() => {}
            _ = stopping.wait_for(|stopping| *stopping) => {}
        }
    }

    /// Without openraft's loop this member could only refuse every call, for ever.
    async fn stop_with_openraft(self: Arc<Self>) {
        let mut role_changes = self.role_changes();
        while role_changes.changed().await.is_ok() {}
        if !*self.stopping.borrow() {
            self.stop.set(&"Raft has ended; see the errors above");
        }
    }

    /// Replicates a command through the current leader and waits until it is applied here.
    ///
    /// Not an `async fn`, so that the request, nearly 2 KiB in size, moves to the heap before a
    /// future captures it.
    pub fn propose(
        &self,
        request: impl Into<Arc<InternalRaftRequest>>,
    ) -> impl Future<Output = Result<Applied, ProposeError>> + Send {
        let command = SharedCommand::new(request);
        self.propose_command(command)
    }

    async fn propose_command(&self, command: SharedCommand) -> Result<Applied, ProposeError> {
        self.check_apply_gap()?;
        let started = clock::now();
        let mut leaderless = false;
        let answer = timeout(self.timeouts.request, async {
            // Fast path: this member is the leader.
            if self.is_leader() {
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
            Err(_) => Err(self.timeout_error(started)),
        }
    }

    /// Retries until a leader accepts the command. An accepted command is never proposed again.
    /// `leaderless` is true while this function waits for a leader.
    async fn propose_to_leader(
        &self,
        command: SharedCommand,
        leaderless: &mut bool,
    ) -> Result<Applied, ProposeError> {
        loop {
            *leaderless = true;
            let leader = self.wait_for_leader().await?;
            *leaderless = false;
            let outcome = if leader == self.member_id {
                self.write(command.clone()).await
            } else {
                self.forward(leader, &command.0).await
            };
            match outcome {
                Ok(applied) => return Ok(applied),
                Err(NotApplied::Error(error)) => return Err(error),
                // The leadership is changing, or the new leader is not ready yet.
                Err(NotApplied::Refused) => tokio::time::sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Proposes the command as the leader.
    async fn write(&self, command: SharedCommand) -> Result<Applied, NotApplied> {
        match self.check_log_writable() {
            Ok(()) => {}
            Err(ProposeError::NoLeader) => return Err(NotApplied::Refused),
            Err(error) => return Err(NotApplied::Error(error)),
        }
        if self.files.refuses(&command.0) {
            return Err(NotApplied::Error(ProposeError::FilesGone));
        }
        let written = self.raft.client_write(command).await;
        self.write_outcome(written)
    }

    fn write_outcome(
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
            // Another leader may still commit the entry.
            Err(RaftError::APIError(error)) => {
                tracing::warn!(%error, "proposal outcome is unknown; a new leader may still commit it");
                Err(NotApplied::Error(ProposeError::Timeout))
            }
            Err(RaftError::Fatal(error)) => {
                if !*self.stopping.borrow() {
                    self.stop.set(&error);
                }
                Err(NotApplied::Error(ProposeError::Stopping))
            }
        }
    }

    /// Forwards the request to the leader, and waits until it is refused or applied here.
    async fn forward(
        &self,
        leader: MemberId,
        request: &InternalRaftRequest,
    ) -> Result<Applied, NotApplied> {
        let mut registration = self.forwarded.register(request_id(request));
        self.forwarder.send(leader, request).await;
        let mut stopping = self.stopping.subscribe();
        let outcome = tokio::select! {
            outcome = registration.outcome() => outcome,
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
            Some(Outcome::Refused(Reason::FilesGone)) => {
                Err(NotApplied::Error(ProposeError::FilesGone))
            }
            Some(Outcome::Refused(Reason::Unreadable)) => {
                Err(NotApplied::Error(ProposeError::Unreadable))
            }
            Some(Outcome::Refused(_)) => Err(NotApplied::Refused),
            None => Err(NotApplied::Error(ProposeError::Stopping)),
        }
    }

    /// Proposes a command only if this member is the leader of `term`, and never forwards it. For
    /// decisions that only that leader may make, such as lease expiry.
    pub async fn propose_as_leader(
        &self,
        term: u64,
        request: impl Into<Arc<InternalRaftRequest>>,
    ) -> Result<Applied, ProposeError> {
        self.check_can_propose()?;
        let command = SharedCommand::new(request);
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
        let written = timeout(self.timeouts.request, outcome)
            .await
            .map_err(|_| ProposeError::Timeout)?
            .map_err(|_| ProposeError::Stopping)?;
        match self.write_outcome(written.map_err(RaftError::APIError)) {
            Ok(applied) => Ok(applied),
            Err(NotApplied::Refused) => Err(ProposeError::NoLeader),
            Err(NotApplied::Error(error)) => Err(error),
        }
    }

    /// Checks that this member can append proposals to its own log now.
    pub(super) fn check_can_propose(&self) -> Result<(), ProposeError> {
        self.check_log_writable()?;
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

    fn check_log_writable(&self) -> Result<(), ProposeError> {
        let has_room = self.wal.has_room();
        if !self.is_leader() || self.is_resigning() {
            return Err(ProposeError::NoLeader);
        }
        if !has_room {
            return Err(ProposeError::NoSpace);
        }
        Ok(())
    }

    /// Waits until a leader is known, and returns its id.
    pub async fn wait_for_leader(&self) -> Result<MemberId, ProposeError> {
        let mut changes = self.changes();
        let mut stopping = self.stopping.subscribe();
        tokio::select! {
            known = changes.wait_for(|status| status.leader.is_some()) => {
                known.ok().and_then(|status| status.leader).ok_or(ProposeError::Stopping)
            }
            _ = stopping.wait_for(|stopping| *stopping) => Err(ProposeError::Stopping),
        }
    }

    /// Watches this member's applied index.
    pub fn applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    /// The store's revision after each entry that this process has applied.
    pub fn revisions(&self) -> &Revisions {
        &self.transport.revisions
    }

    pub fn refusals(&self) -> &Refusals {
        &self.refusals
    }

    /// The last entry of the log.
    pub(crate) fn last_entry(&self) -> LogPosition {
        self.wal.last()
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
            ..self.leadership.status()
        }
    }

    /// True while this node leads and may act as a leader (expire leases).
    pub fn is_leader(&self) -> bool {
        self.leadership.leads()
    }

    /// Notifies when the leader, the term or [`Self::is_leader`] changes. The indexes in the value
    /// may be stale; [`Self::status`] has the current ones.
    pub fn changes(&self) -> watch::Receiver<RaftStatus> {
        self.leadership.subscribe()
    }

    pub fn member_id(&self) -> MemberId {
        self.member_id
    }

    pub fn peers(&self) -> &Arc<Peers> {
        &self.peers
    }

    pub(super) fn raft(&self) -> &Raft<TypeConfig, StateMachine> {
        &self.raft
    }

    /// Notifies of later changes of openraft's vote, role or membership.
    pub(super) fn role_changes(&self) -> watch::Receiver<()> {
        let mut changes = self.role_changes.clone();
        changes.mark_unchanged();
        changes
    }

    pub(super) fn stopping(&self) -> watch::Receiver<bool> {
        self.stopping.subscribe()
    }

    /// Waits until this member must stop, and returns the reason.
    pub async fn failed(&self) -> End {
        let mut stop = self.stop.subscribe();
        let held = stop.wait_for(Option::is_some).await;
        match held.as_deref() {
            Ok(Some(end)) => end.clone(),
            // Unreachable: `self` holds the sender.
            _ => std::future::pending().await,
        }
    }

    /// Stops this member because it was removed from the cluster.
    pub fn removed(&self) {
        self.stop.set_removed();
    }

    /// A removed member gets no more entries, so the requests that wait for one can only fail.
    pub fn fail_requests_if_removed(&self) {
        if matches!(*self.stop.subscribe().borrow(), Some(End::Removed)) {
            self.fail_requests();
        }
    }

    /// Ends the proposals and reads that wait, and all later ones, with `Stopping`.
    pub fn fail_requests(&self) {
        self.stopping.send_replace(true);
    }

    /// Stops Raft and closes the WAL. Proposals in flight fail with `Stopping`.
    pub async fn shutdown(&self) {
        self.stopping.send_replace(true);
        self.leadership.end();
        if let Err(error) = self.raft.shutdown().await {
            tracing::error!(%error, "failed to stop raft cleanly");
        }
        let wal = Arc::clone(&self.wal);
        match blocking(move || wal.close()).await {
            Ok(Ok(())) => {}
            Ok(Err(error)) => tracing::error!(%error, "failed to close the write-ahead log"),
            Err(error) => tracing::error!(%error, "failed to close the write-ahead log"),
        }
    }

    /// A single voter need not wait for an election timeout.
    async fn campaign_if_only_voter(&self) -> Result<(), StartError> {
        let me = self.member_id.0;
        // Query openraft's core loop, because its metrics may not be published yet.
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
