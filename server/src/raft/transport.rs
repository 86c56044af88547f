//! What the library sends to the other members.
//!
//! Each of its clients has a role: the log's stream, heartbeats, a snapshot. They share no connection (`peer.rs`). Votes and transfers go with the
//! heartbeats.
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

/// Between attempts at a peer that does not answer.
const RETRY: Duration = Duration::from_millis(100);
/// A member that is to take a snapshot answers within this.
const PING_MAX: Duration = Duration::from_secs(5);
/// After a snapshot that did not arrive, and twice as long after each further one: to send it is to read the whole store.
const SNAPSHOT_REST: Duration = Duration::from_millis(500);
const SNAPSHOT_REST_MAX: Duration = Duration::from_secs(30);
/// So often at most the log's stream begins to a member that takes a snapshot.
const NOTHING_TO_SAY: Duration = Duration::from_secs(1);

/// Makes connections to members by id.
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

/// To one member, for one purpose.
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
    /// The log's stream, or the heartbeats.
    purpose: Purpose,
    beats: Option<Beats>,
    /// After the next snapshot that does not arrive.
    rest: Duration,
}

/// The way of the heartbeats: each round of linearizable reads sends one, and a call of its own for each took an eighth of the CPU time of
/// such reads.
#[derive(Debug)]
struct Beats {
    requests: mpsc::Sender<pb::AppendRequest>,
    answers: Streaming<pb::AppendReply>,
}

impl Beats {
    /// With the first request, which travels with what opens the stream: the library waits for an answer no longer than a heartbeat's interval,
    /// and only one round trip is promised to fit into it.
    async fn open(mut client: Client, first: pb::AppendRequest) -> Result<Self, Status> {
        // One at a time is under way.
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
        Status::unavailable("the member ended the heartbeats' stream")
    }
}

impl Transport {
    fn client(&self, target: u64, node: &PeerNode, purpose: Purpose) -> Peer {
        // The members' list may not have it yet: a change counts for the library as soon as it is in the log.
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
            .ok_or_else(|| Unreachable::from_string("nobody said where this member is"))
    }

    fn heard(&self) {
        self.peers.heard(self.target);
    }

    /// What a refusal means for the library: all but strangers may answer later.
    fn unreachable(&self, status: &Status) -> Unreachable<TypeConfig> {
        self.peers.lost(self.target, status);
        if is_removed_member(status) {
            self.failure.set_removed();
        } else if is_unknown_member(status) {
            tracing::error!(
                remote_peer_id = %format!("{:x}", self.target),
                error = status.message(),
                "a peer refuses this member as a stranger"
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

    /// The store as it is now, which may be further than the marker that the library has in mind: it goes on from the marker.
    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        _marker: SnapshotOf<TypeConfig, Content>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.reach(Purpose::Snapshot)?;
        // The library asks again and again while a member does not answer, and to make a snapshot is to read the whole store.
        let answer = probe::ping(&mut client, PING_MAX).await;
        let answer = answer.map_err(|status| {
            tracing::debug!(to = %format!("{:x}", self.target), error = %status, "no snapshot for a member that does not answer");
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
    /// One request without entries, and its answer.
    async fn beat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<StreamAppendResult<TypeConfig>, RPCError<TypeConfig>> {
        let client = self.reach(Purpose::Control)?;
        let (term, sent) = (request.vote.leader_id.term, Clock::default().now());
        let request = wire::append_out(&request);
        self.peers.sent(self.target, request.encoded_len());
        // Whoever stops waiting for an answer drops the stream with it: the next one would be taken for it.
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

    /// Requests as they come, answers in their order, as many under way as the connection takes.
    async fn stream<S>(&self, input: S) -> Result<Answers<'_>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // All that it would hear is how far the others are: a call for each commit, which cost both sides more than the snapshot. The heartbeats
        // say it too.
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
                // The library waits between requests, of which there was none.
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
            // Nothing follows an error.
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

/// What a member says to the log's stream.
struct LogAnswers<'a> {
    peer: &'a Peer,
    replies: Streaming<pb::AppendReply>,
    given_up: watch::Receiver<u64>,
    /// It has acknowledged all up to here.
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
                // The peer has the other end.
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

    /// The library purges once nobody reads, and sends a snapshot to whom it is too late for.
    fn left_behind(&self, given_up: u64) -> RPCError<TypeConfig> {
        tracing::warn!(
            remote_peer_id = %format!("{:x}", self.peer.target),
            reached = self.reached,
            given_up,
            "a member is far behind and comes no nearer: the log does not wait for it"
        );
        Unreachable::from_string(
            "it is far behind and comes no nearer: the log does not wait for it",
        )
        .into()
    }
}
