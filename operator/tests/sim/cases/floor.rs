//! Scenarios of a store whose members run a release below the floor.

use ballast_operator::cluster::build::inputs::PodInputs;
use ballast_operator::cluster::plan::Step;
use ballast_operator::crd::conditions::{self, UNMANAGED};
use serde_json::json;

use super::store;
use crate::adversary::Fault;
use crate::model::{Inputs, World, image};

const OLDER: &str = "ballast:0.4.0";

/// Three members, as the operator of their older release has left them.
fn older_store() -> World {
    let mut world = store(3);
    world.edit(json!({ "image": OLDER }));

    let inputs = PodInputs::of(&world.desired);
    world.status.stable_inputs = Some(json!(inputs));
    let inputs = Inputs::of(inputs);
    world.stable = Some(inputs.clone());
    for pod in world.pods.values_mut() {
        pod.inputs = inputs.clone();
        (pod.facts.image, pod.facts.inputs) = (inputs.image.clone(), inputs.hash.clone());
    }
    for claim in &mut world.claims {
        claim.facts.marks.inputs = Some(inputs.hash.clone());
    }
    world
}

fn runs_two_releases(world: &World) -> bool {
    let is_older = || world.pods.values().map(|pod| pod.facts.image == OLDER);
    is_older().any(|older| older) && is_older().any(|older| !older)
}

#[test]
fn an_older_store_gets_no_step_whatever_happens_to_it() {
    let mut world = older_store();
    world.edit(json!({ "image": image::FIRST, "replicas": 5 }));
    world.inject(1, Fault::DeletePod);
    world.inject(2, Fault::RequestReplace);
    world.degrade("OlderRelease");

    world.operator.cut_off = true;
    world.degrade("OlderRelease");
    world.assert(world.steps.is_empty());
}

#[test]
fn an_older_store_that_is_woken_at_once_starts_no_member_beside_an_older_one() {
    for has_seen_it_running in [true, false] {
        let mut world = older_store();
        if has_seen_it_running {
            world.run_for(60);
        }
        let ids: Vec<_> = world
            .raft
            .members
            .iter()
            .map(|peer| peer.entry.id)
            .collect();

        world.edit(json!({ "replicas": 0 }));
        world.run_until(|world| matches!(world.steps.last(), Some((_, Step::Hibernate(_)))));
        world.edit(json!({ "replicas": 3, "image": image::FIRST }));
        let has_mixed = world.run_until(runs_two_releases);
        world.assert(!has_mixed);

        world.converge();
        world.assert_steps("");
        world.assert(world.raft.members.iter().map(|peer| peer.entry.id).eq(ids));
        world.assert(conditions::get(&world.status.conditions, UNMANAGED).is_none());
    }
}

#[test]
fn a_store_that_is_asked_for_an_older_release_keeps_its_own_and_stays_managed() {
    for replicas in [1, 3] {
        let mut world = store(replicas);
        world.edit(json!({ "image": OLDER, "update": { "allowAnyVersion": true } }));
        world.inject(0, Fault::DeletePod);
        world.degrade("InvalidSpec");

        world.assert(world.census() == (replicas as usize, replicas as usize));
        world.assert(
            world
                .pods
                .values()
                .all(|pod| pod.facts.image == image::FIRST),
        );
    }
}
