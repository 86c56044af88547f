//! A member can connect to the others, but they cannot connect to it.

use std::time::Duration;

use ballast_testkit::client::Client;
use ballast_testkit::http::get;
use ballast_testkit::wait::eventually;

use crate::harness::{Cluster, Member};
use crate::relay::{Relay, start};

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
    let (cluster, mut relays) = start(Duration::ZERO, &[]).await;
    let index = cluster.leader().await;
    let (leader, follower) = (&cluster.members[index], &cluster.members[(index + 1) % 3]);
    relays[index].close().await;
    wait_for_readiness(leader, false).await;
    follower.put_eventually("k", "v").await;
    wait_for_readiness(follower, true).await;

    let _relay = Relay::open(leader, relays[index].port, Duration::ZERO).await;
    wait_for_readiness(leader, true).await;
    leader.put_eventually("k", "again").await;
    cluster.wait_for_equal_hashes().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_leader_behind_a_closed_peer_port_stays_ready_if_the_quorum_needs_it() {
    let (mut cluster, mut relays) = start(Duration::ZERO, &[]).await;
    let index = cluster.leader().await;
    cluster.members[(index + 1) % 3].kill();
    relays[index].close().await;
    let (leader, follower) = (&cluster.members[index], &cluster.members[(index + 2) % 3]);
    wait_for_readiness(follower, false).await;
    wait_for_readiness(leader, true).await;
    leader.put_eventually("k", "v").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_at_the_peer_port_is_told_which_port_to_use() {
    let cluster = Cluster::start(1, &[]).await;
    let client = Client::at(&cluster.members[0].peer_url()).unwrap();

    let refusal = client.status().await.unwrap_err();
    assert_eq!(refusal.code(), tonic::Code::Unimplemented);
    assert!(refusal.message().contains("peer port"), "{refusal}");
}
