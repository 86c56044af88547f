//! Takes the leader's entries, heartbeats and hand-overs on a follower.
//!
//! Promises: a follower answers a heartbeat without waiting for its disk, so a slow disk neither
//! unseats the leader nor delays a read.
//!
//! Not here: the check of the sender (`crate::consensus::peer::identity`), the gRPC service
//! (`rpc/peer.rs`).
//!
//! etcd: server/etcdserver/api/rafthttp/http.go, and Process of the server.

use std::sync::Arc;
use std::time::Duration;

use ballast_api::{MemberId, ballastpeerpb as pb};
use futures::future::ready;
use futures::stream::BoxStream;
use futures::{FutureExt, Stream, StreamExt, stream};
use openraft::raft::AppendEntriesRequest;
use prost::Message;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use super::merge_appends::merge_appends;
use crate::consensus::raft::election::loyalty::Loyalty;
use crate::consensus::raft::entry::{TypeConfig, encode_vote, position};
use crate::consensus::raft::failure::StopSignal;
use crate::consensus::raft::guards::DataGuards;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::network::wire::{self, WireError, stopped, unreadable};
use crate::consensus::raft::state_machine::Raft;

/// The append requests that a follower takes before the first of them is synced. openraft limits
/// only their number.
const UNSYNCED_BYTES_MAX: usize = 8 << 20;

type Request = AppendEntriesRequest<TypeConfig>;

/// The receiving side of replication. Every member has one, because any may become a follower.
pub(crate) struct Follower {
    pub(crate) raft: Raft,
    pub(crate) log: LogView,
    pub(crate) loyalty: Arc<Loyalty>,
    pub(crate) guards: Arc<DataGuards>,
    pub(crate) member_id: MemberId,
    /// For how long after a heartbeat this member tells its leader that it will not vote.
    pub(crate) promise: Duration,
    pub(crate) stop: StopSignal,
    pub(crate) stopping: CancellationToken,
    /// The latest heartbeat that was answered before openraft saw it.
    pub(crate) unrelayed: watch::Sender<Option<Request>>,
}

impl Follower {
    /// Appends the leader's entries, and replies in request order. A reply that would repeat the
    /// one before it is left out, as that to a request with only a commit index: the leader takes
    /// each reply for all requests up to its position.
    pub(crate) fn append_stream<S>(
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
            match first.and_then(|first| self.guards.initial.ask_for_initial_data(first)) {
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
        let readable = requests.scan(Arc::clone(&self), move |follower, request| {
            let (follower, taken) = (Arc::clone(follower), taken.clone());
            let bytes = request.encoded_len().min(UNSYNCED_BYTES_MAX);
            let room = Arc::clone(&window).acquire_many_owned(bytes as u32);
            async move {
                taken.send(room.await.ok()?).ok()?;
                let request = follower.decode_append(request).ok()?;
                follower
                    .loyalty
                    .hear_leader(request.vote.leader_id.term)
                    .await;
                Some(request)
            }
        });
        let mut reported = None;
        // Boxed, because its own type would keep `self` borrowed.
        let answers: BoxStream<'static, _> = self.raft.stream_append(readable).boxed();
        answers.filter_map(move |answer| {
            drop(unanswered.try_recv());
            let reply = answer.as_ref().map(wire::append_reply_to_pb);
            let is_repeated =
                matches!(answer, Ok(Ok(matching)) if reported.replace(matching) == Some(matching));
            ready((!is_repeated).then(|| reply.map_err(stopped)))
        })
    }

    fn decode_append(&self, request: pb::AppendRequest) -> Result<Request, Status> {
        self.guards.history.check_append(&request)?;
        wire::append_from_pb(request).map_err(|error| {
            // This member can never get past that entry, and would serve ever older data.
            if matches!(&error, WireError::Entry(why) if why.is_newer()) {
                self.stop.set(&error);
            }
            unreadable(&error)
        })
    }

    pub(crate) async fn heartbeat(
        &self,
        request: pb::AppendRequest,
    ) -> Result<pb::AppendReply, Status> {
        let request = self.decode_append(request)?;
        let previous = request.prev_log_id;
        if self.accept_heartbeat(&request).await {
            return Ok(pb::AppendReply {
                promise_ms: self.promise.as_millis() as u32,
                ..wire::append_reply_to_pb(&Ok(previous))
            });
        }

        self.guards.rollback.check_heartbeat(&request)?;
        let answer = self.raft.append_entries(request).await.map_err(stopped)?;
        Ok(wire::append_reply_to_pb(&answer))
    }

    /// Accepts a heartbeat at once if the log agrees with it. openraft would reply only once all
    /// earlier entries are synced, which no heartbeat needs.
    async fn accept_heartbeat(&self, heartbeat: &Request) -> bool {
        let is_current = self
            .loyalty
            .hear_leader(heartbeat.vote.leader_id.term)
            .await;
        let previous = heartbeat.prev_log_id.as_ref().map(position);
        let agrees = previous.is_none_or(|at| self.log.term_of(at.index) == Some(at.term));
        if !(is_current && agrees && heartbeat.entries.is_empty()) {
            return false;
        }
        let committed = heartbeat.leader_commit.as_ref().map(position);
        if self.log.vote() != Some(encode_vote(&heartbeat.vote))
            || committed.is_some_and(|at| at.index > self.log.committed_index())
        {
            self.unrelayed.send_replace(Some(heartbeat.clone()));
        }
        true
    }

    /// Tells openraft of a new leader or commit index that a heartbeat has brought.
    pub(crate) async fn relay_heartbeats(self: Arc<Self>) {
        let mut latest = self.unrelayed.subscribe();
        latest.mark_changed();
        while latest.changed().await.is_ok() {
            let heartbeat = latest.borrow_and_update().clone();
            if let Some(heartbeat) = heartbeat
                && self.raft.append_entries(heartbeat).await.is_err()
            {
                return;
            }
        }
    }

    /// Lets the guards judge a heartbeat whose sender this member will not follow. A member whose
    /// disk was set back to a time when it was alone learns of that in no other way.
    pub(crate) fn show_heartbeat_to_guards(
        &self,
        request: pb::AppendRequest,
    ) -> Result<(), Status> {
        self.guards
            .rollback
            .check_heartbeat(&self.decode_append(request)?)
    }

    pub(crate) async fn transfer(
        &self,
        request: pb::TransferLeaderRequest,
    ) -> Result<pb::TransferLeaderReply, Status> {
        if request.to == self.member_id.0 && !self.guards.history.verdict.borrow().may_lead() {
            let refusal = "the member's data is outvoted".to_owned();
            return Ok(pb::TransferLeaderReply { refusal });
        }

        // A member that finishes its calls before a restart applies nothing, and so cannot lead.
        if request.to == self.member_id.0 && self.stopping.is_cancelled() {
            let refusal = "the member is stopping".to_owned();
            return Ok(pb::TransferLeaderReply { refusal });
        }

        if request.to == self.member_id.0 {
            self.confirm_log(&request).await?;
        }

        let request = wire::transfer_from_pb(request).map_err(|error| unreadable(&error))?;
        let term = request.from_leader().leader_id.term;
        if term == self.log.stored_term() {
            self.loyalty.await_successor(term + 1);
        }
        let outcome = self
            .raft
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
        let own = self.log.last();
        let is_current = leader.committed && leader.term == self.log.stored_term();
        if !is_current || (own.term, own.index) != (last.term, last.index) {
            return Ok(());
        }

        let empty = self.decode_append(pb::AppendRequest {
            vote: transfer.from,
            previous: transfer.last,
            ..pb::AppendRequest::default()
        })?;
        self.raft
            .append_entries(empty)
            .await
            .map(drop)
            .map_err(stopped)
    }
}
