//! Tests a follower with messages that a test writes, and calls to a member that never answers.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::etcdserverpb::{InternalRaftRequest, PutRequest};
use ballast_api::{MemberId, ballastpeerpb as pb};
use ballast_storage::LogPosition;
use futures::{FutureExt, StreamExt, stream};
use hyper_util::rt::{TokioExecutor, TokioIo};
use openraft::network::RPCOption;
use openraft::raft::{TransferLeaderRequest, VoteRequest};
use openraft::{RaftNetworkFactory, RaftNetworkV2};
use prost::Message;
use tokio::net::TcpListener;
use tokio::sync::Mutex;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::{Member, start_with};
use crate::consensus::raft::entry::{
    KIND_BLANK, KIND_REQUEST, Nodes, Stored, Vote, encode_stored, log_id,
};
use crate::consensus::raft::testing::{ManualDisk, options, store};
use crate::consensus::raft::{PeerNode, RaftOptions, role, snapshot};

/// The member under test, and the other two voters.
const ME: u64 = 7;
const ONE: u64 = 8;
const OTHER: u64 = 9;

/// How long a test waits for a reply that must not come.
const SILENCE: Duration = Duration::from_millis(300);

/// One of three voters. It reaches nobody, and its own timers do not run out during a test.
struct Follower {
    member: Member,
    /// The log's disk stalls while this is held.
    disk: Arc<Mutex<()>>,
}

impl Follower {
    async fn start(dir: &Path) -> Self {
        let (log_disk, disk) = (Arc::new(ManualDisk::default()), Arc::new(Mutex::new(())));
        tokio::spawn({
            let (log_disk, disk) = (Arc::clone(&log_disk), Arc::clone(&disk));
            async move {
                loop {
                    sleep(Duration::from_millis(1)).await;
                    let _running = disk.lock().await;
                    log_disk.work();
                }
            }
        });

        let founders = [ME, ONE, OTHER].map(|id| (MemberId(id), PeerNode::default()));
        let options = RaftOptions {
            founders: Some(founders.into()),
            election: Duration::from_mins(5),
            runner: log_disk,
            ..options(dir)
        };
        let member = start_with(dir, options).await;
        Self { member, disk }
    }

    /// Sends one request on a stream of its own, and returns the reply.
    async fn append(&self, request: pb::AppendRequest) -> pb::AppendReply {
        let replies = Arc::clone(&self.member.node).append_stream(stream::iter([Ok(request)]));
        Box::pin(replies).next().await.unwrap().unwrap()
    }

    /// Sends a snapshot of `ONE` that ends at this index of term 1, and returns the reply.
    async fn install(&self, dir: &Path, index: u64) -> Result<pb::SnapshotReply, Status> {
        let leader = store(&tempfile::tempdir_in(dir).unwrap().keep());
        leader.set_log_synced(index);
        let mut txn = leader.begin(LogPosition { term: 1, index });
        txn.put("from".into(), "the snapshot".into(), 0).unwrap();
        txn.commit();

        let voters = Nodes::from([ME, ONE, OTHER].map(|id| (id, PeerNode::default())));
        let founded = log_id(LogPosition { term: 0, index: 1 });
        let membership = encode_stored(&Stored::new(founded, voters.into()));
        let from = snapshot::Sender {
            vote: leader_vote(1, ONE),
            ..snapshot::Sender::default()
        };
        let parts = snapshot::parts(Arc::clone(&leader), from);
        let parts = ReceiverStream::new(parts).map(|mut part| {
            if let Some(head) = &mut part.head {
                head.membership = membership.clone();
            }
            Ok(part)
        });
        let Member { node, store } = &self.member;
        node.receive_snapshot(store, MemberId(ONE), parts).await
    }
}

const fn leader_vote(term: u64, leader: u64) -> pb::Vote {
    pb::Vote {
        term,
        voted_for: leader,
        committed: true,
    }
}

const fn at(term: u64, index: u64) -> pb::LogPosition {
    pb::LogPosition { term, index }
}

/// A request that appends one blank entry after `previous`, and commits it.
fn append_after(vote: pb::Vote, previous: pb::LogPosition) -> pb::AppendRequest {
    let entry = pb::Entry {
        term: vote.term,
        index: previous.index + 1,
        kind: KIND_BLANK.into(),
        ..pb::Entry::default()
    };
    pb::AppendRequest {
        vote: Some(vote),
        previous: Some(previous),
        committed: Some(at(entry.term, entry.index)),
        entries: vec![entry],
        ..pb::AppendRequest::default()
    }
}

/// The first request of a leader, which follows the founders' membership.
fn first_append(term: u64, leader: u64) -> pb::AppendRequest {
    append_after(leader_vote(term, leader), at(0, 1))
}

/// A request of `OTHER` for a vote, with a log that is long enough.
fn vote_request(term: u64, leadership_transfer: bool) -> pb::VoteRequest {
    let vote = pb::Vote {
        committed: false,
        ..leader_vote(term, OTHER)
    };
    pb::VoteRequest {
        vote: Some(vote),
        last: Some(at(term, 100)),
        leadership_transfer,
    }
}

/// The follower needs no such snapshot, but the leader takes the reply for a promise that the
/// entries survive a power cut.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_of_committed_entries_is_acknowledged_only_once_they_are_synced() {
    let dir = tempfile::tempdir().unwrap();
    let follower = Follower::start(dir.path()).await;
    follower.append(first_append(1, ONE)).await;

    let stalled = follower.disk.lock().await;
    let mut applied = follower.member.node.log.applied();
    tokio::select! {
        reply = follower.append(append_after(leader_vote(1, ONE), at(1, 2))) => {
            panic!("an entry was acknowledged before its sync: {reply:?}");
        }
        _ = applied.wait_for(|index| *index == 3) => {}
    }
    let mut installing = Box::pin(follower.install(dir.path(), 3));
    let early = timeout(SILENCE, &mut installing).await;
    assert!(early.is_err(), "{early:?}");

    drop(stalled);
    installing.await.unwrap();
    assert_eq!(follower.member.node.log.synced_index(), 3);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_acknowledged_only_once_it_is_installed() {
    let dir = tempfile::tempdir().unwrap();
    let follower = Follower::start(dir.path()).await;

    let copies = [(); 3].map(|()| async {
        let reply = follower.install(dir.path(), 50).await;
        let received = follower
            .member
            .store
            .receive_pages(&dir.path().join("next"));
        reply.map(|_| received.unwrap_err().to_string())
    });
    let replies = futures::future::join_all(copies).await;

    // The other copies are refused, and not acknowledged as needless while the first is installed.
    let acknowledged: Vec<String> = replies.into_iter().flatten().collect();
    let [refusal] = &acknowledged[..] else {
        panic!("{acknowledged:?}");
    };
    assert!(refusal.contains("has been replaced"), "{refusal}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_transfer_by_its_own_leader_makes_a_follower_vote() {
    let dir = tempfile::tempdir().unwrap();
    let follower = Follower::start(dir.path()).await;
    let node = &follower.member.node;
    follower.append(first_append(3, ONE)).await;

    // The leaders of terms 1 and 2 handed over, and their successors' requests were delayed.
    for (term, is_transfer) in [(2, true), (3, true), (4, false)] {
        let reply = node.vote(vote_request(term, is_transfer)).await.unwrap();
        assert!(!reply.granted, "term {term}");
        assert_eq!(reply.vote, Some(leader_vote(3, ONE)), "term {term}");
    }

    assert!(node.vote(vote_request(4, true)).await.unwrap().granted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn only_a_transfer_by_its_own_leader_makes_a_follower_stand() {
    let dir = tempfile::tempdir().unwrap();
    let follower = Follower::start(dir.path()).await;
    let node = &follower.member.node;
    follower.append(first_append(3, ONE)).await;

    // The second former leader is the current one, which was elected again.
    for (from, term) in [((2, OTHER), 3), ((1, ONE), 3), ((3, ONE), 4)] {
        let request = pb::TransferLeaderRequest {
            from: Some(leader_vote(from.0, from.1)),
            to: ME,
            last: Some(at(0, 1)),
        };
        let refusal = node.transfer(request).await.unwrap().refusal;
        let vote = node
            .lifetime
            .raft
            .with_raft_state(|state| *state.vote_ref())
            .await;
        assert_eq!(vote.unwrap().leader_id.term, term, "{from:?}");
        assert_eq!(refusal.is_empty(), term == 4, "{from:?}: {refusal}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_leader_changes_a_followers_role_and_its_entries_do_not() {
    let dir = tempfile::tempdir().unwrap();
    let follower = Follower::start(dir.path()).await;
    let mut changes = role::signal_changes(&follower.member.node.lifetime.raft);
    let vote = leader_vote(1, ONE);

    follower.append(first_append(1, ONE)).await;
    changes.changed().await.unwrap();

    // The first entry also commits the membership, which may be signalled by itself.
    let mut signals = 0;
    for index in 2..50 {
        follower.append(append_after(vote, at(1, index))).await;
        signals += usize::from(changes.changed().now_or_never().is_some());
    }
    assert!(signals <= 2, "{signals}");
}

/// After a crash a member may not know that its last entries are committed. A leader of a cluster
/// that was founded again can have other commands at the same positions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_command_at_an_uncommitted_position_is_refused() {
    let dir = tempfile::tempdir().unwrap();
    let follower = Follower::start(dir.path()).await;
    let command = InternalRaftRequest {
        put: Some(PutRequest::default()),
        ..InternalRaftRequest::default()
    };
    let payload = command.encode_to_vec();
    let checksum = crc32c::crc32c(&payload);
    let mut request = first_append(1, ONE);
    request.committed = None;
    (request.entries[0].kind, request.entries[0].payload) = (KIND_REQUEST.into(), payload.into());
    follower.append(request).await;

    let history = follower.member.node.history();
    let probe = |checksum| pb::AppendRequest {
        previous_checksum: Some(checksum),
        committed: None,
        ..append_after(leader_vote(2, OTHER), at(1, 2))
    };
    history.check_append(&probe(checksum)).unwrap();
    let why = history.check_append(&probe(!checksum)).unwrap_err();
    assert!(why.message().contains("different commands"), "{why}");
}

/// Starts a member that takes every call and answers none, as one with a stalled disk does.
async fn silent_member() -> PeerNode {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(async move {
        loop {
            let socket = TokioIo::new(listener.accept().await.unwrap().0);
            let calls = hyper::service::service_fn(|request| async move {
                let _open = request;
                std::future::pending::<Result<http::Response<String>, !>>().await
            });
            let server = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(server.serve_connection(socket, calls));
        }
    });
    PeerNode::at(vec![url])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_call_to_a_member_that_never_answers_stays_open() {
    let dir = tempfile::tempdir().unwrap();
    let member = start_with(dir.path(), options(dir.path())).await;
    let (mut transport, node) = (
        Arc::clone(&member.node.replication.transport),
        silent_member().await,
    );
    let mut client = transport.new_client(ONE, &node).await;
    let option = || RPCOption::new(Duration::from_millis(50));
    let vote = Vote::new(1, ME);

    let voted = client.vote(VoteRequest::new(vote, None), option()).await;
    let error = voted.unwrap_err().to_string();
    assert!(error.contains("deadline has elapsed"), "{error}");

    let transfer = TransferLeaderRequest::new(vote, ONE, None);
    let transferred = client.transfer_leader(transfer, option()).await;
    let error = transferred.unwrap_err().to_string();
    assert!(error.contains("deadline has elapsed"), "{error}");

    // A slow link may need any time for the log, so only the next stream ends this one. With
    // an origin, a probe would come before the stream, and time out.
    transport.origin.replace(None);
    let mut appending = client.stream_append(stream::empty(), option());
    assert!(timeout(SILENCE, &mut appending).await.is_err());
    let mut next_client = transport.new_client(ONE, &node).await;
    assert!((&mut appending).now_or_never().is_none());

    let mut next = next_client.stream_append(stream::empty(), option());
    assert!((&mut next).now_or_never().is_none());
    assert!(matches!(appending.now_or_never(), Some(Err(_))));
    member.node.shutdown().await;
}
