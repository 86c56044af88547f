//! Tests mirrors that are killed: while they copy, while they follow, and while they abort.

use std::fs;

use serde_json::{Value, json};

use super::proxy::{Call, Point, Proxy};
use super::steps::{Step, end_cutover_at};
use super::world::{DIRECTIONS, Direction, Journal, Move, Writes};

async fn kill_mirror_at(world: &Move, point: Point) {
    let proxy = Proxy::open(&world.source.members[0]).await;
    let hold = proxy.hold(point);
    let mut mirror = world.spawn_mirror(&proxy.url());
    mirror.reaches(&hold).await;
    mirror.kill();
}

#[tokio::test]
async fn a_mirror_killed_during_its_first_copy_begins_again() {
    for direction in DIRECTIONS {
        let mut world = Move::start(direction, 1).await;
        kill_mirror_at(&world, Point::Response(Call::Snapshot)).await;
        world.assert_stayed().await;

        world.run_mirror().await;
        world.cut_over().await;
        world.assert_moved().await;
    }
}

#[tokio::test]
async fn a_mirror_killed_while_it_follows_resumes_without_a_new_snapshot() {
    for direction in DIRECTIONS {
        let mut world = Move::start(direction, 1).await;
        for _ in 0..2 {
            let mut mirror = world.spawn_mirror(&world.endpoints());
            world.wait_until_followed(&mut mirror).await;
            world.writer.complete_a_round().await;
            mirror.kill();
        }

        world.cut_over().await;
        assert_eq!(world.reported("snapshots"), 1);
        world.assert_moved().await;
    }
}

#[tokio::test]
async fn a_mirror_killed_while_it_aborts_a_cutover_finishes_that_the_next_time() {
    for direction in DIRECTIONS {
        let mut world = Move::mirrored(direction).await;
        for (point, writes) in [
            (Point::Request(Call::LiftAlarm), Writes::Blocked),
            (Point::Response(Call::LiftAlarm), Writes::Accepted),
        ] {
            end_cutover_at(&world, Step::Sealed).await;
            kill_mirror_at(&world, point).await;
            assert_eq!(world.journal(), Journal::Raised, "at {point:?}");
            assert_eq!(world.source_writes().await, writes, "at {point:?}");

            world.run_mirror().await;
            world.assert_stayed().await;
        }
    }
}

#[tokio::test]
async fn a_failed_proof_does_not_vouch_for_the_base_that_was_kept() {
    let world = Move::mirrored(Direction::Back).await;

    // This is the report after a run whose new base has failed its proof, and was discarded.
    let path = world.mirror_file("mirror.json");
    let mut report: Value = serde_json::from_slice(&fs::read(&path).unwrap()).unwrap();
    report["checks"] = json!(1);
    report["last_check"] = json!({
        "time": report["started"],
        "revision": report["revision"],
        "compact_revision": 0,
        "source_hash": 1,
        "mirror_hash": 2,
    });
    fs::write(&path, report.to_string()).unwrap();

    // The next run must try another proof, which fails because this program is no etcd.
    let mirror = world.spawn_proving_mirror("/bin/false");
    mirror.fails_with("does not serve the copy").await;
}
