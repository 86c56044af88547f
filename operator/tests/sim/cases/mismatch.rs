//! Scenarios in which a majority of the members lacks writes that one member has, or all had.

use std::sync::Arc;

use ballast_api::ballast::v1::Loss;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::crd::{RestorePhase, conditions};
use serde_json::json;

use super::store;
use crate::adversary::Fault;
use crate::in_place::survivor;
use crate::model::World;
use crate::model::kubelet::{Defect, Node};

/// Only `s-0` has all writes, and the store says so.
fn lower_majority() -> World {
    let mut world = store(3);
    world.lose_writes(&[1, 2]);
    world.degrade("DataMismatch");
    world
}

#[test]
fn the_lower_side_is_replaced_only_on_request() {
    let mut world = lower_majority();
    world.assert_steps("");

    world.inject(1, Fault::RequestReplace);
    world.degrade("DataMismatch");
    world.assert_steps("remove 1, add 1, promote 1");

    world.inject(2, Fault::RequestReplace);
    world.converge_without_outage();
    world.assert_steps("remove 1, add 1, promote 1, remove 2, add 2, promote 2");
}

#[test]
fn a_higher_member_that_cannot_return_is_given_up_only_on_request() {
    for fault in [Fault::Disk(Defect::Damaged), Fault::Node(Node::Deleted)] {
        let mut world = lower_majority();
        world.inject(0, fault);
        world.edit(json!({ "replicas": 5 }));
        world.degrade("DataMismatch");
        world.assert_steps("");

        world.inject(0, Fault::RequestReplace);
        world.converge();
    }
}

#[test]
fn a_recovery_goes_on_from_a_silent_higher_member_although_its_log_is_older() {
    let mut world = lower_majority();
    let claim = world.pods[&Ordinal::FIRST].facts.claim.clone();
    world.in_place.write_rate = 200;
    world.inject(0, Fault::Node(Node::Partitioned));
    world.inject(0, Fault::Crash);
    world.degrade("DataMismatch");

    world.restore_in_place(&survivor());
    world.run_to("SurveyVolume");
    world.end_outages();
    world.converge();

    let status = world.in_place.restores[0].status.clone().unwrap();
    world.assert(status.phase == Some(RestorePhase::Done));
    world.assert(status.survey.unwrap().best_volume == Some(claim));
}

#[test]
fn an_outvoted_member_is_given_up_only_on_request_and_the_majority_stays_ready() {
    for kind in [Kind::Origin, Kind::History, Kind::Revision] {
        let mut world = store(3);
        world.in_place.write_rate = 200;
        world.outvote(2, kind, -5);
        world.degrade("DataMismatch");
        world.assert(world.condition(conditions::READY).0 == "True");

        // The majority's figures go on changing, and the status does not.
        let status = world.status.clone();
        world.run_for(600);
        world.assert(world.status == status);

        world.inject(2, Fault::Disk(Defect::Damaged));
        world.degrade("DataMismatch");
        world.assert_steps("");

        world.inject(2, Fault::RequestReplace);
        world.converge_without_outage();
    }
}

#[test]
fn no_member_is_stopped_to_recover_from_a_volume_that_cannot_be_used() {
    for fault in [
        Fault::Disk(Defect::Damaged),
        Fault::DeleteClaimAndPod,
        Fault::Node(Node::Deleted),
    ] {
        let mut world = store(3);
        world.in_place.write_rate = 200;
        world.outvote(2, Kind::History, 5);
        world.inject(2, fault);
        world.degrade("DataMismatch");

        world.restore_in_place(&survivor());
        world.run_for(600);
        world.assert(world.times("StopMembers").is_empty());
    }
}

fn set_back_while_hibernated(world: &mut World) {
    world.edit(json!({ "replicas": 0 }));
    world.run_for(60);
    world.set_back(1);
    world.edit(json!({ "replicas": 3 }));
}

/// A store whose volumes were all set back while it hibernated, and whose clients try to write.
fn set_back() -> World {
    let mut world = store(3);
    world.raft.revision = 500;
    set_back_while_hibernated(&mut world);
    world.degrade("WritesLost");

    world.in_place.write_rate = 200;
    world.degrade("WritesLost");
    world.assert(world.condition(conditions::READY) == ("False", "WritesLost"));
    world.assert(world.raft.revision == 499);
    world
}

#[test]
fn a_store_that_lost_writes_have_stopped_is_left_alone_and_still_repaired() {
    let mut world = set_back();
    let steps = world.steps.len();
    world.run_for(7200);
    world.assert(world.steps.len() == steps);

    let old = world.raft.at(Ordinal(2)).unwrap().entry.id;
    world.inject(2, Fault::Disk(Defect::Damaged));
    world.run_for(1800);
    world.assert(world.raft.member(old).is_none() && world.census() == (3, 3));
    world.assert(world.condition(conditions::READY) == ("False", "WritesLost"));
}

#[test]
fn a_loss_that_was_recorded_earlier_stops_nothing_and_a_new_one_does() {
    let mut world = store(3);
    world.raft.revision = 500;
    world.raft.sides.was_set_back = true;
    world.raft.sides.losses.push(Loss {
        seen_revision: 600,
        ..Loss::default()
    });
    world.degrade("WritesLost");
    world.assert(world.times("ReportLoss").is_empty());
    world.assert(world.condition(conditions::READY).0 == "True");

    // New writes do not hide that loss, and it does not hide the next.
    world.raft.revision = 700;
    world.degrade("WritesLost");
    set_back_while_hibernated(&mut world);
    world.degrade("WritesLost");
    world.assert(world.times("ReportLoss").len() == 1);
    world.assert(world.condition(conditions::READY) == ("False", "WritesLost"));
}

#[test]
fn lost_writes_outlast_the_status_and_end_when_they_are_accepted() {
    let mut world = set_back();
    world.lose_status();
    world.degrade("WritesLost");

    let id = world.status.lost_writes.as_ref().unwrap().id();
    Arc::make_mut(&mut world.desired).accepted_loss = Some(id);
    world.run_for(60);
    world.assert(world.condition(conditions::DEGRADED).0 == "False");
    world.assert(world.condition(conditions::READY).0 == "True");
    world.assert(world.raft.sides.losses.is_empty());
}

#[test]
fn lost_writes_end_with_a_restore() {
    let mut world = set_back();
    world.restore_in_place(&json!({ "survivor": { "keep": "s-1" } }));
    world.converge();
    world.assert(world.raft.epoch == 1 && world.status.lost_writes.is_none());
}
