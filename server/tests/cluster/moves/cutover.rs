//! Tests cut-overs that run to their end, and those that are killed and then repeated or aborted.

use ballast_api::etcdserverpb::AlarmRequest;
use ballast_api::etcdserverpb::alarm_request::AlarmAction;
use ballast_testkit::dynamic::{Session, password};
use ballast_testkit::wait::eventually;

use super::proxy::{Call, Point, Proxy};
use super::steps::{Step, end_cutover_at, run_cutover_to};
use super::world::{DIRECTIONS, Direction, Move, Writes};

/// A cut-over looks at its source at most ten times a second, and takes a second of silence for a
/// stop. If it overlooked a running member, it would finish in fewer looks than this.
const LOOKS_BEYOND_SILENCE: usize = 15;

#[tokio::test]
async fn a_cutover_copies_the_last_writes_and_no_later_command_unblocks_the_source() {
    for direction in DIRECTIONS {
        let mut world = Move::mirrored(direction).await;
        let proxy = Proxy::open(&world.source.members[0]).await;
        let cutover = run_cutover_to(&world, &proxy, Step::Sealed).await;
        world.stop_source();
        drop(proxy);
        cutover.succeeds().await;

        // After its decision a cut-over only prints, so a kill there leaves this same state. The
        // user would not know the outcome, and would run one of the two commands again.
        let endpoints = world.endpoints();
        let output = world.spawn_cutover(&endpoints, &[]).succeeds().await;
        assert!(output.contains("cut over at revision"), "{output}");

        world.restart_source().await;
        let cutover = world.spawn_cutover(&endpoints, &[]);
        cutover.fails_with("still answers").await;
        let refusal = match direction {
            Direction::Inward => "not empty",
            Direction::Back => "is cut over",
        };
        world.spawn_mirror(&endpoints).fails_with(refusal).await;
        world.stop_source();

        world.assert_moved().await;
    }
}

#[tokio::test]
async fn a_copy_that_its_source_has_moved_past_is_never_recommended() {
    for direction in DIRECTIONS {
        let mut world = Move::mirrored(direction).await;
        world.assert_doctor_says_of_copy("ballast mirror report");
        world.cut_over().await;

        // The user ends the outage with the old store, as `etcdctl alarm disarm` would.
        world.restart_source().await;
        let mut maintenance = world.source.members[0].maintenance();
        let listed = maintenance.alarm(AlarmRequest::default()).await.unwrap();
        for alarm in listed.into_inner().alarms {
            let disarm = AlarmRequest {
                action: AlarmAction::Deactivate.into(),
                member_id: alarm.member_id,
                alarm: alarm.alarm,
            };
            maintenance.alarm(disarm).await.unwrap();
        }
        assert_eq!(world.source_writes().await, Writes::Accepted);

        let endpoints = world.endpoints();
        let plan = world.spawn_cutover(&endpoints, &["--dry-run"]);
        plan.fails_with("is cut over already").await;
        world
            .spawn_cutover(&endpoints, &[])
            .fails_with("out of date")
            .await;
        world.stop_source();
        world
            .spawn_cutover(&endpoints, &[])
            .fails_with("out of date")
            .await;
        world.assert_doctor_says_of_copy("out of date");
    }
}

#[tokio::test]
async fn a_learner_that_lets_nobody_log_in_stops_neither_a_mirror_nor_its_cutover() {
    let mut world = Move::start(Direction::Inward, 1).await;
    let learner = world.source.members.add_unstarted(true).await.unwrap();
    world.source.run(learner, "existing");
    let [voter, learner] = &world.source.members[..] else {
        panic!("the source has two members");
    };
    eventually("the learner", || async { learner.status().await.ok() }).await;
    let endpoints = format!("{},{}", learner.client_url(), voter.client_url());
    let voter_url = voter.client_url();
    let session = Session::at(&voter_url).unwrap();
    session.enable_auth().await.unwrap();
    let user = format!("--user=root:{}", password("root"));

    let mut mirror = world.spawn(&["run", &user], &[], &endpoints);
    mirror
        .until("a comparison", || world.reported("checks") > 0)
        .await;
    mirror.interrupt();
    mirror.succeeds().await;

    // The message begins with the member that has refused the password, and not with a quorum.
    let refused = world.spawn_cutover(&voter_url, &["--user=root:wrong", "--dry-run"]);
    refused.fails_with(&format!("Error: {voter_url}")).await;

    let mut cutover = world.spawn_cutover(&endpoints, &[&user]);
    cutover.asks_for_stop().await;
    world.stop_source();
    cutover.succeeds().await;
}

#[tokio::test]
async fn nothing_is_published_while_one_member_of_three_still_answers() {
    for direction in DIRECTIONS {
        let mut world = Move::start(direction, 3).await;
        world.run_mirror().await;
        let members = &world.source.members;
        let proxy = Proxy::open(&members[2]).await;
        let urls = [
            members[0].client_url(),
            members[1].client_url(),
            proxy.url(),
        ];
        let mut cutover = world.spawn_cutover(&urls.join(","), &[]);
        world.wait_until_sealed(&mut cutover).await;

        world.source.members[0].kill();
        world.source.members[1].kill();
        for _ in 0..LOOKS_BEYOND_SILENCE {
            let look = proxy.hold(Point::Request(Call::Status));
            cutover.reaches(&look).await;
            assert!(!world.is_published());
            look.release();
        }
        if direction == Direction::Inward {
            // The source has no quorum now, and nobody must be told to bring that back.
            world.source.assert_doctor_finds_only_a_cutover();
        }

        world.stop_source();
        drop(proxy);
        cutover.succeeds().await;
        world.assert_moved().await;
    }
}

async fn repeat_after(step: Step) {
    for direction in DIRECTIONS {
        let mut world = Move::mirrored(direction).await;
        end_cutover_at(&world, step).await;

        world.cut_over().await;
        world.assert_moved().await;
    }
}

#[tokio::test]
async fn a_cutover_killed_while_it_catches_up_can_be_repeated() {
    repeat_after(Step::CatchingUp).await;
}

#[tokio::test]
async fn a_cutover_killed_before_its_write_block_arrives_can_be_repeated() {
    repeat_after(Step::BlockRequested).await;
}

#[tokio::test]
async fn a_cutover_killed_under_its_write_block_can_be_repeated() {
    repeat_after(Step::Blocked).await;
}

#[tokio::test]
async fn a_cutover_killed_after_its_comparison_can_be_repeated() {
    repeat_after(Step::Compared).await;
}

#[tokio::test]
async fn a_cutover_killed_after_its_seal_can_be_repeated() {
    repeat_after(Step::Sealed).await;
}

#[tokio::test]
async fn a_cutover_killed_before_it_lifts_its_write_block_can_be_repeated() {
    repeat_after(Step::LiftRequested).await;
}

#[tokio::test]
async fn a_cutover_that_has_withdrawn_can_be_repeated() {
    repeat_after(Step::Withdrawn).await;
}

#[tokio::test]
async fn a_cutover_killed_after_it_lifts_its_write_block_must_compare_again() {
    for direction in DIRECTIONS {
        let mut world = Move::mirrored(direction).await;
        end_cutover_at(&world, Step::Lifted).await;

        // The source has taken writes since the seal, so the user's word must not be enough.
        world.stop_source();
        let stopped = format!("--stopped={}", world.source.members[0].name);
        let cutover = world.spawn_cutover(&world.endpoints(), &[&stopped]);
        cutover.fails_with("a member with a quorum").await;
        assert!(!world.is_published());

        world.restart_source().await;
        world.cut_over().await;
        world.assert_moved().await;
    }
}

/// Kills a cut-over after its seal, stops the source, and sees the next cut-over refuse to go on.
async fn stop_source_unwatched(direction: Direction) -> Move {
    let mut world = Move::mirrored(direction).await;
    end_cutover_at(&world, Step::Sealed).await;
    world.stop_source();

    let cutover = world.spawn_cutover(&world.endpoints(), &[]);
    cutover.fails_with("while no cut-over watched").await;
    assert!(!world.is_published());
    world
}

#[tokio::test]
async fn a_source_that_stopped_unwatched_can_be_started_and_cut_over_again() {
    for direction in DIRECTIONS {
        let mut world = stop_source_unwatched(direction).await;

        world.restart_source().await;
        assert_eq!(world.source_writes().await, Writes::Blocked);
        world.cut_over().await;
        world.assert_moved().await;
    }
}

#[tokio::test]
async fn a_source_that_stopped_unwatched_can_be_named_as_stopped() {
    for direction in DIRECTIONS {
        let mut world = stop_source_unwatched(direction).await;

        let stopped = format!("--stopped={}", world.source.members[0].name);
        let cutover = world.spawn_cutover(&world.endpoints(), &[&stopped]);
        cutover.succeeds().await;
        world.assert_moved().await;
    }
}

#[tokio::test]
async fn a_source_that_stopped_unwatched_can_be_started_and_kept() {
    for direction in DIRECTIONS {
        let mut world = stop_source_unwatched(direction).await;

        world.restart_source().await;
        world.run_mirror().await;
        world.assert_stayed().await;
    }
}

/// One copy goes through all the aborts, and must still be good for a move afterwards.
async fn abort_after_each_step(direction: Direction) {
    let mut world = Move::mirrored(direction).await;
    for step in Step::ALL {
        end_cutover_at(&world, step).await;
        world.run_mirror().await;
        world.assert_stayed().await;
    }

    world.cut_over().await;
    world.assert_moved().await;
}

#[tokio::test]
async fn the_mirror_aborts_a_cutover_that_was_killed_at_any_step() {
    abort_after_each_step(Direction::Inward).await;
}

#[tokio::test]
async fn the_way_back_aborts_a_cutover_that_was_killed_at_any_step() {
    abort_after_each_step(Direction::Back).await;
}
