//! Proposes commands: this member's own, and on the leader those that its followers forward.
//!
//! Promises: a successful proposal is committed, and applied on this member.
//!
//! Not here: what commands do (`apply`), their encoding (`entry.rs`), the stream to the leader
//! (`forward.rs`).
//!
//! etcd: the proposing half of server/etcdserver/v3_server.go.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_api::{MemberId, ballastpeerpb as pb};
use futures::{Stream, StreamExt};
use openraft::errors::{ClientWriteError, RaftError};
use openraft::impls::ProgressResponder;
use openraft::raft::{ClientWriteResult, WriteOption};
use pb::refusal::Reason;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::consensus::raft::entry::{SharedCommand, TypeConfig, committed_leader, decode_command};
use crate::consensus::raft::failure::{ProposeError, StopSignal};
use crate::consensus::raft::forward::{Forwarder, Outcome, request_id};
use crate::consensus::raft::guards::disk::DiskGuard;
use crate::consensus::raft::leadership::Leadership;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::options::APPLY_GAP_MAX;
use crate::consensus::raft::state_machine::Raft;
use crate::runtime::clock;
use crate::state::apply::Applied;

/// The delay before a refused proposal is sent to the current leader again.
const RETRY_INTERVAL: Duration = Duration::from_millis(10);
/// Refusals queued for sending.
const REFUSALS_MAX: usize = 1024;

pub(crate) struct Proposer {
    pub(crate) raft: Raft,
    pub(crate) log: LogView,
    pub(crate) leadership: Arc<Leadership>,
    pub(crate) disk: Arc<DiskGuard>,
    pub(crate) forwarder: Forwarder,
    pub(crate) member_id: MemberId,
    pub(crate) request_timeout: Duration,
    pub(crate) stop: StopSignal,
    pub(crate) stopping: CancellationToken,
}

/// Why one attempt at a proposal failed.
enum NotApplied {
    /// The proposal was not appended and never will be, so a retry is safe.
    Refused,
    Error(ProposeError),
}

impl Proposer {
    /// Replicates a command through the current leader and waits until it is applied here.
    pub(crate) async fn propose(&self, command: SharedCommand) -> Result<Applied, ProposeError> {
        self.check_apply_gap()?;
        let started = clock::now();
        let mut leaderless = false;
        let answer = timeout(self.request_timeout, async {
            // Fast path: this member is the leader.
            if self.leadership.is_leader() {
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
            Err(_) => Err(self.leadership.timeout_error(started)),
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
            let leader = self.leadership.wait_for_leader().await?;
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
        if self.disk.files.refuses(&command.0) {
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
                if !self.stopping.is_cancelled() {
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
        let mut registration = self.forwarder.forwarded.register(request_id(request));
        self.forwarder.send(leader, request).await;
        let outcome = self.stopping.run_until_cancelled(registration.outcome());
        match outcome.await.flatten() {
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
    pub(crate) async fn propose_as_leader(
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
        let written = timeout(self.request_timeout, outcome)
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
    fn check_can_propose(&self) -> Result<(), ProposeError> {
        self.check_log_writable()?;
        self.check_apply_gap()
    }

    fn check_apply_gap(&self) -> Result<(), ProposeError> {
        let gap = self
            .log
            .committed_index()
            .saturating_sub(self.log.applied_index());
        if gap > APPLY_GAP_MAX {
            return Err(ProposeError::Overloaded);
        }
        Ok(())
    }

    fn check_log_writable(&self) -> Result<(), ProposeError> {
        let has_room = self.log.has_room();
        if !self.leadership.is_leader()
            || self.leadership.has_resigned()
            || self.disk.seeks_successor()
        {
            return Err(ProposeError::NoLeader);
        }
        if !has_room {
            return Err(ProposeError::NoSpace);
        }
        Ok(())
    }

    /// Proposes what a follower forwards. Only refusals are sent back: the follower learns the
    /// result of an accepted proposal by applying it.
    pub(crate) fn propose_stream<S>(
        self: Arc<Self>,
        batches: S,
    ) -> impl Stream<Item = Result<pb::Refusal, Status>> + Send + 'static
    where
        S: Stream<Item = Result<pb::Proposals, Status>> + Send + 'static,
    {
        let (refusals, out) = mpsc::channel(REFUSALS_MAX);
        tokio::spawn(async move {
            futures::pin_mut!(batches);
            loop {
                let batch = tokio::select! {
                    batch = batches.next() => batch,
                    () = self.stopping.cancelled() => return,
                    // The follower has disconnected.
                    () = refusals.closed() => return,
                };
                let Some(Ok(batch)) = batch else { return };
                self.propose_batch(batch, &refusals).await;
            }
        });
        tokio_stream::wrappers::ReceiverStream::new(out).map(Ok)
    }

    async fn propose_batch(&self, batch: pb::Proposals, refusals: &mpsc::Sender<pb::Refusal>) {
        let refuse = |number: u64, reason: Reason| pb::Refusal {
            number,
            reason: reason as i32,
        };
        let refused = match self.check_can_propose() {
            Ok(()) => None,
            Err(ProposeError::Overloaded) => Some(Reason::Overloaded),
            Err(ProposeError::NoSpace) => Some(Reason::NoSpace),
            Err(_) => Some(Reason::NotLeader),
        };
        let mut numbers = Vec::with_capacity(batch.proposals.len());
        let mut commands = Vec::with_capacity(batch.proposals.len());
        for proposal in batch.proposals {
            let reason = match (refused, decode_command(proposal.request)) {
                (None, Ok(command)) if self.disk.files.refuses(&command.0) => Reason::FilesGone,
                (None, Ok(command)) => {
                    numbers.push(proposal.number);
                    commands.push(command);
                    continue;
                }
                (Some(reason), _) => reason,
                (None, Err(error)) => {
                    tracing::warn!(%error, "rejected a forwarded proposal that cannot be decoded; if the follower runs a newer release, upgrade this member");
                    Reason::Unreadable
                }
            };
            // The follower may have disconnected.
            let _ = refusals.send(refuse(proposal.number, reason)).await;
        }
        let writing = self
            .raft
            .client_write_many(commands, WriteOption::default());
        let Ok(mut results) = writing.await else {
            return;
        };
        let refusals = refusals.clone();
        tokio::spawn(async move {
            for number in numbers {
                match results.next().await {
                    Some(Ok(Err(ClientWriteError::ForwardToLeader(_)))) => {
                        let _ = refusals.send(refuse(number, Reason::NotLeader)).await;
                    }
                    // The proposal was applied, or its outcome is unknown.
                    Some(Ok(_)) => {}
                    Some(Err(_)) | None => return,
                }
            }
        });
    }
}
