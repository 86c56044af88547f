//! Sends openraft's messages to the other members.
//!
//! openraft creates separate clients for log replication, heartbeats and snapshots, and each has
//! its own connection (`peer.rs`). Votes and leadership transfers use the heartbeat connection.
//!
//! etcd: server/etcdserver/api/rafthttp/{stream,pipeline,snapshot_sender}.go.

use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::ballastpeerpb as pb;
use ballast_storage::mvcc::Store;
use futures::{Stream, StreamExt};
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, StreamAppendResult,
    TransferLeaderRequest, TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use prost::Message;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use crate::clock::Clock;
use crate::metrics::peer::SnapshotTimer;
use crate::peer::identity::{is_removed_member, is_unknown_member};
use crate::peer::{Client, Peers, Purpose, probe};
use crate::raft::command::{PeerNode, TypeConfig, position};
use crate::raft::failure::Failure;
use crate::raft::given_up::{Behind, GivenUp};
use crate::raft::lease_read::Accepted;
use crate::raft::log_store::LogStore;
use crate::raft::lone_commit;
use crate::raft::snapshot::{self, Sending};
use crate::raft::state_machine::Content;
use crate::raft::wire::{self, WireError};
use crate::spool;

/// The delay between attempts to reach a peer.
const RETRY: Duration = Duration::from_millis(100);
/// A member must answer a ping within this time to be sent a snapshot.
const PING_MAX: Duration = Duration::from_secs(5);
/// The delay after a failed snapshot. It doubles with each failure, because each attempt reads the
/// whole store.
const SNAPSHOT_REST: Duration = Duration::from_millis(500);
const SNAPSHOT_REST_MAX: Duration = Duration::from_secs(30);
/// While a member receives a snapshot, its append stream is opened at most this often.
const NOTHING_TO_SAY: Duration = Duration::from_secs(1);

/// Creates openraft's network clients.
#[derive(Clone, Debug)]
pub struct Transport {
    pub(crate) peers: Arc<Peers>,
    pub(crate) store: Arc<Store>,
    pub(crate) log: LogStore,
    pub(crate) sending: Sending,
    pub(crate) given_up: GivenUp,
    pub(crate) accepted: Accepted,
    pub(crate) failure: Failure,
}

/// openraft's client for one member and one purpose.
#[derive(Debug)]
pub struct Peer {
    peers: Arc<Peers>,
    store: Arc<Store>,
    log: LogStore,
    sending: Sending,
    given_up: GivenUp,
    accepted: Accepted,
    failure: Failure,
    target: u64,
    purpose: Purpose,
    beats: Option<Beats>,
    /// The delay after the next failed snapshot.
    rest: Duration,
}

/// A long-lived stream for heartbeats. Each ReadIndex round sends a heartbeat, and a separate RPC
/// for each would cost an eighth of the CPU time of linearizable reads.
#[derive(Debug)]
struct Beats {
    requests: mpsc::Sender<pb::AppendRequest>,
    answers: Streaming<pb::AppendReply>,
}

impl Beats {
    /// Opens the stream and sends the first request in the same round trip. openraft waits only one
    /// heartbeat interval for the reply, and a second round trip may not fit into that.
    async fn open(mut client: Client, first: pb::AppendRequest) -> Result<Self, Status> {
        // Only one heartbeat is in flight at a time.
        let (requests, out) = mpsc::channel(1);
        requests.try_send(first).map_err(|_| Self::ended())?;
        let answers = client.heartbeat(ReceiverStream::new(out)).await?;
        Ok(Self {
            requests,
            answers: answers.into_inner(),
        })
    }

    async fn send(&self, request: pb::AppendRequest) -> Result<(), Status> {
        let sent = self.requests.send(request).await;
        sent.map_err(|_| Self::ended())
    }

    async fn answer(&mut self) -> Result<pb::AppendReply, Status> {
        self.answers.message().await?.ok_or_else(Self::ended)
    }

    fn ended() -> Status {
        Status::unavailable("the peer closed the heartbeat stream")
    }
}

impl Transport {
    fn client(&self, target: u64, node: &PeerNode, purpose: Purpose) -> Peer {
        // The member list may not have the target yet: openraft uses a membership as soon as it is
        // appended, before it is applied.
        if self.peers.client(target, purpose).is_none() {
            self.peers.set(target, &node.urls);
        }
        Peer {
            peers: Arc::clone(&self.peers),
            store: Arc::clone(&self.store),
            log: self.log.clone(),
            sending: self.sending.clone(),
            given_up: self.given_up.clone(),
            accepted: self.accepted.clone(),
            failure: self.failure.clone(),
            target,
            purpose,
            beats: None,
            rest: SNAPSHOT_REST,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Transport {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, node: &PeerNode) -> Peer {
        self.client(target, node, Purpose::Log)
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &PeerNode) -> Peer {
        self.client(target, node, Purpose::Control)
    }

    async fn new_snapshot_client(&mut self, target: u64, node: &PeerNode) -> Peer {
        self.client(target, node, Purpose::Snapshot)
    }
}

impl Peer {
    fn reach(&self, purpose: Purpose) -> Result<Client, Unreachable<TypeConfig>> {
        self.peers
            .client(self.target, purpose)
            .ok_or_else(|| Unreachable::from_string("no peer URL is known for the member"))
    }

    fn heard(&self) {
        self.peers.heard(self.target);
    }

    /// Records a failed RPC and converts it into the error that makes openraft back off and retry.
    /// Stops this member if the peer reports that it was removed.
    fn unreachable(&self, status: &Status) -> Unreachable<TypeConfig> {
        self.peers.lost(self.target, status);
        if is_removed_member(status) {
            self.failure.set_removed();
        } else if is_unknown_member(status) {
            tracing::error!(
                remote_peer_id = %format!("{:x}", self.target),
                error = status.message(),
                "peer rejected the request because of an ID mismatch; check the peer URLs and --initial-cluster on both members"
            );
        }
        Unreachable::from_string(status)
    }
}

fn unreadable(error: &WireError) -> RPCError<TypeConfig> {
    RPCError::Network(NetworkError::from_string(error))
}

type Answers<'s> = BoxStream<'s, Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>>;

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = Content;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendEntriesResponse<TypeConfig>, RPCError<TypeConfig>> {
        Ok(self.beat(rpc).await?.into())
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<Answers<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.purpose == Purpose::Control {
                let answers = futures::stream::unfold((self, input), |(peer, mut input)| async {
                    let request = input.next().await?;
                    let answer = peer.beat(request).await;
                    Some((answer, (peer, input)))
                });
                return Ok(Box::pin(answers) as Answers<'s>);
            }
            self.stream(input).await
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.reach(Purpose::Control)?;
        let reply = client.vote(wire::vote_request_out(&rpc)).await;
        self.vote_reply(reply)
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.reach(Purpose::Control)?;
        let reply = client.pre_vote(wire::vote_request_out(&rpc)).await;
        self.vote_reply(reply)
    }

    /// Sends the current state of the store, which may be ahead of openraft's snapshot marker.
    /// Replication resumes from the marker.
    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        _marker: SnapshotOf<TypeConfig, Content>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.reach(Purpose::Snapshot)?;
        // Ping first: openraft keeps retrying while a member is down, and each snapshot reads the
        // whole store.
        let answer = probe::ping(&mut client, PING_MAX).await;
        let answer = answer.map_err(|status| {
            tracing::debug!(to = %format!("{:x}", self.target), error = %status, "no snapshot for a member that is unreachable");
            StreamingError::Unreachable(self.unreachable(&status))
        })?;
        let on_its_way = self.sending.begin();
        let taking = self.sending.to(self.target);
        let target = format!("{:x}", self.target);
        tracing::info!(to = %target, "sending merged snapshot");
        let started = Clock::default().now();
        let timed = SnapshotTimer::sending(&target);
        let store = Arc::clone(&self.store);
        let parts = snapshot::parts(store, wire::vote_out(&vote), answer.snapshot_format);
        let (parts, relayed) = spool::relay(Arc::clone(&self.store), parts);
        tokio::pin!(cancel);
        let reply = tokio::select! {
            reply = client.snapshot(ReceiverStream::new(parts)) => reply,
            status = snapshot::given_up(relayed) => Err(status),
            closed = cancel.as_mut() => return Err(StreamingError::Closed(closed)),
        };
        let reply = match reply {
            Ok(reply) => reply.into_inner(),
            Err(status) => {
                drop((on_its_way, taking));
                tracing::warn!(to = %target, error = %status, rest = ?self.rest, "failed to send merged snapshot");
                tokio::select! {
                    () = tokio::time::sleep(self.rest) => {}
                    closed = cancel => return Err(StreamingError::Closed(closed)),
                }
                self.rest = (self.rest * 2).min(SNAPSHOT_REST_MAX);
                return Err(StreamingError::Unreachable(self.unreachable(&status)));
            }
        };
        on_its_way.arrived();
        self.heard();
        timed.done();
        let took = Clock::default().now() - started;
        tracing::info!(to = %target, ?took, "sent merged snapshot");
        let vote = wire::vote_in(reply.vote)
            .map_err(|error| StreamingError::Network(NetworkError::from_string(error)))?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.reach(Purpose::Control)?;
        let reply = client.transfer_leader(wire::transfer_out(&request)).await;
        let reply = reply.map_err(|status| self.unreachable(&status))?;
        let refusal = reply.into_inner().refusal;
        if refusal.is_empty() {
            return Ok(Ok(()));
        }
        Err(RPCError::Network(NetworkError::from_string(refusal)))
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY)))
    }
}

impl Peer {
    /// Sends one request without entries and waits for the reply.
    async fn beat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let client = self.reach(Purpose::Control)?;
        let (term, sent) = (request.vote.leader_id.term, Clock::default().now());
        let request = wire::append_out(&request);
        self.peers.sent(self.target, request.encoded_len());
        // Take the stream, so that cancelling this call drops it. Otherwise a late reply would be
        // mistaken for the reply to the next heartbeat.
        let open = self.beats.take();
        let asked = async {
            let mut beats = match open.filter(|beats| !beats.requests.is_closed()) {
                Some(beats) => {
                    beats.send(request).await?;
                    beats
                }
                None => Beats::open(client, request).await?,
            };
            let reply = beats.answer().await?;
            Ok((beats, reply))
        };
        let (beats, reply) = asked.await.map_err(|status| self.unreachable(&status))?;
        self.beats = Some(beats);
        self.heard();
        let answer = wire::append_reply_in(reply).map_err(|error| unreadable(&error))?;
        if answer.is_ok() {
            self.accepted.note(self.target, term, sent);
        }
        Ok(answer)
    }

    /// Pipelines append requests, as far as flow control allows. Replies arrive in request order.
    async fn stream<S>(&self, input: S) -> Result<Answers<'_>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // During a snapshot the stream would carry only commit indexes, one RPC each, and cost more
        // than the snapshot. The heartbeats carry the commit index too.
        self.sending.taken_by(self.target, NOTHING_TO_SAY).await;
        let given_up = self.given_up.watch();
        let opened = match self.reach(Purpose::Log) {
            Ok(mut client) => {
                let (peers, target) = (Arc::clone(&self.peers), self.target);
                let mut log = Some(self.log.clone());
                let requests = lone_commit::in_company(input).map(move |request| {
                    let first = log.take().zip(request.prev_log_id);
                    let request = pb::AppendRequest {
                        previous_checksum: first.and_then(|(log, at)| log.checksum(position(&at))),
                        ..wire::append_out(&request)
                    };
                    peers.sent(target, request.encoded_len());
                    request
                });
                let opened = client.append(requests).await;
                opened.map_err(|status| self.unreachable(&status))
            }
            Err(unreachable) => Err(unreachable),
        };
        let replies = match opened {
            Ok(replies) => replies,
            Err(unreachable) => {
                // openraft backs off only between requests, and none was sent.
                tokio::time::sleep(RETRY).await;
                return Err(unreachable.into());
            }
        };
        let log = LogAnswers {
            peer: self,
            replies: replies.into_inner(),
            given_up,
            reached: 0,
            behind: Behind::default(),
        };
        let answers = futures::stream::unfold(Some(log), |log| async move {
            let mut log = log?;
            let answer = log.next().await?;
            // The stream ends after an error.
            let log = answer.is_ok().then_some(log);
            Some((answer, log))
        });
        Ok(Box::pin(answers))
    }

    fn vote_reply(
        &self,
        reply: Result<tonic::Response<pb::VoteReply>, Status>,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let reply = reply.map_err(|status| self.unreachable(&status))?;
        self.heard();
        wire::vote_reply_in(reply.into_inner()).map_err(|error| unreadable(&error))
    }
}

/// A follower's replies on the append stream.
struct LogAnswers<'a> {
    peer: &'a Peer,
    replies: Streaming<pb::AppendReply>,
    given_up: watch::Receiver<u64>,
    /// The last index that the follower has acknowledged.
    reached: u64,
    behind: Behind,
}

impl LogAnswers<'_> {
    async fn next(
        &mut self,
    ) -> Option<Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>>> {
        loop {
            let reply = tokio::select! {
                reply = self.replies.next() => reply?,
                // Cannot fail: `self.peer` holds the sender.
                _ = self.given_up.changed() => {
                    let given_up = *self.given_up.borrow_and_update();
                    if self.behind.comes_no_nearer(self.reached, given_up) {
                        return Some(Err(self.left_behind(given_up)));
                    }
                    continue;
                }
            };
            let reply = match reply {
                Ok(reply) => reply,
                Err(status) => return Some(Err(self.peer.unreachable(&status).into())),
            };
            self.peer.heard();
            let answer = match wire::append_reply_in(reply) {
                Ok(answer) => answer,
                Err(error) => return Some(Err(unreadable(&error))),
            };
            if let Ok(matching) = &answer {
                self.reached = matching.as_ref().map_or(0, |at| position(at).index);
            }
            return Some(Ok(answer));
        }
    }

    /// The error that ends a stalled follower's stream. openraft can then purge the log, and sends
    /// the follower a snapshot.
    fn left_behind(&self, given_up: u64) -> RPCError<TypeConfig> {
        tracing::warn!(
            remote_peer_id = %format!("{:x}", self.peer.target),
            reached = self.reached,
            given_up,
            "member is not catching up; purging the log, it will need a snapshot; check its disk and network"
        );
        Unreachable::from_string("the member is not catching up and will need a snapshot").into()
    }
}
