//! Plays moves into a store, and out of one.

use ballast_operator::store::{Alarm, AlarmType};
use serde_json::json;

use super::{created, store};
use crate::model::World;

/// A store whose mirror follows its source.
fn shadowing() -> World {
    let mirror = json!({ "mirror": { "endpoints": ["http://etcd:2379"] } });
    let mut world = created(json!({ "replicas": 1, "bootstrap": mirror }));
    world.run_for(60);
    world
}

#[test]
fn a_request_that_is_applied_again_after_its_abort_fences_nothing() {
    let mut world = shadowing();
    world.request_cutover();
    assert!(world.run_until(|world| world.moving.is_sealed()));
    let request = json!(world.desired.cutover);
    world.abort_move();
    world.edit(json!({ "cutover": request }));
    world.run_for(60);
    assert_eq!(world.mirroring(), Some("CutoverRefused"));
    assert!(world.moving.source.fenced_by.is_none());
}

#[test]
fn a_failed_rehearsal_fences_nothing_and_is_not_tried_again_unasked() {
    let mut world = shadowing();
    world.moving.is_unfit = true;
    world.request_cutover();
    world.run_for(60);
    world.moving.is_unfit = false;
    world.kill_mirror();
    world.run_for(60);
    assert_eq!(world.mirroring(), Some("MirrorFailed"));
    assert!(world.moving.source.fenced_by.is_none());

    world.abort_move();
    world.request_cutover();
    assert!(world.run_until(|world| world.moving.is_sealed()));
}

#[test]
fn a_new_move_does_not_start_the_claims_of_an_earlier_store() {
    let mut world = shadowing();
    world.request_cutover();
    assert!(world.run_until(|world| world.moving.is_sealed()));
    world.moving.source.is_stopped = true;
    world.run();
    world.edit(json!({ "cutover": null }));
    world.apply_move_again(true);
    world.run_for(600);
    assert_eq!(world.mirroring(), Some("VolumeNotEmpty"));
    assert!(world.pods.is_empty());
}

#[test]
fn the_fence_of_a_mirror_is_reported_and_never_disarmed() {
    let mut world = store(3);
    let fence = Alarm {
        member: Some(ballast_api::MemberId(0xba11_a570_0000_0007)),
        kind: AlarmType::Corrupt,
    };
    world.raft.alarms.push(fence);
    world.degrade("FencedByMirror");
    world.edit(json!({ "replicas": 0 }));
    world.run_for(60);
    world.assert(world.raft.alarms == [fence] && world.pods.is_empty());
}
