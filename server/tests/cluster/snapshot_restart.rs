//! A member restarts in place to open a snapshot, while clients use it.

use std::error::Error as _;
use std::os::unix::process::ExitStatusExt;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use ballast_api::etcdserverpb as pb;
use ballast_testkit::client::Client;
use ballast_testkit::process::READY;
use ballast_testkit::wait::{TIMEOUT, eventually};
use futures::{StreamExt, stream};
use pb::watch_request::RequestUnion;
use rustix::fs::{CWD, Mode, OFlags, mkfifoat};
use rustix::process::Signal;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::{Code, Status, Streaming};

use crate::harness::{Cluster, Member};
use crate::relay::{self, Relay};
use crate::stops::UnreadList;

const SHORT_LOG: [&str; 4] = [
    "--snapshot-count=100",
    "--snapshot-catchup-entries=10",
    // The tests follow one leader's log.
    "--log-level=debug",
    "--election-timeout=5000",
];
const RESTART: &str = "restarting to open the installed snapshot";

/// Writes until the leader has purged entries that its missing follower needs.
async fn outrun(leader: &mut Member) {
    for number in 0..150 {
        leader.put_eventually("k", &number.to_string()).await;
    }
    leader.wait_for_log("no snapshot for a member").await;
}

/// Returns a cluster, and the index of a stopped follower that will need a snapshot.
async fn cluster_with_outrun_follower() -> (Cluster, usize) {
    let mut cluster = Cluster::start(3, &SHORT_LOG).await;
    let leader = cluster.leader().await;
    let follower = cluster.members.follower().await.unwrap();

    cluster.members[follower].kill();
    outrun(&mut cluster.members[leader]).await;
    (cluster, follower)
}

/// Asks for `/version` on a new connection. Unlike a gRPC client, this hides no failure by a retry.
async fn ask_version(endpoint: &str) -> std::io::Result<String> {
    let mut connection = TcpStream::connect(endpoint).await?;
    let request = "GET /version HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
    connection.write_all(request.as_bytes()).await?;

    let mut response = String::new();
    connection.read_to_string(&mut response).await?;
    Ok(response)
}

async fn end_of<T>(mut responses: Streaming<T>) -> Status {
    loop {
        match responses.message().await {
            Ok(response) => assert!(response.is_some(), "the stream ended without an error"),
            Err(status) => return status,
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_running_member_refuses_no_connection_and_ends_its_streams_with_unavailable() {
    let (mut cluster, mut relays) = relay::start(Duration::ZERO, &SHORT_LOG).await;
    let (leader, index) = (
        cluster.leader().await,
        cluster.members.follower().await.unwrap(),
    );
    let member = &cluster.members[index];

    let mut client = Client::at(&member.endpoint()).unwrap();
    let create = pb::WatchCreateRequest {
        key: "k".into(),
        ..Default::default()
    };
    let request_union = Some(RequestUnion::CreateRequest(create));
    let creates = stream::iter([pb::WatchRequest { request_union }]).chain(stream::pending());
    let watch = client.watch.watch(creates).await.unwrap().into_inner();
    let keepalives = client.lease.lease_keep_alive(stream::pending()).await;
    let list = UnreadList::open(member).await;

    member.pause();
    relays[index].close().await;
    outrun(&mut cluster.members[leader]).await;
    let member = &cluster.members[index];
    let _relay = Relay::open(member, relays[index].port, Duration::ZERO).await;
    member.resume();

    let (endpoint, has_restarted) = (member.endpoint(), AtomicBool::new(false));
    let connects = async {
        while !has_restarted.load(Relaxed) {
            let response = ask_version(&endpoint).await.unwrap();
            assert!(response.starts_with("HTTP/1.1 200"), "{response:?}");
        }
    };
    let restarts = async {
        for status in [
            end_of(watch).await,
            end_of(keepalives.unwrap().into_inner()).await,
        ] {
            assert_eq!(status.code(), Code::Unavailable, "{status:?}");
            assert!(
                status.source().is_none(),
                "the connection broke: {status:?}"
            );
        }
        list.assert_whole_after_a_pause().await;

        let is_ready_again = || Some(member.log().split_once(RESTART)?.1.contains(READY));
        eventually("the restart", || async { is_ready_again()?.then_some(()) }).await;
        has_restarted.store(true, Relaxed);
    };
    let both = async { tokio::join!(connects, restarts) };
    timeout(TIMEOUT, both).await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_connection_to_a_member_that_starts_far_behind_waits_and_is_served() {
    let (mut cluster, index) = cluster_with_outrun_follower().await;

    cluster.run(index, "existing");
    let (member, endpoint) = (&cluster.members[index], cluster.members[index].endpoint());
    eventually("an open port", || async {
        TcpStream::connect(&endpoint).await.ok()
    })
    .await;

    let response = timeout(TIMEOUT, ask_version(&endpoint)).await;
    assert!(response.unwrap().unwrap().starts_with("HTTP/1.1 200"));
    eventually("the restart", || async {
        member.log().contains(RESTART).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_signal_during_the_restart_stops_the_member() {
    let (mut cluster, index) = cluster_with_outrun_follower().await;

    // A second log, into a full pipe, keeps the member from restarting at once.
    let path = cluster.members[index].folder().join("pipe");
    mkfifoat(CWD, &path, Mode::RUSR | Mode::WUSR).unwrap();
    let pipe = rustix::fs::open(&path, OFlags::RDWR | OFlags::NONBLOCK, Mode::empty()).unwrap();
    while rustix::io::write(&pipe, b"\n").is_ok() {}
    cluster.run_with(
        index,
        "existing",
        &[format!("--log-outputs=stderr,{}", path.display())],
    );

    let member = &mut cluster.members[index];
    member.wait_for_log(RESTART).await;
    member.signal(Signal::TERM);
    assert_eq!(
        member.wait_exit().await.signal(),
        Some(Signal::TERM.as_raw())
    );
}
