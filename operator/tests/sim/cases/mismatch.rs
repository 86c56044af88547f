//! Scenarios in which a majority of the members lacks writes that one member has.

use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::crd::RestorePhase;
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
