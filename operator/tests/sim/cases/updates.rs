//! Scenarios of rolling updates, upgrades and TLS.

use ballast_operator::crd::conditions::ENCRYPTED;
use serde_json::json;

use super::{created, running, store};
use crate::adversary::Fault;
use crate::model::image;
use crate::model::kubelet::{Defect, NO_NODE_LEFT, NO_SANDBOX, Node};

/// Reported in etcd#21694.
#[test]
fn a_learner_is_promoted_before_its_url_changes() {
    let mut world = running(json!({ "replicas": 3, "tls": { "mode": "Disabled" } }));
    world.edit(json!({ "replicas": 4 }));
    world.run_to("AddLearner");
    world.inject(3, Fault::Disk(Defect::Slow));
    world.edit(json!({ "tls": { "mode": "Enabled" } }));
    world.converge_without_outage();
    assert!(world.times("PromoteLearner")[0] < world.times("SetPeerURL")[0]);
}

/// Reported in etcd-druid#588.
#[test]
fn a_roll_stops_no_healthy_member_while_another_is_down() {
    let mut world = store(5);
    world.inject(2, Fault::Node(Node::Down));
    world.edit(json!({ "image": image::PATCHED }));
    world.degrade("MemberDown");
    world.assert_steps("restart 2");
    world.end_outages();
    world.converge_without_outage();
    world.assert_steps("restart 2, restart 4, restart 3, restart 1, lead 1, restart 0");
}

/// Reported in etcd#19557.
#[test]
fn a_failed_upgrade_stops_at_one_member_and_its_rollback_keeps_all() {
    for bad in [image::CRASHING, image::MISREADING] {
        let mut world = store(3);
        world.edit(json!({ "image": bad }));
        world.degrade("RollStopped");
        world.inject(1, Fault::DeletePod);
        world.degrade("RollStopped");
        assert_eq!(world.census(), (2, 3));
        world.edit(json!({ "image": image::FIRST }));
        world.converge_without_outage();
        world.assert_steps("restart 2, restart 2");
    }
}

#[test]
fn an_upgrade_to_a_missing_older_or_distant_release_stops_no_member() {
    let mut world = store(3);
    for refused in [image::MISSING, "ballast:0.6.0", "ballast:0.9.0"] {
        world.edit(json!({ "image": refused }));
        world.degrade("UpdateCheckFailed");
        world.assert_steps("");
    }
    for next in ["ballast:0.8.0", "ballast:0.9.0"] {
        world.edit(json!({ "image": next }));
        world.converge_without_outage();
    }
}

#[test]
fn an_upgrade_waits_for_a_recent_backup() {
    let backup = json!({ "storage": { "pvc": { "claimName": "backups" } } });
    let mut world = running(json!({ "replicas": 3, "backup": backup }));
    world.backups_fail = true;
    world.edit(json!({ "image": image::PATCHED }));
    world.degrade("UpdateCheckFailed");
    world.assert_steps("");
    (world.backups, world.backups_fail) = (Vec::new(), false);
    world.run_to("ReplacePod");
    assert_eq!(world.backups[0].outcome(), Some(true));
    world.converge();
    for (pause, image, backups) in [(0, "ballast:0.8.0", 1), (3600, "ballast:0.9.0", 2)] {
        world.run_for(pause);
        world.edit(json!({ "image": image }));
        world.converge();
        assert_eq!(world.backups.len(), backups);
    }
}

#[test]
fn soak_time_separates_the_restarts_of_a_roll() {
    let mut world = store(3);
    world.edit(json!({ "quota": "3Gi", "update": { "soakSeconds": 600 } }));
    world.converge_without_outage();
    world.assert_steps("restart 2, restart 1, lead 1, restart 0");
    world.assert(world.times("ReplacePod").is_sorted_by(|a, b| b - a >= 600));
}

#[test]
fn surge_updates_a_single_member_without_an_outage() {
    let mut world = store(1);
    world.edit(json!({ "image": image::PATCHED, "update": { "strategy": "Surge" } }));
    world.converge_without_outage();
    world.assert_steps(
        "add 1, add 2, promote 1, promote 2, lead 1, restart 0, remove 2, lead 0, remove 1",
    );
}

/// Reported in coreos/etcd-operator#1033 and etcd-druid#481.
#[test]
fn certificates_and_their_authority_change_without_a_restart() {
    let tls = json!({ "validitySeconds": 7200, "overlapSeconds": 60 });
    let mut world = running(json!({ "replicas": 3, "tls": tls }));
    world.edit(json!({ "tls": { "authorityGeneration": 1 } }));
    world.converge_without_outage();
    assert_eq!(world.times("RetireAuthority").len(), 1);
    for _ in 0..60 {
        world.run_for(300);
        world.assert(world.census() == (3, 3));
    }
    world.assert_steps("");
    for certificate in &world.status.certificates[1..] {
        assert!(certificate.not_after.as_ref().unwrap().0.as_second() > world.clock.now);
    }
}

/// Reported in coreos/etcd-operator#1033 and etcd-druid#481.
#[test]
fn a_conversion_to_tls_can_be_reverted_at_any_step() {
    let mut world = running(json!({ "replicas": 3, "tls": { "mode": "Disabled" } }));
    world.edit(json!({ "tls": { "mode": "Enabled", "plaintext": "Refused" } }));
    world.run_until(|converting| {
        let mut reverted = converting.clone();
        reverted.edit(json!({ "tls": { "mode": "Disabled" } }));
        reverted.converge_without_outage();
        false
    });
    world.converge();
    assert_eq!(world.condition(ENCRYPTED), ("True", "MutualTLS"));
}

/// Reported in coreos/etcd-operator#1033 and etcd-druid#481.
#[test]
fn a_store_grows_after_tls_was_switched_during_its_first_start() {
    let mut world = created(json!({ "replicas": 3 }));
    world.operator.cut_off = true;
    world.run_for(60);
    world.edit(json!({ "tls": { "mode": "Disabled" } }));
    world.inject(0, Fault::DeletePod);
    world.run_for(60);
    world.end_outages();
    world.converge();
}

#[test]
fn clients_are_told_of_secrets_that_are_lost_at_any_step_of_the_first_start() {
    // The clients' Secret can appear while the first claim still lacks its member's ID.
    for refused in [None, Some("MarkVolume")] {
        let mut world = created(json!({ "replicas": 1 }));
        world.operator.refused = refused;
        let end = world.clock.now + 120;
        world.run_until(|starting| {
            let mut bereft = starting.clone();
            bereft.secrets.authority = None;
            bereft.secrets.leaves.clear();
            bereft.run_for(60);

            bereft.end_outages();
            bereft.run();
            bereft.follow_advice();
            bereft.converge();
            starting.clock.now > end
        });
    }
}

#[test]
fn an_upgrade_that_is_corrected_reaches_the_failed_member_while_another_is_damaged() {
    let mut world = store(3);
    world.edit(json!({ "image": image::CRASHING }));
    world.degrade("RollStopped");
    world.inject(0, Fault::Disk(Defect::Damaged));
    world.degrade("QuorumLost");
    world.edit(json!({ "image": image::PATCHED }));
    world.converge();
}

#[test]
fn an_upgrade_does_not_keep_a_damaged_member_from_being_replaced() {
    let mut world = store(3);
    world.inject(1, Fault::Disk(Defect::Damaged));
    world.tick(10);
    world.edit(json!({ "image": image::PATCHED }));
    world.converge_without_outage();
}

#[test]
fn an_update_that_finds_no_node_advises_the_revert_and_costs_no_volume() {
    // The leader is updated last, when no member is left with the old settings.
    for leader in [0, 2] {
        let mut world = store(3);
        world.inject(leader, Fault::RequestLead);
        world.converge();
        world.edit(json!({ "spread": "Nodes" }));
        world.degrade("RollStopped");
        let message = world.status.message.clone().unwrap();
        world.assert(message.contains(NO_NODE_LEFT) && message.contains("revert"));
        world.assert(message.find("revert") < message.find("replace"));

        world.inject(2, Fault::RequestReplace);
        world.degrade("RollStopped");
        world.assert(world.times("RemoveMember").is_empty() && world.census() == (2, 3));
        world.edit(json!({ "spread": null }));
        world.converge_without_outage();
    }
}

#[test]
fn a_member_that_does_not_start_is_not_blamed_on_a_new_quota() {
    for (replicas, reason) in [(1, "Overdue"), (3, "MemberDown")] {
        let mut world = store(replicas);
        world.sandboxes_fail = true;
        world.edit(json!({ "quota": "3Gi" }));
        world.degrade(reason);
        world.assert(world.status.message.as_ref().unwrap().contains(NO_SANDBOX));
        world.end_outages();
        world.converge();
    }
}

#[test]
fn a_fenced_member_keeps_its_volume_until_the_fence_is_lifted() {
    // A smaller store could not add the temporary member that precedes any replacement.
    let mut world = store(5);
    world.edit(json!({ "fenced": ["s-1"] }));
    world.run_to("DeletePod");
    world.edit(json!({ "storage": { "storageClassName": "fast" } }));
    world.degrade("Overdue");
    world.assert(world.times("RemoveMember").is_empty());
    world.edit(json!({ "fenced": [] }));
    world.converge_without_outage();
}
