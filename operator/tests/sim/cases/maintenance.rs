//! Scenarios of defragmentation, alarms and volumes.

use serde_json::json;

use super::{running, store};
use crate::adversary::Fault;
use crate::model::START;
use crate::model::kubelet::Defect;

const FOLLOWERS_FIRST: &str = "defrag 1, defrag 2, lead 1, defrag 0";

/// Reported in etcd-defrag#26 and etcd-backup-restore#1052.
#[test]
fn defragmentation_takes_followers_first_and_skips_a_learner() {
    let mut world = store(3);
    world.edit(json!({ "replicas": 4 }));
    world.run_to("AddLearner");
    world.inject(3, Fault::Disk(Defect::Stalled));
    world.steps.clear();
    world.fragment();
    world.run_for(300);
    world.assert_steps(FOLLOWERS_FIRST);
}

#[test]
fn a_window_delays_defragmentation_until_it_opens() {
    let window = json!({ "schedule": "0 2 * * *", "durationSeconds": 3600 });
    let mut world = running(json!({ "replicas": 3, "defragmentation": { "window": window } }));
    for _ in 0..2 {
        world.fragment();
        world.run_for(4 * 3600);
        world.assert_steps(FOLLOWERS_FIRST);
    }
    world.assert(
        world
            .times("Defragment")
            .iter()
            .all(|time| (time - START) / 3600 == 2),
    );
}

/// Reported in etcd-defrag#26 and etcd-backup-restore#1052.
#[test]
fn nospace_ends_by_itself_even_outside_the_window() {
    let window = json!({ "schedule": "0 12 * * *", "durationSeconds": 3600 });
    let mut world = running(json!({ "replicas": 3, "defragmentation": { "window": window } }));
    world.exhaust_quota();
    world.run_to("Compact");
    world.assert_steps("");
    world.run_to("DisarmNoSpace");
    world.assert_steps(FOLLOWERS_FIRST);
    world.converge_without_outage();
}

#[test]
fn a_corrupt_member_is_replaced_unless_repair_is_manual() {
    let mut world = running(json!({ "replicas": 3, "repair": { "mode": "Manual" } }));
    world.inject(0, Fault::Corrupt);
    world.degrade("Corrupt");
    world.assert_steps("");
    world.edit(json!({ "repair": { "mode": "Automatic" } }));
    world.converge_without_outage();
    world.assert_steps("lead 1, remove 0, add 0, promote 0");
}

/// Reported in etcd#18810.
#[test]
fn full_disks_are_expanded_without_a_quorum_and_no_member_is_replaced() {
    let mut world = store(3);
    world.inject(1, Fault::Disk(Defect::Full));
    world.degrade("PodFailing");
    world.inject(2, Fault::Disk(Defect::Full));
    world.inject(1, Fault::Crash);
    world.inject(2, Fault::Crash);
    world.degrade("QuorumLost");
    world.edit(json!({ "storage": { "size": "16Gi" } }));
    world.converge();
    world.assert(world.times("RemoveMember").is_empty());
}

/// Reported in coreos/etcd-operator#1033 and etcd-druid#481.
#[test]
fn volumes_expand_online_or_else_by_a_roll() {
    for (class, restarts) in [("fast", 0), ("offline", 3)] {
        let mut world = running(json!({ "replicas": 3, "storage": { "storageClassName": class } }));
        world.edit(json!({ "storage": { "size": "16Gi" } }));
        world.converge_without_outage();
        assert_eq!(world.times("ReplacePod").len(), restarts);
    }
}

#[test]
fn a_migration_to_smaller_volumes_or_another_class_keeps_enough_voters() {
    for storage in [
        json!({ "size": "6Gi" }),
        json!({ "storageClassName": "fast" }),
    ] {
        for replicas in [1, 3] {
            let mut world = store(replicas);
            world.edit(json!({ "storage": storage }));
            let too_few = world.run_until(|world| world.census().0 < replicas as usize);
            world.assert(!too_few);
            world.converge();
        }
    }
}

#[test]
fn a_migration_expands_a_full_volume_before_it_replaces_it() {
    let mut world = store(1);
    world.inject(0, Fault::Disk(Defect::Full));
    world.edit(json!({ "storage": { "size": "16Gi", "storageClassName": "fast" } }));
    world.converge();
}
