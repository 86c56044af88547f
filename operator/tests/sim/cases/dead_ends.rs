//! Scenarios in which a store must not stay down, or refuse writes, without a way out.

use ballast_api::ClusterId;
use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::cluster::view::Presence;
use ballast_operator::crd::conditions::DEGRADED;
use rand::SeedableRng as _;
use rand::rngs::SmallRng;
use serde_json::{Value, json};

use super::{created, running, store};
use crate::adversary::Fault;
use crate::model::kubelet::{Defect, MISSING_CLASS, Node};
use crate::model::restore::bootstrap;
use crate::model::{MIB, World, image};

fn memory(limit: &str) -> Value {
    json!({ "replicas": 3, "resources": { "limits": { "memory": limit } } })
}

fn message(world: &World) -> &str {
    world.status.message.as_deref().unwrap()
}

#[test]
fn a_corrected_spec_reaches_all_members_while_all_are_down() {
    let mut world = running(memory("1Gi"));
    world.outgrow_memory();
    world.degrade("QuorumLost");
    world.edit(memory("2Gi"));
    world.converge();
}

#[test]
fn a_member_without_a_node_does_not_keep_a_corrected_spec_from_the_others() {
    let mut world = running(memory("1Gi"));
    world.inject(0, Fault::Drain);
    world.outgrow_memory();
    world.degrade("QuorumLost");
    world.edit(memory("2Gi"));
    world.run_for(600);
    world.assert(world.census() == (2, 3));
}

#[test]
fn a_learner_that_cannot_join_does_not_keep_a_corrected_spec_from_the_only_voter() {
    // The seed decides which pod fails first, and so gets the new spec first.
    for seed in 0..20 {
        let mut spec = memory("1Gi");
        spec["replicas"] = 1.into();
        let mut world = running(spec);
        world.rng = SmallRng::seed_from_u64(seed);
        world.edit(json!({ "replicas": 3 }));
        world.run_to("CreatePod");

        world.outgrow_memory();
        world.inject(0, Fault::DeletePod);
        world.edit(memory("2Gi"));
        world.converge();
    }
}

#[test]
fn a_restarted_survivor_is_not_called_down_and_gets_no_unchecked_spec() {
    let mut world = store(3);
    world.inject(1, Fault::DeleteClaimAndPod);
    world.inject(2, Fault::DeleteClaimAndPod);
    world.inject(0, Fault::Crash);
    world.edit(json!({ "image": image::CRASHING }));
    world.degrade("QuorumLost");
    world.assert_steps("");
    world.assert(!message(&world).contains("s-0 is down"));
    let columns = world.status.columns.unwrap();
    assert_eq!(columns.status.unwrap(), "QuorumLost");
}

#[test]
fn a_volume_too_small_for_a_defragmentation_is_reported_before_the_quota_is_reached() {
    let mut world = running(json!({ "replicas": 3, "quota": "60%" }));
    world.grow_data(45);
    world.run_for(600);
    assert_eq!(world.condition(DEGRADED).0, "False");
    world.grow_data(65);
    world.degrade("LowDiskSpace");
    world.assert(message(&world).contains("spec.storage.size"));
    world.exhaust_quota();
    world.degrade("LowDiskSpace");
    world.edit(json!({ "storage": { "size": "16Gi" } }));
    world.converge_without_outage();
}

#[test]
fn the_recommended_quota_always_leaves_room_for_a_defragmentation() {
    let mut world = running(json!({ "replicas": 3, "quota": "45%" }));
    world.grow_data(85);
    world.exhaust_quota();
    world.converge_without_outage();
}

#[test]
fn a_quota_that_the_data_would_fill_is_not_rolled_out() {
    let mut world = running(json!({ "replicas": 3, "quota": "3Gi" }));
    world.raft.live = 1900 * MIB;
    world.run_for(60);
    for quota in ["1Gi", "2Gi", "20%"] {
        world.edit(json!({ "quota": quota }));
        world.degrade("InvalidSpec");
        world.assert_steps("");
    }
    world.edit(json!({ "quota": "2.5Gi" }));
    world.converge_without_outage();
    world.assert(world.times("Compact").is_empty() && world.inputs.quota == 2560 * MIB);
}

#[test]
fn a_single_member_keeps_its_quota_until_it_has_reported_its_size() {
    let mut world = created(json!({ "replicas": 1, "quota": "3Gi" }));
    world.operator.cut_off = true;
    world.run_for(600);
    world.edit(json!({ "quota": "1Gi" }));
    world.run_for(600);
    world.assert(world.pods[&Ordinal::FIRST].inputs.quota == 3072 * MIB);

    world.end_outages();
    world.converge();
    world.assert(world.inputs.quota == 1024 * MIB);
}

#[test]
fn a_replacement_is_as_large_as_claims_that_were_expanded_by_hand() {
    let mut world = running(json!({ "replicas": 3, "quota": "45%" }));
    for ordinal in 0..3 {
        world.inject(ordinal, Fault::Expand);
    }
    world.converge_without_outage();
    let quota = world.inputs.quota;
    world.inject(1, Fault::RequestReplace);
    world.converge_without_outage();
    assert_eq!(world.inputs.quota, quota);

    world.edit(json!({ "storage": { "size": "6Gi" } }));
    world.converge_without_outage();
    world.assert(world.claims.iter().all(|c| c.facts.requested == 6 << 30));
}

#[test]
fn full_volumes_that_grow_only_at_a_mount_are_remounted_one_at_a_time() {
    let mut world = running(json!({ "replicas": 3, "storage": { "storageClassName": "offline" } }));
    for ordinal in 0..3 {
        world.inject(ordinal, Fault::Disk(Defect::Full));
    }
    world.degrade("PodFailing");
    world.edit(json!({ "storage": { "size": "16Gi" } }));
    let running = |world: &World| world.pods.values().filter(|p| p.process.is_some()).count();
    let two_stopped = world.run_until(|world| running(world) < 2);
    world.assert(!two_stopped);
    world.converge();
}

#[test]
fn a_restored_store_goes_on_with_its_retained_volumes() {
    for replicas in [1, 3] {
        let mut world = running(json!({ "replicas": replicas, "bootstrap": bootstrap("a.db") }));
        world.recreate();
        world.converge();
        world.assert(world.times("RestorePod").is_empty());
    }
}

#[test]
fn a_restore_onto_retained_volumes_first_advises_to_keep_their_data() {
    let mut world = running(json!({ "replicas": 3, "bootstrap": bootstrap("a.db") }));
    world.recreate();
    world.edit(json!({ "bootstrap": bootstrap("b.db") }));
    world.degrade("VolumeNotEmpty");
    let position = |words| message(&world).find(words).unwrap();
    assert!(position("remove spec.bootstrap") < position("delete"));
    world.edit(json!({ "bootstrap": null }));
    world.converge();
    world.assert(world.times("CreateVolume").is_empty());
}

#[test]
fn a_claim_of_another_cluster_gets_no_pod_while_there_is_no_quorum() {
    let mut world = store(3);
    world.claims[1].facts.marks.cluster_id = Some(ClusterId(0xdead));
    world.operator.cut_off = true;
    for ordinal in 0..3 {
        world.inject(ordinal, Fault::DeletePod);
    }
    world.run_for(600);
    assert_eq!(
        world.pods.keys().collect::<Vec<_>>(),
        [&Ordinal(0), &Ordinal(2)]
    );
}

#[test]
fn a_storage_class_that_does_not_exist_costs_no_member() {
    let term = json!({ "topologyKey": "kubernetes.io/hostname", "labelSelector": {} });
    let apart = json!({ "requiredDuringSchedulingIgnoredDuringExecution": [term] });
    let mut world = running(json!({ "replicas": 3, "affinity": { "podAntiAffinity": apart } }));
    world.edit(json!({ "storage": { "storageClassName": MISSING_CLASS } }));
    world.degrade("InvalidSpec");
    world.assert_steps("");
    world.assert(
        world
            .claims
            .iter()
            .all(|c| c.facts.presence == Presence::Current),
    );
}

#[test]
fn a_retained_claim_that_was_never_bound_follows_a_corrected_storage_class() {
    let mut world = created(json!({ "storage": { "storageClassName": MISSING_CLASS } }));
    world.run_for(60);
    world.recreate();
    world.edit(json!({ "storage": { "storageClassName": "fast" } }));
    world.converge();
}

#[test]
fn a_member_on_a_node_that_never_returns_is_replaced_on_request() {
    let mut world = store(3);
    world.inject(1, Fault::Node(Node::Lost));
    world.edit(json!({ "image": image::PATCHED }));
    world.degrade("MemberDown");
    world.inject(1, Fault::RequestReplace);
    world.converge_without_outage();
}
