//! Restores in place, and recoveries from a lost quorum.

use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::crd::{RestorePhase, StoreRestoreStatus, conditions};
use serde_json::json;

use super::{running, store};
use crate::adversary::Fault;
use crate::in_place::{backup, survivor};
use crate::model::World;
use crate::model::in_place::MISSING_KEY;
use crate::model::kubelet::Node;

fn busy(mut world: World) -> World {
    world.in_place.write_rate = 200;
    world.run_for(10);
    world
}

impl World {
    fn request(&self) -> &StoreRestoreStatus {
        self.in_place
            .restores
            .last()
            .unwrap()
            .status
            .as_ref()
            .unwrap()
    }

    #[track_caller]
    fn assert_phase(&self, phase: RestorePhase, words: &str) {
        let status = self.request();
        self.assert(
            status.phase == Some(phase) && status.message.as_ref().unwrap().contains(words),
        );
    }

    fn old_claims(&self) -> usize {
        self.claims
            .iter()
            .filter(|claim| claim.facts.retired)
            .count()
    }
}

#[test]
fn a_rollback_fills_first_and_closes_the_store_for_under_a_minute() {
    let mut world = busy(store(3));
    world.restore_in_place(&backup("first.db"));
    world.run_to("StopMembers");
    world.assert(world.times("FillVolume").len() == 1);
    let closed = world.clock.now;
    world.run_until(|world| world.raft.epoch == 1 && world.raft.leader.is_some());
    world.assert((20..45).contains(&(world.clock.now - closed)));
    world.converge();
    world.assert_phase(RestorePhase::Done, "restored revision 1000");
    world.assert(world.status.replaced_cluster_ids == ["c1"]);
}

#[test]
fn a_bad_source_stops_no_member() {
    let mut world = busy(store(3));
    world.restore_in_place(&backup(MISSING_KEY));
    world.converge_without_outage();
    world.assert_phase(RestorePhase::Failed, "no such object");
}

#[test]
fn a_store_with_a_quorum_is_not_recovered() {
    let mut world = busy(store(3));
    world.restore_in_place(&survivor());
    world.converge_without_outage();
    world.assert_phase(RestorePhase::Rejected, "has a quorum");
}

#[test]
fn a_second_restore_is_rejected_while_the_first_runs() {
    let mut world = busy(store(3));
    world.restore_in_place(&backup("first.db"));
    world.run_to("StageVolume");
    world.restore_in_place(&backup("second.db"));
    world.converge();
    world.assert_phase(RestorePhase::Rejected, "StoreRestore r0 is restoring");
}

#[test]
fn one_pod_on_a_dead_node_does_not_hold_a_rollback() {
    let mut world = busy(store(3));
    world.inject(0, Fault::Node(Node::Lost));
    world.run_for(60);
    world.restore_in_place(&backup("first.db"));
    world.converge();
    world.assert_phase(RestorePhase::Done, "");
}

#[test]
fn a_recovery_waits_until_the_user_answers_for_dead_nodes() {
    let mut world = busy(store(3));
    world.inject(0, Fault::Node(Node::Lost));
    world.inject(1, Fault::Node(Node::Lost));
    world.degrade("QuorumLost");
    world.assert(
        world
            .status
            .message
            .as_ref()
            .unwrap()
            .contains("`kubectl ballast recover s -n ns`"),
    );
    let revision = world.raft.revision;
    world.restore_in_place(&survivor());
    world.degrade("RestoreNeedsDecision");
    world.assert(world.request().unreachable_members == ["s-0", "s-1"]);
    world.in_place.restores[0].spec.stopped_members = vec!["s-0".into(), "s-1".into()];
    world.converge();
    world.assert_phase(
        RestorePhase::Done,
        &format!("restored revision {revision} "),
    );
    world.assert_phase(
        RestorePhase::Done,
        "later writes may have been acknowledged",
    );
}

#[test]
fn stores_that_are_full_corrupt_or_asleep_are_restored_too() {
    let troubles: [fn(&mut World); 3] = [
        |world| {
            world.grow_data(100);
            world.exhaust_quota();
        },
        |world| {
            world.edit(json!({ "repair": { "mode": "Manual" } }));
            world.inject(1, Fault::Corrupt);
        },
        |world| world.edit(json!({ "replicas": 0 })),
    ];
    for trouble in troubles {
        let mut world = busy(store(3));
        trouble(&mut world);
        world.run_for(120);
        world.restore_in_place(&backup("first.db"));
        world.run();
        world.assert_phase(RestorePhase::Done, "");
        world.edit(json!({ "replicas": 3 }));
        world.converge();
        world.assert(world.condition(conditions::READY).0 == "True");
    }
}

#[test]
fn a_restore_names_the_fenced_member_that_it_waits_for() {
    let mut world = busy(store(3));
    let fenced = world.desired.member_name(Ordinal::below(3).last().unwrap());
    world.edit(json!({ "fenced": [fenced] }));
    world.run_for(60);
    world.restore_in_place(&backup("first.db"));
    world.run_for(600);
    world.assert_phase(RestorePhase::Growing, &format!("{fenced} is fenced"));
    world.edit(json!({ "fenced": [] }));
    world.converge();
    world.assert_phase(RestorePhase::Done, "restored revision");
}

#[test]
fn old_volumes_stay_for_their_time_and_undo_the_restore() {
    let mut world = busy(store(3));
    world.restore_in_place(&backup("first.db"));
    world.in_place.restores[0].spec.keep_old_volumes_seconds = Some(3600);
    world.run();
    world.assert(world.old_claims() == 3 && world.request().old_volumes.len() == 3);
    let (claim, revision) = (
        &world.claims[0].facts.name,
        world.claims[0].disk.log.revision,
    );
    world.restore_in_place(&json!({ "volume": { "claimName": claim } }));
    world.run();
    world.assert_phase(
        RestorePhase::Done,
        &format!("restored revision {revision} "),
    );
    world.assert(world.old_claims() == 3);
    world.run_for(3600);
    world.converge();
}

#[test]
fn old_volumes_stay_until_the_restored_store_has_a_backup() {
    let claim = json!({ "pvc": { "claimName": "backups" } });
    let spec = json!({ "replicas": 3, "backup": { "schedule": "@hourly", "storage": claim } });
    let mut world = busy(running(spec));
    world.backups_fail = true;
    world.restore_in_place(&backup("first.db"));
    world.run_for(7200);
    world.assert(world.old_claims() == 3);
    world.backups_fail = false;
    world.run_for(7200);
    world.assert(world.old_claims() == 0);
}

#[test]
fn a_mistyped_schedule_does_not_release_the_old_volumes() {
    let claim = json!({ "pvc": { "claimName": "backups" } });
    let spec = json!({ "replicas": 3, "backup": { "schedule": "@hourly", "storage": claim } });
    let mut world = busy(running(spec));
    world.edit(json!({ "backup": { "schedule": "0 25 * * *" } }));
    world.restore_in_place(&backup("first.db"));
    world.run_for(7200);
    world.assert(world.old_claims() == 3);
    world.edit(json!({ "backup": { "schedule": "@hourly" } }));
    world.run_for(7200);
    world.assert(world.old_claims() == 0);
}

#[test]
fn permissions_that_only_the_backup_has_keep_no_other_client_out() {
    let [first, second, ..] = crate::model::accounts::TENANTS;
    let client = |name: &str| {
        let permission = json!({ "prefix": format!("/{name}/"), "access": "ReadWrite" });
        json!({ "name": name, "permissions": [permission] })
    };
    let mut world = busy(running(json!({
        "image": "ballast:0.7.0",
        "auth": { "mode": "Enabled" },
        "clients": [client(first), client(second)],
    })));
    world.auth.in_backup = world.auth.accounts.clone();

    // The second client loses its user, and is then listed again without permissions.
    world.edit(json!({ "clients": [client(first)] }));
    world.converge();
    world.edit(json!({ "clients": [client(first), { "name": second }] }));

    world.restore_in_place(&backup("first.db"));
    world.run();
    world.assert_phase(RestorePhase::Done, "restored revision");
    world.assert(world.accounts_match());
}
