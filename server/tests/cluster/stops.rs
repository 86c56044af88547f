//! What clients that do not retry see of a hand-over, of a stop, and of a member short of memory.

use std::cell::Cell;
use std::time::Duration;

use ballast_api::codec::encode_framed;
use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::{Client, refused};
use ballast_testkit::dynamic::Session;
use ballast_testkit::frozen::{Frozen, Protocol};
use ballast_testkit::wait::{TIMEOUT, eventually, now};
use futures::future::join_all;
use futures::{StreamExt, stream};
use http_body_util::{BodyExt, Full};
use pb::kv_client::KvClient;
use pb::watch_request::RequestUnion;
use rustix::process::Signal;
use tokio::net::TcpStream;
use tokio::time::sleep;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Request, Status, Streaming};
use tower::ServiceExt;

use crate::harness::{Cluster, Member};

const NOT_DRAINED: &str = "did not drain in time";
const LISTED_KEYS: usize = 100;

fn list() -> pb::RangeRequest {
    pb::RangeRequest {
        key: "list/".into(),
        range_end: "list0".into(),
        ..Default::default()
    }
}

fn requiring_a_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    let metadata = request.metadata_mut();
    metadata.insert("hasleader", "true".parse().unwrap());
    request
}

/// Opens a stream as etcd's client does when it resumes a watch of kube-apiserver.
async fn open_watch(client: &mut Client) -> Result<(), Status> {
    let requests = requiring_a_leader(stream::pending::<pb::WatchRequest>());
    client.watch.watch(requests).await.map(drop)
}

/// A connection on which a response gets only `window_bytes` ahead of its reader.
async fn connect_with_window(member: &Member, window_bytes: u32) -> Channel {
    let endpoint = Endpoint::new(member.client_url()).unwrap();
    let endpoint = endpoint.initial_stream_window_size(window_bytes);
    endpoint.connect().await.unwrap()
}

async fn count_keys(mut parts: Streaming<pb::RangeStreamResponse>) -> Result<usize, Status> {
    let mut keys = 0;
    while let Some(part) = parts.message().await? {
        keys += part.range_response.unwrap().kvs.len();
    }
    Ok(keys)
}

/// A RangeStream of several parts, of which the client has taken none.
pub(crate) struct UnreadList(Streaming<pb::RangeStreamResponse>);

impl UnreadList {
    pub(crate) async fn open(member: &Member) -> Self {
        let put = |number| {
            let put = pb::PutRequest {
                key: format!("list/{number}").into(),
                value: vec![7; 500].into(),
                ..Default::default()
            };
            let request = Some(pb::request_op::Request::RequestPut(put));
            pb::RequestOp { request }
        };
        let puts = pb::TxnRequest {
            success: (0..LISTED_KEYS).map(put).collect(),
            ..Default::default()
        };
        member.kv().txn(puts).await.unwrap();

        let mut kv = KvClient::new(connect_with_window(member, 1024).await);
        Self(kv.range_stream(list()).await.unwrap().into_inner())
    }

    /// The pause outlasts the time for which a stopping member keeps a connection without calls.
    pub(crate) async fn assert_whole_after_a_pause(self) {
        sleep(Duration::from_millis(2500)).await;
        assert_eq!(count_keys(self.0).await.unwrap(), LISTED_KEYS);
    }
}

/// gRPC sends a call again by itself only if its stream was reset as unprocessed.
pub(crate) async fn assert_sends_streamed_lists_elsewhere(member: &Member) {
    let listing = async { count_keys(member.kv().range_stream(list()).await?.into_inner()).await };
    let refusal = listing.await.unwrap_err();
    assert_eq!(refusal.code(), Code::Unavailable);
    assert!(
        format!("{refusal:?}").contains("REFUSED_STREAM"),
        "{refusal:?}"
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_that_require_a_leader_wait_out_hand_overs_and_the_leaders_stop() {
    let cluster = Cluster::start(3, &[]).await;
    let is_over = Cell::new(false);
    let call_again_and_again = async |member: &Member| {
        let mut client = Client::with_timeout(&member.client_url(), TIMEOUT).unwrap();
        while !is_over.get() {
            open_watch(&mut client).await.unwrap();
            let request = pb::RangeRequest {
                serializable: true,
                ..list()
            };
            client.kv.range(requiring_a_leader(request)).await.unwrap();
        }
    };

    let hand_over = async {
        for leader in [1, 2, 0, 2, 1, 0] {
            cluster.make_leader(leader).await;
        }
        cluster.members[0].signal(Signal::TERM);
        eventually("the leader's stop", || async {
            let log = cluster.members[0].log();
            log.contains("\"stopped\"").then_some(())
        })
        .await;
        is_over.set(true);
    };
    let survivors = cluster.members.all[1..].iter();
    tokio::join!(hand_over, join_all(survivors.map(call_again_and_again)));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_that_is_cut_off_just_after_a_hand_over_refuses_without_waiting() {
    let mut cluster = Cluster::start(3, &[]).await;
    cluster.make_leader(1).await;
    cluster.members[0].put("k", "v").await.unwrap();
    cluster.members[1].kill();
    cluster.members[2].kill();

    let member = &cluster.members[0];
    eventually("the member reports no leader", || async {
        (member.status().await.ok()?.leader == 0).then_some(())
    })
    .await;

    // A wait for the hand-over's leader would last two more election timeouts, or ten seconds.
    let (mut client, asked) = (Client::at(&member.endpoint()).unwrap(), now());
    let opened = open_watch(&mut client).await;
    refused(opened, Code::Unavailable, "etcdserver: no leader");
    assert!(now() - asked < Duration::from_secs(7));
}

/// A member asks a quorum before it refuses credentials, which may be newer than its own state.
#[tokio::test(flavor = "multi_thread")]
async fn a_watch_whose_permission_cannot_be_checked_ends_its_stream_and_is_not_refused() {
    let cluster = Cluster::start(3, &["--bcrypt-cost=4"]).await;
    let (leader, followers) = cluster.members.split_first().unwrap();
    let anonymous = Session::at(&leader.client_url()).unwrap();
    anonymous.enable_auth().await.unwrap();

    // On a busy machine the member may notice the loss of its quorum before the request arrives.
    // It then refuses from its own state, and the attempt is repeated.
    let end = eventually("a check that times out", || async {
        followers.iter().for_each(Member::resume);
        (leader.page("/health").await.0 == 200).then_some(())?;
        followers.iter().for_each(Member::pause);

        let create = RequestUnion::CreateRequest(pb::WatchCreateRequest::default());
        let request_union = Some(create);
        let creates = stream::iter([pb::WatchRequest { request_union }]).chain(stream::pending());
        let mut client = Client::with_timeout(&leader.client_url(), TIMEOUT).unwrap();
        let mut responses = client.watch.watch(creates).await.unwrap().into_inner();
        match responses.message().await {
            Ok(refusal) => {
                let reason = refusal.unwrap().cancel_reason;
                assert!(reason.contains("user name is empty"), "{reason}");
                None
            }
            Err(status) => Some(status),
        }
    })
    .await;
    assert_eq!(
        (end.code(), end.message()),
        (Code::Unavailable, "etcdserver: request timed out")
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_member_takes_no_new_stream_and_finishes_an_open_one() {
    let mut cluster = Cluster::start(1, &[]).await;
    let member = &mut cluster.members[0];
    let list = UnreadList::open(member).await;

    member.signal(Signal::TERM);
    eventually("a closed port", || async {
        TcpStream::connect(member.endpoint()).await.err()
    })
    .await;
    list.assert_whole_after_a_pause().await;
    member.wait_exit().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stop_does_not_wait_for_a_suspended_client_that_has_no_response_to_read() {
    let mut cluster = Cluster::start(1, &[]).await;
    let address = cluster.members[0].endpoint().parse().unwrap();
    let protocol = Protocol::Grpc {
        window_bytes: 1 << 16,
    };
    let _suspended = Frozen::watch(address, protocol, "k").await.unwrap();

    cluster.stop(0).await;
    let member = &mut cluster.members[0];
    member.wait_for_log("\"stopped\"").await;
    assert!(!member.log().contains(NOT_DRAINED), "{}", member.log());
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stream_that_nobody_reads_holds_up_a_stop_only_for_a_fixed_time() {
    let mut cluster = Cluster::start(1, &[]).await;
    let list = UnreadList::open(&cluster.members[0]).await;

    cluster.stop(0).await;
    cluster.members[0].wait_for_log(NOT_DRAINED).await;
    count_keys(list.0).await.unwrap_err();
}

/// A Range is refused after 30 seconds, and etcd's client repeats it.
#[tokio::test(flavor = "multi_thread")]
async fn a_range_stream_waits_longer_for_memory_than_a_range() {
    const KEYS: usize = 2;
    const SLOW_BYTES_PER_SECOND: f64 = 100_000.0;
    let flags = [
        "--response-memory-bytes=2097152",
        "--max-request-bytes=4194304",
    ];
    let cluster = Cluster::start(1, &flags).await;
    let (member, value) = (&cluster.members[0], "v".repeat(4_000_000));
    for number in 0..KEYS {
        member.put(&format!("list/{number}"), &value).await.unwrap();
    }

    // One part takes all the memory. It is read as plain bytes, so that the reader sets the pace.
    let url = format!("{}/etcdserverpb.KV/RangeStream", member.client_url());
    let request = http::Request::post(url).header("content-type", "application/grpc");
    let request = request.body(Body::new(Full::new(encode_framed(&list()).unwrap())));
    let channel = connect_with_window(member, 1 << 16).await;
    let mut slow = channel.oneshot(request.unwrap()).await.unwrap().into_body();
    slow.frame().await.unwrap().unwrap();
    let read_slowly = async move {
        let end = now() + Duration::from_secs(32);
        while now() < end
            && let Some(Ok(frame)) = slow.frame().await
        {
            let bytes = frame.data_ref().map_or(0, bytes::Bytes::len);
            let seconds = f64::from(u32::try_from(bytes).unwrap()) / SLOW_BYTES_PER_SECOND;
            sleep(Duration::from_secs_f64(seconds)).await;
        }
    };

    let parts = member.kv().range_stream(list()).await.unwrap().into_inner();
    let ((), keys) = tokio::join!(read_slowly, count_keys(parts));
    assert_eq!(keys.unwrap(), KEYS);
}
