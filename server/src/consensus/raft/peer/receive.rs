//! Handles Raft messages and forwarded proposals from the other members.
//!
//! Not here: the check of the sender (`crate::consensus::peer::identity`), the gRPC service
//! (`rpc/peer.rs`).
//!
//! etcd: server/etcdserver/api/rafthttp/http.go, and Process of the server.

use std::sync::Arc;

use ballast_api::ballastpeerpb as pb;
use futures::future::ready;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::errors::ClientWriteError;
use openraft::raft::{AppendEntriesRequest, WriteOption};
use pb::refusal::Reason;
use prost::Message;
use tokio::sync::{Semaphore, mpsc};
use tonic::Status;

use crate::consensus::raft::ProposeError;
use crate::consensus::raft::election::Occasion;
use crate::consensus::raft::entry::{TypeConfig, decode_command};
use crate::consensus::raft::node::RaftNode;
use crate::consensus::raft::peer::merge_appends::merge_appends;
use crate::consensus::raft::peer::wire::{self, WireError};

/// Refusals queued for sending.
const REFUSALS_MAX: usize = 1024;
/// The append requests that a follower takes before the first of them is synced. openraft limits
/// only their number.
const UNSYNCED_BYTES_MAX: usize = 8 << 20;

fn unreadable(error: &WireError) -> Status {
    tracing::error!(%error, "failed to decode a Raft message from a peer; if the peer runs a newer release, upgrade this member");
    Status::invalid_argument(error.to_string())
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

impl RaftNode {
    /// Appends the leader's entries, and replies in request order. A reply that would repeat the
    /// one before it is left out, as that to a request with only a commit index: the leader takes
    /// each reply for all requests up to its position.
    pub fn append_stream<S>(
        self: Arc<Self>,
        requests: S,
    ) -> impl Stream<Item = Result<pb::AppendReply, Status>> + Send + 'static
    where
        S: Stream<Item = Result<pb::AppendRequest, Status>> + Send + 'static,
    {
        // The first broken or rejected request ends the stream, and the leader opens a new one.
        let requests = requests.scan((), |(), request| ready(request.ok()));
        let mut requests = Box::pin(requests.peekable());
        let replies = async move {
            let first = requests.as_mut().peek().await;
            match first.and_then(|first| self.ask_for_initial_data(first)) {
                Some(conflict) => stream::iter([Ok(conflict)]).left_stream(),
                None => self.append_all(merge_appends(requests)).right_stream(),
            }
        };
        replies.flatten_stream()
    }

    fn append_all<S>(
        self: Arc<Self>,
        requests: S,
    ) -> impl Stream<Item = Result<pb::AppendReply, Status>> + Send + 'static
    where
        S: Stream<Item = pb::AppendRequest> + Send + 'static,
    {
        let window = Arc::new(Semaphore::new(UNSYNCED_BYTES_MAX));
        // openraft answers each request in turn, which frees its part of the window.
        let (taken, mut unanswered) = mpsc::unbounded_channel();
        let readable = requests.scan(Arc::clone(&self), move |node, request| {
            let (node, taken) = (Arc::clone(node), taken.clone());
            let bytes = request.encoded_len().min(UNSYNCED_BYTES_MAX);
            let room = Arc::clone(&window).acquire_many_owned(bytes as u32);
            async move {
                taken.send(room.await.ok()?).ok()?;
                let request = node.decode_append(request).ok()?;
                node.hear_leader(request.vote.leader_id.term).await;
                Some(request)
            }
        });
        let mut reported = None;
        // Boxed, because its own type would keep `self` borrowed.
        let answers: BoxStream<'static, _> = self.raft().stream_append(readable).boxed();
        answers.filter_map(move |answer| {
            drop(unanswered.try_recv());
            let reply = answer.as_ref().map(wire::append_reply_to_pb);
            let is_repeated =
                matches!(answer, Ok(Ok(matching)) if reported.replace(matching) == Some(matching));
            ready((!is_repeated).then(|| reply.map_err(stopped)))
        })
    }

    fn decode_append(
        &self,
        request: pb::AppendRequest,
    ) -> Result<AppendEntriesRequest<TypeConfig>, Status> {
        self.history.check_append(&request)?;
        wire::append_from_pb(request).map_err(|error| {
            // This member can never get past that entry, and would serve ever older data.
            if matches!(&error, WireError::Entry(why) if why.is_newer()) {
                self.stop.set(&error);
            }
            unreadable(&error)
        })
    }

    pub async fn heartbeat(&self, request: pb::AppendRequest) -> Result<pb::AppendReply, Status> {
        let request = self.decode_append(request)?;
        let previous = request.prev_log_id;
        if self.accept_heartbeat(&request).await {
            return Ok(pb::AppendReply {
                promise_ms: self.timeouts.promise.as_millis() as u32,
                ..wire::append_reply_to_pb(&Ok(previous))
            });
        }

        self.rollback.check_heartbeat(&request)?;
        let answer = self.raft().append_entries(request).await.map_err(stopped)?;
        Ok(wire::append_reply_to_pb(&answer))
    }

    /// Lets the guards judge a heartbeat whose sender this member will not follow. A member whose
    /// disk was set back to a time when it was alone learns of that in no other way.
    pub(crate) fn show_heartbeat_to_guards(
        &self,
        request: pb::AppendRequest,
    ) -> Result<(), Status> {
        self.rollback.check_heartbeat(&self.decode_append(request)?)
    }

    pub async fn vote(&self, request: pb::VoteRequest) -> Result<pb::VoteReply, Status> {
        let occasion = if request.leadership_transfer {
            Occasion::Transfer
        } else {
            Occasion::Campaign
        };
        let request = wire::vote_request_from_pb(request).map_err(|error| unreadable(&error))?;
        let reply = self.decide_vote(request, occasion).await.map_err(stopped)?;
        Ok(wire::vote_reply_to_pb(&reply))
    }

    pub async fn pre_vote(&self, request: pb::VoteRequest) -> Result<pb::VoteReply, Status> {
        let request = wire::vote_request_from_pb(request).map_err(|error| unreadable(&error))?;
        let reply = self.decide_pre_vote(request).await.map_err(stopped)?;
        Ok(pb::VoteReply {
            applied: reply
                .vote_granted
                .then(|| self.history.applied_entry())
                .flatten(),
            ..wire::vote_reply_to_pb(&reply)
        })
    }

    pub async fn transfer(
        &self,
        request: pb::TransferLeaderRequest,
    ) -> Result<pb::TransferLeaderReply, Status> {
        if request.to == self.member_id.0 && !self.refusals().may_lead() {
            let refusal = "the member's data is outvoted".to_owned();
            return Ok(pb::TransferLeaderReply { refusal });
        }

        // A member that finishes its calls before a restart applies nothing, and so cannot lead.
        if request.to == self.member_id.0 && *self.stopping().borrow() {
            let refusal = "the member is stopping".to_owned();
            return Ok(pb::TransferLeaderReply { refusal });
        }

        if request.to == self.member_id.0 {
            self.confirm_log(&request).await?;
        }

        let request = wire::transfer_from_pb(request).map_err(|error| unreadable(&error))?;
        let term = request.from_leader().leader_id.term;
        if term == self.stored_term() {
            self.await_leader(term + 1);
            self.expect_leader(term + 1);
        }
        let outcome = self
            .raft()
            .handle_transfer_leader(request)
            .await
            .map_err(stopped)?;
        Ok(pb::TransferLeaderReply {
            refusal: outcome
                .err()
                .map_or_else(String::new, |why| why.to_string()),
        })
    }

    /// Shows openraft that this member has the whole log of the leader that hands over to it.
    ///
    /// openraft stands only once it has flushed that log, and after a start it counts nothing as
    /// flushed until an append arrives. An idle leader sends none, and one that resigns for its
    /// disk cannot write an entry for the purpose.
    async fn confirm_log(&self, transfer: &pb::TransferLeaderRequest) -> Result<(), Status> {
        let Some((leader, last)) = transfer.from.zip(transfer.last) else {
            return Ok(());
        };
        let own = self.wal.last();
        let is_current = leader.committed && leader.term == self.stored_term();
        if !is_current || (own.term, own.index) != (last.term, last.index) {
            return Ok(());
        }

        let empty = self.decode_append(pb::AppendRequest {
            vote: transfer.from,
            previous: transfer.last,
            ..pb::AppendRequest::default()
        })?;
        self.raft()
            .append_entries(empty)
            .await
            .map(drop)
            .map_err(stopped)
    }

    /// Proposes what a follower forwards. Only refusals are sent back: the follower learns the
    /// result of an accepted proposal by applying it.
    pub fn propose_stream<S>(
        self: Arc<Self>,
        batches: S,
    ) -> impl Stream<Item = Result<pb::Refusal, Status>> + Send + 'static
    where
        S: Stream<Item = Result<pb::Proposals, Status>> + Send + 'static,
    {
        let (refusals, out) = mpsc::channel(REFUSALS_MAX);
        tokio::spawn(async move {
            futures::pin_mut!(batches);
            let mut stopping = self.stopping();
            loop {
                let batch = tokio::select! {
                    batch = batches.next() => batch,
                    _ = stopping.wait_for(|stopping| *stopping) => return,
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
                (None, Ok(command)) if self.files.refuses(&command.0) => Reason::FilesGone,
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
            .raft()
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
