//! The leader ends while a follower cannot apply, because the reads of its disk hang.

use std::time::Duration;

use ballast_testkit::wait::eventually;

use super::plan::{FIRST_LEADER, Plan, Trouble};
use super::world::World;
use super::{oracle, troubles};
use crate::harness::Member;

const STALLED: usize = FIRST_LEADER;

/// Returns once the stalled member has resigned, with the leader and the sound follower.
async fn stall_a_member() -> (World, usize, usize) {
    let mut world = World::new(Plan::of(Trouble::ApplyReads));
    world.prepare().await;
    troubles::begin(&mut world, Trouble::ApplyReads, STALLED).await;

    // These writes push the stalled member's last applied entry out of its cache.
    oracle::expect_service(&world, world.plan.time_min()).await;

    let leader = oracle::leader(&world).await;
    let follower = if leader == 1 { 2 } else { 1 };
    (world, leader, follower)
}

/// Waits until a member counts a peer as connected, or as disconnected.
async fn wait_for_peer(member: &Member, peer_id: &str, is_active: bool) {
    let end = format!(r#"Remote="{peer_id}"}} {}"#, u8::from(is_active));
    let shows = |line: &str| line.starts_with("etcd_network_active_peers") && line.ends_with(&end);
    let is_shown = || async { member.metrics().await.lines().any(shows).then_some(()) };
    eventually("a change of the active peers", is_shown).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_member_whose_reads_hang_helps_to_elect_another() {
    let (mut world, survivor, last_leader) = stall_a_member().await;

    // The stalled member must miss a write, or it could win the election itself. A new leader
    // sends only its first entry to a member that does not answer.
    world.cluster.members[STALLED].pause();
    world.cluster.make_leader(last_leader).await;
    let writer = &world.cluster.members[survivor];
    writer.put_eventually("missed", "").await;

    world.cluster.members[last_leader].kill();
    world.stopped = Some(last_leader);
    world.cluster.members[STALLED].resume();
    oracle::expect_service(&world, Duration::ZERO).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_stopping_leader_passes_over_a_member_whose_reads_hang() {
    let (mut world, leader, follower) = stall_a_member().await;
    let follower_id = format!("{:x}", world.ids[follower]);

    // The stalled member has then been connected longest, which would make it the first choice.
    world.cluster.members[follower].pause();
    wait_for_peer(&world.cluster.members[leader], &follower_id, false).await;
    world.cluster.members[follower].resume();
    wait_for_peer(&world.cluster.members[leader], &follower_id, true).await;
    oracle::expect_service(&world, Duration::ZERO).await;

    // The follower's pause may have caused an election.
    world.cluster.make_leader(leader).await;
    let known = world.cluster.members[leader].log().len();
    world.cluster.stop(leader).await;

    let log = world.cluster.members[leader].log();
    let mut lines = log[known..].lines();
    let transfer = lines.rfind(|line| line.contains("leadership transfer starting"));
    let is_to_follower = transfer.is_some_and(|line| line.contains(&follower_id));
    assert!(is_to_follower, "{}", world.story());
}
