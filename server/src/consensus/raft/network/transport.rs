//! Sends openraft's messages to the other members.
//!
//! openraft creates separate clients for log replication, heartbeats and snapshots, and each has
//! its own connection (`crate::consensus::peer`). For each vote and leadership transfer it creates
//! another client of the first kind, but those calls use the heartbeat connection.
//!
//! Promises: calls to a member that never answers do not accumulate. openraft cancels none of them,
//! so each has a timeout here, or ends when the next one begins.
//!
//! etcd: server/etcdserver/api/rafthttp/{stream,pipeline,snapshot_sender}.go.

use std::collections::HashMap;
use std::future::Future;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb as pb;
use ballast_storage::mvcc::Store;
use futures::{Stream, StreamExt};
use openraft::alias::{SnapshotOf, VoteOf};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Status, Streaming};

use crate::consensus::peer::identity::{self, is_removed_member, is_unknown_member};
use crate::consensus::peer::{Client, Peers, Purpose, probe};
use crate::consensus::raft::acks::{Ack, HeartbeatAcks};
use crate::consensus::raft::entry::{PeerNode, TypeConfig, position};
use crate::consensus::raft::failure::StopSignal;
use crate::consensus::raft::guards::other_origin::OriginGuard;
use crate::consensus::raft::guards::rolled_back::Acknowledged;
use crate::consensus::raft::guards::{forgotten_term, refusals};
use crate::consensus::raft::landmarks::Landmarks;
use crate::consensus::raft::log::cutoff::{FollowerLag, LogCutoff};
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::network::coalesce_commits::coalesce_commits;
use crate::consensus::raft::network::heartbeat::HeartbeatStream;
use crate::consensus::raft::network::wire::{self, WireError};
use crate::consensus::raft::snapshot::{self, OutgoingSnapshots};
use crate::consensus::raft::state_machine::SnapshotData;
use crate::consensus::spool;
use crate::runtime::clock;
use crate::telemetry::metrics::peer::SnapshotTimer;
use crate::verdict::revisions::Revisions;
use crate::verdict::snapshots;

/// The delay between attempts to reach a peer.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// To be sent a snapshot, a member must answer a ping within this multiple of a probe's time.
const SNAPSHOT_PING_FACTOR: u32 = 5;
/// The delay after a failed snapshot. It doubles with each failure, because each attempt reads the
/// whole store.
const SNAPSHOT_BACKOFF: Duration = Duration::from_millis(500);
const SNAPSHOT_BACKOFF_MAX: Duration = Duration::from_secs(30);
/// While a member receives a snapshot, its append stream is opened at most this often.
const APPEND_INTERVAL_DURING_SNAPSHOT: Duration = Duration::from_secs(1);

/// Creates openraft's network clients.
#[derive(Debug)]
pub(crate) struct Transport {
    pub(crate) peers: Arc<Peers>,
    pub(crate) store: Arc<Store>,
    pub(crate) log: LogView,
    pub(crate) revisions: Arc<Mutex<Revisions>>,
    pub(crate) landmarks: Arc<Landmarks>,
    pub(crate) origin: Arc<OriginGuard>,
    pub(crate) snapshots: OutgoingSnapshots,
    pub(crate) log_cutoff: LogCutoff,
    pub(crate) heartbeat_acks: HeartbeatAcks,
    pub(crate) heartbeats_allowed: AtomicBool,
    pub(crate) append_streams: AppendStreams,
    pub(crate) acknowledged: Acknowledged,
    pub(crate) started_with_data: bool,
    /// `--election-timeout`.
    pub(crate) election: Duration,
    pub(crate) stop: StopSignal,
}

/// openraft's client for one member and one purpose.
#[derive(Debug)]
pub(crate) struct Peer {
    shared: Arc<Transport>,
    target: MemberId,
    purpose: Purpose,
    heartbeats: Option<HeartbeatStream>,
    /// The delay after the next failed snapshot.
    snapshot_backoff: Duration,
}

/// Keeps at most one append stream open to each member.
///
/// openraft waits for the last replies on a stream that it has closed, which a member with a
/// stalled disk never sends. Each new term would leave one more stream open.
#[derive(Debug, Default)]
pub(crate) struct AppendStreams(Mutex<HashMap<MemberId, CancellationToken>>);

impl AppendStreams {
    /// Ends the previous stream to the member, and returns the token that ends the new one.
    fn begin(&self, target: MemberId) -> CancellationToken {
        let replaced = CancellationToken::new();
        if let Some(previous) = self.0.lock().insert(target, replaced.clone()) {
            previous.cancel();
        }
        replaced
    }
}

impl Transport {
    /// Also governs the heartbeats that reads ask for.
    pub(crate) fn allow_heartbeats(&self, allowed: bool) {
        self.heartbeats_allowed.store(allowed, Ordering::Relaxed);
    }

    /// None if the member does not answer.
    pub(crate) async fn ask_for_pre_vote(
        self: &Arc<Self>,
        target: MemberId,
        node: &PeerNode,
        request: &VoteRequest<TypeConfig>,
    ) -> Option<pb::VoteReply> {
        let peer = self.client(target.0, node, Purpose::Control);
        let mut client = peer.client(Purpose::Control).ok()?;
        let asking = async {
            self.origin.check_voter(target).await?;
            client.pre_vote(wire::vote_request_to_pb(request)).await
        };
        peer.vote_reply(asking.await).ok()
    }

    /// Streams a snapshot for `ballast rebuild`, and keeps the log so that the rebuilt member can
    /// continue from it.
    pub(crate) fn snapshot_for_rebuild(
        &self,
        store: Arc<Store>,
    ) -> impl Stream<Item = Result<pb::SnapshotPart, Status>> + Send + use<> {
        let log_hold = self.snapshots.hold_log();
        let from = snapshot::Sender {
            vote: pb::Vote::default(),
            landmarks: self.landmarks.get(),
            origin: self.origin.settled(),
        };
        let parts = snapshot::parts(Arc::clone(&store), from);
        let (parts, relayed) = spool::relay(store, parts);
        tokio::spawn(async move {
            match relayed.await {
                Ok(()) => log_hold.release_after_delay(),
                // The receiver sees a truncated stream.
                Err(error) => tracing::warn!(%error, "failed to send a snapshot for a rebuild"),
            }
        });
        ReceiverStream::new(parts).map(Ok)
    }

    fn client(self: &Arc<Self>, target: u64, node: &PeerNode, purpose: Purpose) -> Peer {
        let target = MemberId(target);
        // The member list may not have the target yet: openraft uses a membership as soon as it is
        // appended, before it is applied.
        if self.peers.client(target, purpose).is_none() {
            self.peers.set(target, &node.urls);
        }
        Peer {
            shared: Arc::clone(self),
            target,
            purpose,
            heartbeats: None,
            snapshot_backoff: SNAPSHOT_BACKOFF,
        }
    }
}

impl RaftNetworkFactory<TypeConfig> for Arc<Transport> {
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
    fn client(&self, purpose: Purpose) -> Result<Client, Unreachable<TypeConfig>> {
        self.shared
            .peers
            .client(self.target, purpose)
            .ok_or_else(|| Unreachable::from_string("no peer URL is known for the member"))
    }

    fn record_reply(&self) {
        self.shared.peers.record_reply(self.target);
    }

    /// Every vote in a reply passes through here before openraft sees it.
    fn safe_vote(&self, vote: Option<pb::Vote>) -> Option<pb::Vote> {
        let own_id = self.shared.peers.identity.member_id;
        vote.map(|vote| {
            forgotten_term::safe_to_adopt(vote, self.target, own_id, self.shared.log.stored_term())
        })
    }

    /// Refuses to send a snapshot that the receiver cannot read, or that would destroy writes.
    async fn check_snapshot_receiver(&self, receiver: &pb::PingReply) -> Result<(), Status> {
        snapshot::check_receiver_format(receiver.snapshot_format)?;

        if let Some(report) = &receiver.data {
            snapshots::check_receiver(report, &self.shared.revisions.lock())?;
        }
        self.shared.origin.check_receiver(self.target).await
    }

    /// Logs the failure, and delays openraft's next attempt.
    async fn snapshot_failed(
        &mut self,
        status: &Status,
        cancel: impl Future<Output = ReplicationClosed>,
    ) -> StreamingError<TypeConfig> {
        tracing::warn!(to = %self.target, error = %status, rest = ?self.snapshot_backoff, "failed to send merged snapshot");
        tokio::select! {
            () = tokio::time::sleep(self.snapshot_backoff) => {}
            closed = cancel => return StreamingError::Closed(closed),
        }
        self.snapshot_backoff = (self.snapshot_backoff * 2).min(SNAPSHOT_BACKOFF_MAX);
        StreamingError::Unreachable(self.unreachable(status))
    }

    /// Records a failed RPC and converts it into the error that makes openraft back off and retry.
    /// Stops this member if the peer reports that it was removed.
    fn unreachable(&self, status: &Status) -> Unreachable<TypeConfig> {
        // A peer with other data does answer, and `jobs/corruption_check` explains it.
        if !refusals::is_refusal(status) {
            self.shared.peers.record_failure(self.target, status);
        }
        if is_removed_member(status) {
            self.shared.stop.set_removed();
        } else if is_unknown_member(status) && identity::may_log(self.target, "rejection") {
            tracing::error!(
                remote_peer_id = %self.target,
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

fn rolled_back() -> RPCError<TypeConfig> {
    Unreachable::from_string("the member has lost entries that it acknowledged").into()
}

/// Gives up a call after the time that openraft allows it. A late reply is no sign that the member
/// is down, because it may be waiting for its disk.
async fn within<T>(
    option: &RPCOption,
    call: impl Future<Output = T>,
) -> Result<T, RPCError<TypeConfig>> {
    let reply = tokio::time::timeout(option.hard_ttl(), call).await;
    reply.map_err(|elapsed| RPCError::Network(NetworkError::from_string(elapsed)))
}

type AppendResults<'s> = BoxStream<'s, Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>>;

impl RaftNetworkV2<TypeConfig> for Peer {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<TypeConfig>,
        _option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.heartbeat(rpc).await
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _option: RPCOption,
    ) -> BoxFuture<'s, Result<AppendResults<'s>, RPCError<TypeConfig>>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        Box::pin(async move {
            if self.purpose == Purpose::Control {
                let answers = futures::stream::unfold((self, input), |(peer, mut input)| async {
                    let request = input.next().await?;
                    let answer = peer.heartbeat(request).await;
                    Some((answer, (peer, input)))
                });
                return Ok(Box::pin(answers) as AppendResults<'s>);
            }

            let replaced = self.shared.append_streams.begin(self.target);
            let opened = replaced.run_until_cancelled(self.stream(input)).await;
            let answers =
                opened.ok_or_else(|| Unreachable::from_string("the stream was replaced"))??;
            Ok(Box::pin(answers.take_until(replaced.cancelled_owned())) as AppendResults<'s>)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client(Purpose::Control)?;
        let (origin, target) = (&self.shared.origin, self.target);
        let asking = async {
            origin.check_voter(target).await?;
            client.vote(wire::vote_request_to_pb(&rpc)).await
        };
        let reply = within(&option, asking).await?;
        wire::vote_reply_from_pb(self.vote_reply(reply)?).map_err(|error| unreadable(&error))
    }

    /// Sends the current state of the store, which may be ahead of openraft's snapshot marker.
    /// Replication resumes from the marker.
    async fn full_snapshot(
        &mut self,
        vote: VoteOf<TypeConfig>,
        _marker: SnapshotOf<TypeConfig, SnapshotData>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut client = self.client(Purpose::Snapshot)?;
        // Ping first: openraft keeps retrying while a member is down, and each snapshot reads the
        // whole store.
        let answer = probe::ping(
            &mut client,
            SNAPSHOT_PING_FACTOR * self.shared.peers.patience(),
        )
        .await;
        let answer = answer.map_err(|status| {
            tracing::debug!(to = %self.target, error = %status, "no snapshot for a member that is unreachable");
            StreamingError::Unreachable(self.unreachable(&status))
        })?;
        if let Err(status) = self.check_snapshot_receiver(&answer).await {
            return Err(self.snapshot_failed(&status, cancel).await);
        }
        let log_hold = self.shared.snapshots.hold_log();
        let receiver_guard = self.shared.snapshots.mark_receiver(self.target);
        tracing::info!(to = %self.target, "sending merged snapshot");
        let started = clock::now();
        let timed = SnapshotTimer::sending(self.target);
        let store = Arc::clone(&self.shared.store);
        let sender = snapshot::Sender {
            vote: wire::vote_to_pb(&vote),
            landmarks: self.shared.landmarks.get(),
            origin: self.shared.origin.get(),
        };
        let parts = snapshot::parts(store, sender);
        let (parts, relayed) = spool::relay(Arc::clone(&self.shared.store), parts);
        tokio::pin!(cancel);
        let reply = tokio::select! {
            reply = client.snapshot(ReceiverStream::new(parts)) => reply,
            status = snapshot::wait_for_failure(relayed) => Err(status),
            closed = cancel.as_mut() => return Err(StreamingError::Closed(closed)),
        };
        let reply = match reply {
            Ok(reply) => reply.into_inner(),
            Err(status) => {
                drop((log_hold, receiver_guard));
                return Err(self.snapshot_failed(&status, cancel).await);
            }
        };
        log_hold.release_after_delay();
        self.record_reply();
        timed.done();
        let took = clock::now() - started;
        tracing::info!(to = %self.target, ?took, "sent merged snapshot");
        let vote = wire::vote_from_pb(self.safe_vote(reply.vote))
            .map_err(|error| StreamingError::Network(NetworkError::from_string(error)))?;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        request: TransferLeaderRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<TypeConfig>, RPCError<TypeConfig>> {
        let mut client = self.client(Purpose::Control)?;
        let request = wire::transfer_to_pb(&request);
        let reply = within(&option, client.transfer_leader(request)).await?;
        let reply = reply.map_err(|status| self.unreachable(&status))?;
        let refusal = reply.into_inner().refusal;
        if refusal.is_empty() {
            return Ok(Ok(()));
        }
        Err(RPCError::Network(NetworkError::from_string(refusal)))
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_INTERVAL)))
    }
}

impl Peer {
    /// Sends one request without entries, and waits up to an election timeout for the reply.
    async fn heartbeat(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        self.shared
            .acknowledged
            .record(self.target, request.prev_log_id.as_ref());
        let mut client = self.client(Purpose::Control)?;
        // A member that hears heartbeats does not vote, so one whose replies are lost gets none.
        if self.shared.peers.active_since(self.target).is_none() {
            let answer = probe::ping(&mut client, self.shared.election).await;
            answer.map_err(|status| self.unreachable(&status))?;
            self.record_reply();
        }
        if !self.shared.heartbeats_allowed.load(Ordering::Relaxed) {
            return Err(
                Unreachable::from_string("the leader has resigned or has no quorum").into(),
            );
        }
        let (term, sent) = (request.vote.leader_id.term, clock::now());
        let mut request = wire::append_to_pb(&request);
        if self.heartbeats.is_none() {
            request.command = self.shared.landmarks.last_command();
        }
        let exchange = HeartbeatStream::exchange(self.heartbeats.take(), client, request);
        let exchanged = tokio::time::timeout(self.shared.election, exchange).await;
        let exchanged =
            exchanged.unwrap_or_else(|_| Err(Status::deadline_exceeded("heartbeat timed out")));
        let (heartbeats, reply) = exchanged.map_err(|status| self.unreachable(&status))?;
        self.heartbeats = Some(heartbeats);
        self.record_reply();

        let promise = Duration::from_millis(reply.promise_ms.into());
        let answer = self.append_reply(reply)?;
        if matches!(answer, Err(AppendError::Conflict { .. })) {
            return Err(rolled_back());
        }

        // After a pause of this process, an old reply would look new.
        let answered = clock::now();
        if answer.is_ok() && answered - sent <= self.shared.election {
            let ack = Ack {
                term,
                sent,
                answered,
                promise,
            };
            self.shared.heartbeat_acks.record(self.target, ack);
        }
        Ok(answer)
    }

    /// Pipelines append requests, as far as flow control allows. Replies arrive in request order,
    /// but not for each request.
    async fn stream<S>(&self, input: S) -> Result<AppendResults<'_>, RPCError<TypeConfig>>
    where
        S: Stream<Item = AppendEntriesRequest<TypeConfig>> + OptionalSend + Unpin + 'static,
    {
        // During a snapshot the stream would carry only commit indexes, one RPC each, and cost more
        // than the snapshot. The heartbeats carry the commit index too.
        self.shared
            .snapshots
            .wait_until_received(self.target, APPEND_INTERVAL_DURING_SNAPSHOT)
            .await;
        let log_cutoff = self.shared.log_cutoff.watch();

        // A founder that has always been alone must get the call, even under another member ID.
        if let Err(status) = self.shared.origin.check_follower(self.target).await
            && !identity::is_other_member(&status)
        {
            return Err(self.unreachable(&status).into());
        }

        let mut client = self.client(Purpose::Log)?;
        let (mut log, started_with_data) =
            (Some(self.shared.log.clone()), self.shared.started_with_data);
        let requests = coalesce_commits(input).map(move |request| {
            let first = log.take().zip(request.prev_log_id);
            pb::AppendRequest {
                started_with_data: started_with_data && first.is_some(),
                previous_checksum: first.and_then(|(log, at)| log.checksum(position(&at))),
                ..wire::append_to_pb(&request)
            }
        });
        let opened = client.append(requests).await;
        let replies = opened.map_err(|status| self.unreachable(&status))?;

        let log = AppendReplies {
            peer: self,
            replies: replies.into_inner(),
            log_cutoff,
            matched: 0,
            lag: FollowerLag::default(),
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

    fn append_reply(
        &self,
        mut reply: pb::AppendReply,
    ) -> Result<AppendResult<TypeConfig>, RPCError<TypeConfig>> {
        reply.higher_vote = self.safe_vote(reply.higher_vote);
        wire::append_reply_from_pb(reply).map_err(|error| unreadable(&error))
    }

    fn vote_reply(
        &self,
        reply: Result<tonic::Response<pb::VoteReply>, Status>,
    ) -> Result<pb::VoteReply, RPCError<TypeConfig>> {
        let reply = reply.map_err(|status| self.unreachable(&status))?;
        self.record_reply();

        let mut reply = reply.into_inner();
        reply.vote = self.safe_vote(reply.vote);
        Ok(reply)
    }
}

/// A follower's replies on the append stream.
struct AppendReplies<'a> {
    peer: &'a Peer,
    replies: Streaming<pb::AppendReply>,
    log_cutoff: watch::Receiver<u64>,
    /// The last index that the follower has acknowledged.
    matched: u64,
    lag: FollowerLag,
}

impl AppendReplies<'_> {
    async fn next(&mut self) -> Option<Result<AppendResult<TypeConfig>, RPCError<TypeConfig>>> {
        loop {
            let reply = tokio::select! {
                reply = self.replies.next() => reply?,
                // Cannot fail: `self.peer` holds the sender.
                _ = self.log_cutoff.changed() => {
                    let log_cutoff = *self.log_cutoff.borrow_and_update();
                    if self.lag.is_stalled(self.matched, log_cutoff) {
                        return Some(Err(self.cut_off(log_cutoff)));
                    }
                    continue;
                }
            };
            let reply = match reply {
                Ok(reply) => reply,
                Err(status) => return Some(Err(self.peer.unreachable(&status).into())),
            };
            self.peer.record_reply();
            let answer = match self.peer.append_reply(reply) {
                Ok(answer) => answer,
                Err(error) => return Some(Err(error)),
            };
            match &answer {
                Ok(matching) => self.matched = matching.as_ref().map_or(0, |at| position(at).index),
                Err(AppendError::Conflict { log_id, .. })
                    if self
                        .peer
                        .shared
                        .acknowledged
                        .includes(self.peer.target, log_id) =>
                {
                    return Some(Err(rolled_back()));
                }
                Err(_) => {}
            }
            return Some(Ok(answer));
        }
    }

    /// The error that ends a stalled follower's stream. openraft can then purge the log, and sends
    /// the follower a snapshot.
    fn cut_off(&self, log_cutoff: u64) -> RPCError<TypeConfig> {
        tracing::warn!(
            remote_peer_id = %self.peer.target,
            reached = self.matched,
            given_up = log_cutoff,
            "member is not catching up; purging the log, it will need a snapshot; check its disk and network"
        );
        Unreachable::from_string("the member is not catching up and will need a snapshot").into()
    }
}
