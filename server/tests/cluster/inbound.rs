//! A member can connect to the others, but they cannot connect to it.

use ballast_testkit::http::get;
use ballast_testkit::ports::{free_port, local_url};
use ballast_testkit::wait::eventually;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::{JoinHandle, JoinSet};

use crate::harness::{Cluster, Member};

/// Forwards a member's advertised peer URL to the port that it listens on.
struct Relay {
    port: u16,
    task: JoinHandle<()>,
}

impl Relay {
    async fn open(member: &Member, port: u16) -> Self {
        let address = member.peer_url().replace("http://", "");
        let listener = TcpListener::bind(address).await.unwrap();
        let task = tokio::spawn(async move {
            let mut connections = JoinSet::new();
            while let Ok((mut from, _)) = listener.accept().await {
                connections.spawn(async move {
                    let mut to = TcpStream::connect(("127.0.0.1", port)).await?;
                    from.set_nodelay(true)?;
                    to.set_nodelay(true)?;
                    tokio::io::copy_bidirectional(&mut from, &mut to).await
                });
            }
        });
        Self { port, task }
    }

    /// Also ends the open connections.
    async fn close(&mut self) {
        self.task.abort();
        (&mut self.task).await.unwrap_err();
    }
}

async fn start() -> (Cluster, Vec<Relay>) {
    let (mut cluster, mut relays) = (Cluster::prepare(3, &[]), Vec::new());
    for index in 0..3 {
        let port = free_port();
        relays.push(Relay::open(&cluster.members[index], port).await);
        let listen = format!("--listen-peer-urls={}", local_url(port));
        cluster.run_with(index, "new", &[listen]);
    }
    cluster.ready().await;
    (cluster, relays)
}

async fn wait_for_readiness(member: &Member, wanted: bool) {
    let url = format!("{}/readyz", member.client_url());
    eventually("the expected readiness", || async {
        let is_ready = get(&url).await.is_ok_and(|(status, _)| status == 200);
        (is_ready == wanted).then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_behind_a_closed_peer_port_hands_over_and_is_not_ready_until_it_opens() {
    let (cluster, mut relays) = start().await;
    let index = cluster.leader().await;
    let (leader, follower) = (&cluster.members[index], &cluster.members[(index + 1) % 3]);
    relays[index].close().await;
    wait_for_readiness(leader, false).await;
    follower.put_eventually("k", "v").await;
    wait_for_readiness(follower, true).await;

    let _relay = Relay::open(leader, relays[index].port).await;
    wait_for_readiness(leader, true).await;
    leader.put_eventually("k", "again").await;
    cluster.wait_for_equal_hashes().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_behind_a_closed_peer_port_stays_ready_if_the_quorum_needs_it() {
    let (mut cluster, mut relays) = start().await;
    let index = cluster.leader().await;
    cluster.members[(index + 1) % 3].kill();
    relays[index].close().await;
    let (leader, follower) = (&cluster.members[index], &cluster.members[(index + 2) % 3]);
    wait_for_readiness(follower, false).await;
    wait_for_readiness(leader, true).await;
    leader.put_eventually("k", "v").await;
}
