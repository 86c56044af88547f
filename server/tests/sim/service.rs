//! Holds a fault, and checks that the members serve writes and linearizable reads meanwhile.

use std::sync::atomic::Ordering;
use std::time::Duration;

use crate::links::Link;
use crate::member::{Site, name_of};
use crate::net::Answer;
use crate::run::{CALM, NEAR, World};

/// From a fault's start until the members must serve again.
const RECOVERY: Duration = Duration::from_secs(5);
/// For how long one member's service is judged.
const JUDGED: Duration = Duration::from_secs(4);

/// Three or five members that have a leader, and serve.
fn started(seed: u64, members: usize) -> World {
    ballast_seeded::seed_thread(seed);
    let mut world = World::at(Site::with_links(seed), members, NEAR);
    world.run_for(2 * CALM).unwrap();
    world
}

/// Sends all clients to each of `members` in turn, and checks that it serves writes and reads.
#[track_caller]
fn assert_serve(world: &mut World, members: &[usize], time: Duration) {
    for member in members {
        *world.shared.members.lock() = vec![name_of(*member)];
        // Requests to other members end meanwhile.
        world.run_for(time / 2).unwrap();
        let before = world.shared.history.tally();
        world.run_for(time / 2).unwrap();
        let after = world.shared.history.tally();
        assert!(
            after.has_more_of_each_than(before),
            "writes and reads on m{member} went from {before:?} to {after:?}: {}",
            world.statuses()
        );
    }
}

#[track_caller]
fn assert_safe(mut world: World) {
    world.settle_and_verify().unwrap();
    assert_eq!(world.findings.take().1, Vec::<String>::new());
}

#[test]
fn the_survivors_serve_when_the_name_server_and_the_leader_are_lost() {
    for (seed, members, answer) in [(11, 3, Answer::SILENT), (12, 5, Answer::FAILING)] {
        let mut world = started(seed, members);
        *world.site.names.answer.lock() = answer;
        let leader = world.leader().unwrap();
        world.crash(leader, true);
        world.run_for(RECOVERY).unwrap();
        let mut survivors = world.members();
        survivors.retain(|member| *member != leader);
        assert_serve(&mut world, &survivors, JUDGED);

        *world.site.names.answer.lock() = Answer::AtOnce;
        world.start(leader);
        assert_safe(world);
    }
}

#[test]
fn a_follower_comes_back_when_a_look_up_takes_longer_than_connecting_may() {
    let mut world = started(13, 3);
    *world.site.names.answer.lock() = Answer::SLOW;
    let follower = (world.leader().unwrap() + 1) % 3;
    world.crash(follower, false);
    world.start(follower);
    world.run_for(RECOVERY).unwrap();
    assert_serve(&mut world, &[follower], JUDGED);
    assert_safe(world);
}

/// As when a new pod has got the address that the leader's name had before.
#[test]
fn a_follower_leaves_an_address_that_belongs_to_another_member() {
    let mut world = started(14, 3);
    let leader = world.leader().unwrap();
    let (follower, other) = ((leader + 1) % 3, (leader + 2) % 3);
    (world.site.names.wrong.lock()).insert(name_of(leader), name_of(other));
    world.crash(follower, false);
    world.start(follower);
    world.run_for(CALM).unwrap();

    world.site.names.wrong.lock().clear();
    *world.site.names.answer.lock() = Answer::SLOW;
    world.run_for(RECOVERY).unwrap();
    assert_serve(&mut world, &[follower], JUDGED);
    assert_safe(world);
}

#[test]
#[ignore = "takes long; `make sim-slow` runs it"]
fn raised_timeouts_serve_reads_over_round_trips_of_600_ms() {
    const ONE_WAY: Duration = Duration::from_millis(300);
    const FACTOR: u32 = 10;
    ballast_seeded::seed_thread(15);
    let site = Site {
        timeout_factor: FACTOR,
        ..Site::new(15)
    };
    let mut world = World::at(site, 3, (ONE_WAY, ONE_WAY));
    *world.shared.patience.lock() = Some(5 * JUDGED);
    world.run_for(FACTOR * CALM).unwrap();
    let terms = world.findings.terms();
    assert_serve(&mut world, &[0, 1, 2], 5 * JUDGED);
    assert_eq!(world.findings.terms(), terms);
    assert_safe(world);
}

/// The entry takes 16 seconds, and a ping behind it 8. The follower is needed for the quorum.
#[test]
fn a_large_entry_crosses_a_thin_link_once_and_the_leader_stays() {
    let mut world = started(16, 3);
    let (leader, term) = (world.leader().unwrap(), world.term());
    let (follower, dead) = ((leader + 1) % 3, (leader + 2) % 3);
    *world.shared.members.lock() = vec![name_of(leader)];
    world.crash(dead, false);
    world.set_link(leader, Link::Kilobits(256));
    world.shared.padding.store(500_000, Ordering::Relaxed);
    world.run_for(Duration::from_secs(20)).unwrap();
    assert_serve(&mut world, &[leader, follower], JUDGED);
    assert_eq!(world.term(), term);
    world.set_link(leader, Link::Kilobits(100_000));
    world.start(dead);
    assert_safe(world);
}

#[test]
#[ignore = "takes long; `make sim-slow` runs it"]
fn a_leader_gives_way_when_full_packets_from_it_or_to_it_vanish() {
    for (seed, members, is_outbound) in [(17, 3, true), (18, 5, true), (19, 3, false)] {
        let mut world = started(seed, members);
        let leader = world.leader().unwrap();
        let mut others = world.members();
        others.retain(|member| *member != leader);
        let senders = if is_outbound { &[leader][..] } else { &others };
        for sender in senders {
            world.set_link(*sender, Link::WrongMtu);
        }
        for member in &others {
            *world.shared.members.lock() = vec![name_of(*member)];
            world.shared.padding.store(3000, Ordering::Relaxed);
            while world.shared.padding.load(Ordering::Relaxed) > 0 {
                world.step().unwrap();
            }
        }
        // The counts of bytes come with the probes, whose phase can cost one more second.
        world.run_for(RECOVERY + Duration::from_secs(1)).unwrap();
        let next = world.leader();
        assert!(next.is_some_and(|next| next != leader), "{seed}: {next:?}");
        if is_outbound {
            assert_serve(&mut world, &others, JUDGED);
        }
        for sender in senders {
            world.set_link(*sender, Link::Kilobits(100_000));
        }
        assert_safe(world);
    }
}
