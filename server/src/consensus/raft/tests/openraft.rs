//! Tests what Ballast relies on in openraft, as docs/internals/decisions.md lists it.
//!
//! openraft runs with Ballast's settings and storage, and with none of its rooms. The test plays
//! one of the two other voters, and the third never answers. Time is simulated.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::MemberId;
use ballast_api::etcdserverpb::{InternalRaftRequest, PutRequest};
use ballast_storage::LogPosition;
use ballast_storage::mvcc::{Store, StoreOptions};
use futures::{FutureExt, Stream, StreamExt};
use openraft::alias::{InstantOf, SnapshotOf};
use openraft::async_runtime::watch::WatchReceiver;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{Config, EntryPayload, RaftNetworkFactory, RaftNetworkV2};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::UnboundedReceiverStream;

use crate::consensus::raft::entry::{Entry, LogId, Nodes, SharedCommand, TypeConfig, Vote, log_id};
use crate::consensus::raft::open::open_parts;
use crate::consensus::raft::state_machine::{Raft, SnapshotData};
use crate::consensus::raft::testing::{ManualDisk, PutApplier, options, store_options};
use crate::consensus::raft::{PeerNode, RaftOptions};

const ME: u64 = 7;
const PLAYED: u64 = 8;
const SILENT: u64 = 9;

/// Long enough for openraft and its disk to finish all that they can, and shorter than any timeout.
const MOMENT: Duration = Duration::from_millis(200);
const MANY_TIMEOUTS: Duration = Duration::from_secs(30);

type Request = AppendEntriesRequest<TypeConfig>;
type Answer<T> = Result<T, RPCError<TypeConfig>>;

/// The calls that the played voter has got. Each waits until the test answers it.
#[derive(Default)]
struct Calls {
    votes: Vec<oneshot::Sender<()>>,
    transfers: Vec<oneshot::Sender<()>>,
    snapshots: Vec<oneshot::Sender<()>>,
    heartbeats: Vec<AppendStream>,
    appends: Vec<AppendStream>,
}

struct AppendStream {
    requests: BoxStream<'static, Request>,
    replies: mpsc::UnboundedSender<Answer<AppendResult<TypeConfig>>>,
}

impl AppendStream {
    async fn next(&mut self) -> Request {
        let request = timeout(MOMENT, self.requests.next()).await;
        request.expect("a request").expect("an open stream")
    }

    /// Takes requests until one has entries, and returns the last of those.
    async fn next_entry(&mut self) -> Entry {
        loop {
            if let Some(entry) = self.next().await.entries.pop() {
                return entry;
            }
        }
    }

    async fn reply(&self, result: AppendResult<TypeConfig>) {
        self.replies.send(Ok(result)).unwrap();
        sleep(MOMENT).await;
    }
}

#[derive(Clone, Default)]
struct Network {
    played: Arc<Mutex<Calls>>,
    silent: Arc<Mutex<Calls>>,
}

struct Client {
    calls: Arc<Mutex<Calls>>,
    is_for_heartbeats: bool,
}

impl RaftNetworkFactory<TypeConfig> for Network {
    type Network = Client;

    async fn new_client(&mut self, target: u64, _: &PeerNode) -> Client {
        let calls = match target {
            PLAYED => &self.played,
            _ => &self.silent,
        };
        Client {
            calls: Arc::clone(calls),
            is_for_heartbeats: false,
        }
    }

    async fn new_heartbeat_client(&mut self, target: u64, node: &PeerNode) -> Client {
        Client {
            is_for_heartbeats: true,
            ..self.new_client(target, node).await
        }
    }
}

impl Client {
    /// Puts a call on one of the lists, and returns when the test answers it.
    async fn call(&self, list: fn(&mut Calls) -> &mut Vec<oneshot::Sender<()>>) {
        let (answer, answered) = oneshot::channel();
        list(&mut self.calls.lock()).push(answer);
        if answered.await.is_err() {
            pending::<()>().await;
        }
    }
}

impl RaftNetworkV2<TypeConfig> for Client {
    type SnapshotData = SnapshotData;

    async fn append_entries(
        &mut self,
        _: Request,
        _: RPCOption,
    ) -> Answer<AppendResult<TypeConfig>> {
        unreachable!("openraft sends all requests through `stream_append`")
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        _: RPCOption,
    ) -> BoxFuture<'s, Answer<BoxStream<'s, Answer<AppendResult<TypeConfig>>>>>
    where
        S: Stream<Item = Request> + Send + Unpin + 'static,
    {
        let (replies, received) = mpsc::unbounded_channel();
        let requests = Box::pin(input);
        let mut calls = self.calls.lock();
        let list = if self.is_for_heartbeats {
            &mut calls.heartbeats
        } else {
            &mut calls.appends
        };
        list.push(AppendStream { requests, replies });

        let received: BoxStream<'s, _> = Box::pin(UnboundedReceiverStream::new(received));
        Box::pin(async { Ok(received) })
    }

    async fn pre_vote(
        &mut self,
        _: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Answer<VoteResponse<TypeConfig>> {
        pending().await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        _: RPCOption,
    ) -> Answer<VoteResponse<TypeConfig>> {
        self.call(|calls| &mut calls.votes).await;
        Ok(VoteResponse::new(request.vote, None, true))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        _: SnapshotOf<TypeConfig, SnapshotData>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        self.call(|calls| &mut calls.snapshots).await;
        Ok(SnapshotResponse::new(vote))
    }

    async fn transfer_leader(
        &mut self,
        _: TransferLeaderRequest<TypeConfig>,
        _: RPCOption,
    ) -> Answer<TransferLeaderResponse<TypeConfig>> {
        self.call(|calls| &mut calls.transfers).await;
        Ok(Ok(()))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Beginning {
    Founder,
    /// A founder with data, whose first entry is therefore purged.
    Restored,
    /// Its log is empty, and openraft's own pre-votes are on.
    Uninitialized,
}

struct Voter {
    raft: Raft,
    network: Network,
    _dir: TempDir,
}

impl Voter {
    async fn start(beginning: Beginning) -> Self {
        let (dir, disk) = (
            tempfile::tempdir().unwrap(),
            Arc::new(ManualDisk::default()),
        );
        let at_once = StoreOptions {
            batch_interval: Duration::ZERO,
            ..store_options(dir.path())
        };
        let store = Store::open_on(at_once, &*disk).unwrap();
        if beginning == Beginning::Restored {
            let mut txn = store.begin(LogPosition::default());
            txn.put("restored".into(), "1".into(), 0).unwrap();
            txn.commit();
        }

        let founders = [ME, PLAYED, SILENT].map(|id| (MemberId(id), PeerNode::default()));
        let options = RaftOptions {
            founders: (beginning != Beginning::Uninitialized).then(|| founders.into()),
            runner: Arc::clone(&disk) as _,
            ..options(dir.path())
        };
        tokio::spawn(async move {
            loop {
                disk.work();
                sleep(MOMENT / 20).await;
            }
        });

        let apply = Arc::new(PutApplier(Arc::clone(&store)));
        let parts = open_parts(&options, &store, apply).await.unwrap();
        let config = Config {
            enable_pre_vote: (beginning == Beginning::Uninitialized).then_some(true),
            ..options.config()
        };
        let (config, network) = (Arc::new(config.validate().unwrap()), Network::default());
        let raft = Raft::new(ME, config, network.clone(), parts.log, parts.machine);
        Self {
            raft: raft.await.unwrap(),
            network,
            _dir: dir,
        }
    }

    /// Takes the latest call from one of the played voter's lists.
    async fn take<T>(&self, list: fn(&mut Calls) -> &mut Vec<T>) -> Option<T> {
        sleep(MOMENT).await;
        std::mem::take(list(&mut self.network.played.lock())).pop()
    }

    /// Elects this voter, and returns its append stream to the played one.
    async fn elect(&self) -> AppendStream {
        self.raft.trigger().elect(false).await.unwrap();
        let vote = self.take(|calls| &mut calls.votes).await;
        vote.unwrap().send(()).unwrap();
        self.take(|calls| &mut calls.appends).await.unwrap()
    }

    /// Like [`Self::elect`], and commits the first entry of the term.
    async fn lead(&self) -> AppendStream {
        let mut log = self.elect().await;
        let first = log.next_entry().await.log_id;
        log.reply(Ok(Some(first))).await;

        // That stream has only probed the follower's log, and the next one stays open.
        drop(log);
        self.take(|calls| &mut calls.appends).await.unwrap()
    }

    /// Shows this voter a heartbeat of the played one, as the leader of `term`.
    async fn follow(&self, term: u64) -> Vote {
        let vote = Vote::new_committed(term, PLAYED);
        let heartbeat = Request {
            vote,
            prev_log_id: None,
            entries: Vec::new(),
            leader_commit: None,
        };
        self.raft.append_entries(heartbeat).await.unwrap().unwrap();
        vote
    }

    async fn heartbeat(&self) -> AppendStream {
        // A worker sends its next heartbeat only when the last one has ended.
        self.take(|calls| &mut calls.heartbeats).await;
        self.raft.trigger().heartbeat().await.unwrap();
        self.take(|calls| &mut calls.heartbeats).await.unwrap()
    }

    /// Proposes a put. The task ends when the put is applied.
    async fn put(&self) -> tokio::task::JoinHandle<bool> {
        let command = SharedCommand::new(InternalRaftRequest {
            put: Some(PutRequest::default()),
            ..InternalRaftRequest::default()
        });
        let raft = self.raft.clone();
        let writing = tokio::spawn(async move { raft.client_write(command).await.is_ok() });
        sleep(MOMENT).await;
        writing
    }

    fn matched(&self) -> Option<LogId> {
        let metrics = self.raft.data_metrics().borrow_watched().clone();
        metrics.replication.unwrap()[&PLAYED]
    }

    /// When the last request was sent that openraft counts as acknowledged by a quorum.
    fn acknowledged_at(&self) -> Option<InstantOf<TypeConfig>> {
        let metrics = self.raft.data_metrics().borrow_watched().clone();
        metrics.last_quorum_acked.map(|at| *at)
    }
}

#[tokio::test(start_paused = true)]
async fn it_starts_no_election_and_no_heartbeat_by_itself() {
    let voter = Voter::start(Beginning::Founder).await;
    sleep(MANY_TIMEOUTS).await;
    assert!(voter.take(|calls| &mut calls.votes).await.is_none());

    let _log = voter.lead().await;
    voter.take(|calls| &mut calls.heartbeats).await;
    sleep(MANY_TIMEOUTS).await;
    assert!(voter.take(|calls| &mut calls.heartbeats).await.is_none());
    voter.heartbeat().await;
}

#[tokio::test(start_paused = true)]
async fn it_ignores_its_lease_for_a_vote_request_that_names_the_current_leader() {
    let voter = Voter::start(Beginning::Founder).await;
    let (earlier, current) = (voter.follow(2).await, voter.follow(3).await);

    for (from, is_granted) in [(None, false), (Some(earlier), false), (Some(current), true)] {
        let last = log_id(LogPosition { term: 3, index: 9 });
        let mut request = VoteRequest::new(Vote::new(4, SILENT), last);
        request.leadership_transfer_from = from;
        let answer = voter.raft.vote(request).await.unwrap();
        assert_eq!(answer.vote_granted, is_granted, "{from:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_target_of_a_transfer_stands_in_the_very_next_term() {
    let voter = Voter::start(Beginning::Founder).await;
    let transfer = TransferLeaderRequest::new(voter.follow(3).await, ME, None);
    let accepted = voter.raft.handle_transfer_leader(transfer).await;
    accepted.unwrap().unwrap();

    assert!(voter.take(|calls| &mut calls.votes).await.is_some());
    let vote = voter.raft.server_metrics().borrow_watched().vote;
    assert_eq!(vote, Vote::new(4, ME));
}

#[tokio::test(start_paused = true)]
async fn it_cancels_no_call_and_awaits_the_replies_on_a_closed_stream() {
    let voter = Voter::start(Beginning::Founder).await;
    let mut log = voter.lead().await;
    let vote = voter.network.silent.lock().votes.pop().unwrap();
    voter.put().await;
    log.next_entry().await;
    let heartbeat = voter.heartbeat().await;
    voter.raft.trigger().transfer_leader(PLAYED).await.unwrap();
    let transfer = voter.take(|calls| &mut calls.transfers).await.unwrap();

    voter.follow(9).await;
    let closed = timeout(MOMENT, (&mut log.requests).count()).await;
    closed.expect("a deposed leader closes its append stream");
    sleep(MANY_TIMEOUTS).await;

    let are_cancelled = [
        vote.is_closed(),
        heartbeat.replies.is_closed(),
        transfer.is_closed(),
        log.replies.is_closed(),
    ];
    assert_eq!(are_cancelled, [false; 4]);
}

#[tokio::test(start_paused = true)]
async fn a_reply_covers_all_requests_up_to_its_position_and_is_credited_to_the_first_there() {
    let voter = Voter::start(Beginning::Founder).await;
    let mut log = voter.lead().await;
    let first = voter.put().await;
    log.next_entry().await;
    let second = voter.put().await;
    let last = Some(log.next_entry().await.log_id);

    let before = voter.acknowledged_at();
    log.reply(Ok(last)).await;
    for put in [first, second] {
        assert!(put.now_or_never().unwrap().unwrap());
    }
    let credited = voter.acknowledged_at();
    assert!(credited > before);

    // The request that announces the commit is later, and has the same position.
    assert_eq!(log.next().await.prev_log_id, last);
    log.reply(Ok(last)).await;
    assert_eq!(voter.acknowledged_at(), credited);
}

#[tokio::test(start_paused = true)]
async fn it_counts_the_reply_to_a_snapshot_as_an_acknowledgement() {
    let voter = Voter::start(Beginning::Restored).await;
    let mut log = voter.elect().await;
    let log_id = log.next().await.prev_log_id.unwrap();
    sleep(MOMENT).await;
    log.reply(Err(AppendError::Conflict { log_id, hint: None }))
        .await;

    let snapshot = voter.take(|calls| &mut calls.snapshots).await.unwrap();
    let before = voter.acknowledged_at();
    snapshot.send(()).unwrap();
    sleep(MOMENT).await;
    assert!(voter.acknowledged_at() > before);
}

#[tokio::test(start_paused = true)]
async fn it_sends_no_placeholder_and_takes_a_membership_from_what_it_collects() {
    let voter = Voter::start(Beginning::Founder).await;
    let mut log = voter.lead().await;
    voter.put().await;
    let sent = log.next_entry().await.payload;
    assert!(matches!(sent, EntryPayload::Normal(command) if command.0.put.is_some()));

    let voters = Nodes::from([ME, PLAYED].map(|id| (id, PeerNode::default())));
    let changing = (voter.raft).append_membership(voters.clone().into(), EntryPayload::Blank, []);
    let (changed, ()) = tokio::join!(changing, async {
        let entry = log.next_entry().await;
        log.reply(Ok(Some(entry.log_id))).await;
    });
    assert_eq!(changed.unwrap().membership, Some(voters.into()));
}

#[tokio::test(start_paused = true)]
async fn initialize_starts_an_election_without_a_pre_vote() {
    let voter = Voter::start(Beginning::Uninitialized).await;
    let voters = Nodes::from([ME, PLAYED].map(|id| (id, PeerNode::default())));
    voter.raft.initialize(voters).await.unwrap();

    // Nobody answers a pre-vote here.
    assert!(voter.take(|calls| &mut calls.votes).await.is_some());
}

#[tokio::test(start_paused = true)]
async fn a_heartbeat_names_the_last_acknowledged_entry_and_a_conflict_does_not_take_that_back() {
    let voter = Voter::start(Beginning::Founder).await;
    let mut log = voter.lead().await;
    let acknowledged = voter.matched();
    voter.put().await;
    log.next_entry().await;

    let mut heartbeat = voter.heartbeat().await;
    assert_eq!(heartbeat.next().await.prev_log_id, acknowledged);

    // With its assertions on, openraft panics here.
    let log_id = acknowledged.unwrap();
    heartbeat
        .reply(Err(AppendError::Conflict { log_id, hint: None }))
        .await;
    drop(heartbeat);
    sleep(MOMENT).await;
    assert_eq!(voter.matched(), acknowledged);
}

#[tokio::test(start_paused = true)]
async fn the_server_metrics_change_with_every_append() {
    let voter = Voter::start(Beginning::Founder).await;
    voter.follow(3).await;
    let mut metrics = voter.raft.server_metrics();

    for _ in 0..3 {
        sleep(MOMENT).await;
        drop(metrics.borrow_and_update());
        voter.follow(3).await;
        timeout(MOMENT, metrics.changed()).await.unwrap().unwrap();
    }
}
