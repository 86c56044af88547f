//! Tests ReadIndex rounds and a transfer against a follower whose replies the test can hold back.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::Duration;

use ballast_api::{MemberId, ballastpeerpb as pb};
use ballast_testkit::wait::eventually;
use hyper_util::rt::{TokioExecutor, TokioIo};
use tokio::net::TcpListener;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::server::Grpc;
use tonic::{Request, Response, Status, Streaming};
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::{Member, start_with};
use crate::consensus::raft::network::wire;
use crate::consensus::raft::testing::options;
use crate::consensus::raft::{PeerNode, RaftOptions};

type Replies = UnboundedSender<Result<pb::AppendReply, Status>>;

/// A reply to an append that is still in the network.
struct Held {
    has_entries: bool,
    reply: pb::AppendReply,
    to: Replies,
}

impl Held {
    async fn next(all: &mut UnboundedReceiver<Self>, has_entries: bool) -> Self {
        loop {
            let held = all.recv().await.unwrap();
            if held.has_entries == has_entries {
                return held;
            }
        }
    }

    fn deliver(self) {
        self.to.send(Ok(self.reply)).unwrap();
    }
}

/// Grants every vote and accepts every entry. Once it is cut off, it answers no heartbeat.
#[derive(Clone)]
struct Follower {
    is_cut_off: Arc<AtomicBool>,
    heartbeat_delay: Duration,
    promise_ms: Arc<AtomicU32>,
    held: UnboundedSender<Held>,
}

impl Follower {
    async fn answer(self, mut requests: Streaming<pb::AppendRequest>, to: Replies, is_log: bool) {
        while let Ok(Some(request)) = requests.message().await {
            let request = wire::append_from_pb(request).unwrap();
            let last = request.entries.last().map(|entry| entry.log_id);
            let held = Held {
                has_entries: last.is_some(),
                reply: pb::AppendReply {
                    promise_ms: self.promise_ms.load(Ordering::SeqCst),
                    ..wire::append_reply_to_pb(&Ok(last.or(request.prev_log_id)))
                },
                to: to.clone(),
            };
            if !is_log {
                tokio::time::sleep(self.heartbeat_delay).await;
            }
            if !self.is_cut_off.load(Ordering::SeqCst) {
                drop(to.send(Ok(held.reply)));
            } else if is_log {
                drop(self.held.send(held));
            }
        }
    }

    async fn call(
        self,
        request: http::Request<hyper::body::Incoming>,
    ) -> Result<http::Response<tonic::body::Body>, !> {
        let is_log = request.uri().path().ends_with("/Append");
        if request.uri().path().ends_with("/TransferLeader") {
            return std::future::pending().await;
        }
        if request.uri().path().ends_with("/Ping") {
            let reply = service_fn(|_: Request<pb::PingRequest>| {
                std::future::ready(Ok::<_, Status>(Response::new(pb::PingReply::default())))
            });
            return Ok(Grpc::new(ProstCodec::default()).unary(reply, request).await);
        }
        if request.uri().path().ends_with("Vote") {
            let grant = service_fn(|request: Request<pb::VoteRequest>| {
                let (pb::VoteRequest { vote, last, .. }, granted) = (request.into_inner(), true);
                let reply = pb::VoteReply {
                    vote,
                    last,
                    granted,
                    applied: None,
                };
                std::future::ready(Ok::<_, Status>(Response::new(reply)))
            });
            return Ok(Grpc::new(ProstCodec::default()).unary(grant, request).await);
        }
        let append = service_fn(move |request: Request<Streaming<pb::AppendRequest>>| {
            let (to, replies) = unbounded_channel();
            tokio::spawn(self.clone().answer(request.into_inner(), to, is_log));
            let replies = UnboundedReceiverStream::new(replies);
            std::future::ready(Ok::<_, Status>(Response::new(replies)))
        });
        let mut grpc = Grpc::new(ProstCodec::default());
        Ok(grpc.streaming(append, request).await)
    }

    async fn serve(self, listener: TcpListener) {
        loop {
            let (socket, follower) = (listener.accept().await.unwrap().0, self.clone());
            let calls = hyper::service::service_fn(move |request| follower.clone().call(request));
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(TokioIo::new(socket), calls));
        }
    }
}

/// Starts a follower, and the member that becomes its leader.
async fn start(
    dir: &Path,
    heartbeat_delay: Duration,
) -> (Arc<Member>, Follower, UnboundedReceiver<Held>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let node = PeerNode::at(vec![format!("http://{}", listener.local_addr().unwrap())]);
    let (held, in_network) = unbounded_channel();
    let follower = Follower {
        is_cut_off: Arc::default(),
        heartbeat_delay,
        promise_ms: Arc::default(),
        held,
    };
    tokio::spawn(follower.clone().serve(listener));
    let options = options(dir);
    options.peers.set(MemberId(8), &node.urls);
    let options = RaftOptions {
        founders: Some([(MemberId(7), PeerNode::default()), (MemberId(8), node)].into()),
        election: Duration::from_secs(30),
        lease_reads: true,
        ..options
    };
    let member = start_with(dir, options).await;
    member
        .node
        .lifetime
        .raft
        .trigger()
        .elect(false)
        .await
        .unwrap();
    (Arc::new(member), follower, in_network)
}

/// A read that lacks its quorum would wait for the request timeout.
async fn unless_unanswered(index: impl Future<Output = Option<u64>>) -> Option<u64> {
    let answer = tokio::time::timeout(Duration::from_millis(500), index);
    answer.await.ok()?
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_follower_that_syncs_for_longer_than_a_heartbeat_interval_confirms_reads() {
    let dir = tempfile::tempdir().unwrap();
    let (member, ..) = start(dir.path(), Duration::from_millis(150)).await;
    member.put("read", "1").await.unwrap();
    let writes = async { while member.put("written", "1").await.is_ok() {} };
    tokio::select! {
        value = member.get("read") => assert_eq!(value.unwrap(), "1"),
        () = writes => panic!("a write failed"),
    }
    member.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replies_that_were_sent_before_a_read_do_not_confirm_it() {
    let dir = tempfile::tempdir().unwrap();
    let (member, follower, mut in_network) = start(dir.path(), Duration::ZERO).await;
    member.put("a", "0").await.unwrap();
    assert_eq!(member.get("a").await.unwrap(), "0");

    follower.is_cut_off.store(true, Ordering::SeqCst);
    let mut old = Vec::new();
    for value in ["1", "2"] {
        let member = Arc::clone(&member);
        tokio::spawn(async move { member.put("a", value).await });
        old.push(Held::next(&mut in_network, true).await);
    }
    // The follower may have elected another leader by now.
    let mut confirming = Box::pin(member.node.reads.confirmed_index());
    assert!(futures::poll!(&mut confirming).is_pending());
    member
        .node
        .lifetime
        .raft
        .with_raft_state(|_| ())
        .await
        .unwrap();
    // The first reply commits an entry, which a request without entries tells the follower.
    old.remove(0).deliver();
    Held::next(&mut in_network, false).await;
    old.remove(0).deliver();

    assert_eq!(unless_unanswered(confirming).await, None);
    member.node.shutdown().await;
}

/// The target of a transfer campaigns only once it has all entries.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn replication_goes_on_during_a_leadership_transfer() {
    let dir = tempfile::tempdir().unwrap();
    let (member, follower, mut in_network) = start(dir.path(), Duration::ZERO).await;
    member.put("a", "0").await.unwrap();

    follower.is_cut_off.store(true, Ordering::SeqCst);
    let writer = Arc::clone(&member);
    let writing = tokio::spawn(async move { writer.put("a", "1").await });
    let reply = Held::next(&mut in_network, true).await;

    // openraft has begun the transfer once it has answered two later requests.
    let raft = &member.node.lifetime.raft;
    raft.trigger().transfer_leader(8).await.unwrap();
    for _ in 0..2 {
        raft.with_raft_state(|_| ()).await.unwrap();
    }
    reply.deliver();

    writing.await.unwrap().unwrap();
    member.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_voter_of_the_leaders_term_confirms_its_own_read() {
    let dir = tempfile::tempdir().unwrap();
    let (member, follower, _in_network) = start(dir.path(), Duration::ZERO).await;
    member.put("a", "0").await.unwrap();
    follower.is_cut_off.store(true, Ordering::SeqCst);
    let (node, status) = (&member.node, member.node.status());
    let answers = tokio::join!(
        node.reads.read_index_for(MemberId(8), status.term),
        unless_unanswered(node.reads.read_index_for(MemberId(8), status.term + 1)),
        unless_unanswered(node.reads.read_index_for(MemberId(8), 0)),
        unless_unanswered(node.reads.read_index_for(MemberId(9), status.term)),
    );
    assert_eq!(answers, (Some(status.applied_index), None, None, None));
    member.node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_lease_is_no_longer_than_the_followers_promise() {
    let dir = tempfile::tempdir().unwrap();
    let (member, follower, _held) = start(dir.path(), Duration::from_millis(20)).await;
    let node = &member.node;
    node.read_barrier().await.unwrap();

    // A reply may promise nothing, and 20 ms are over when the reply arrives.
    for promise_ms in [0, 20] {
        follower.promise_ms.store(promise_ms, Ordering::SeqCst);
        for _ in 0..5 {
            node.reads.confirmed_index().await.unwrap();
            assert_eq!(node.reads.index_by_lease().await, None, "{promise_ms} ms");
        }
    }

    follower.promise_ms.store(u32::MAX, Ordering::SeqCst);
    eventually("a lease", || node.reads.index_by_lease()).await;

    // A follower may restart with a short timeout, so the leader's long one does not count either.
    follower.is_cut_off.store(true, Ordering::SeqCst);
    tokio::time::sleep(Duration::from_millis(400)).await;
    assert_eq!(node.reads.index_by_lease().await, None);
}
