//! Scenarios of scaling, repair and quorum.

use ballast_operator::cluster::desired::names::Ordinal;
use ballast_operator::crd::conditions::READY;
use rand::prelude::*;
use serde_json::json;

use super::{created, running, store};
use crate::adversary::Fault;
use crate::model::image;
use crate::model::kubelet::{Defect, Node};

/// Reported in etcd-druid#641.
#[test]
fn growth_to_three_resumes_after_any_operator_crash() {
    let single = store(1);
    for seed in 0..20 {
        let mut world = single.clone();
        (world.rng, world.operator.failure_percent) = (SmallRng::seed_from_u64(seed), 40);
        world.edit(json!({ "replicas": 3 }));
        world.converge_without_outage();
        world.assert_steps("add 1, add 2, promote 1, promote 2");
    }
}

/// Reported in etcd-druid#361.
#[test]
fn a_member_with_an_empty_disk_is_replaced_and_founds_no_cluster() {
    for n in 0..3 {
        let mut world = store(3);
        world.inject(n, Fault::BlankDisk);
        world.converge();
        world.assert_steps(&format!("remove {n}, add {n}, promote {n}"));
    }
}

/// Reported in cozystack/etcd-operator#354.
#[test]
fn the_first_member_never_starts_over_even_without_a_status() {
    let mut world = store(1);
    world.inject(0, Fault::BlankDisk);
    world.degrade("PodFailing");
    world.lose_status();
    world.inject(0, Fault::DeletePod);
    world.degrade("PodFailing");
}

/// Reported in cozystack/etcd-operator#336.
#[test]
fn a_stuck_learner_does_not_block_the_removal_of_a_lost_voter() {
    let mut world = store(3);
    world.edit(json!({ "replicas": 4 }));
    world.run_to("AddLearner");
    world.inject(3, Fault::Disk(Defect::Stalled));
    world.inject(1, Fault::DeleteClaimAndPod);
    world.run_for(60);
    world.assert_steps("add 3, remove 1");
    world.converge_without_outage();
}

/// Reported in cozystack/etcd-operator#336.
#[test]
fn a_blank_member_with_stale_join_flags_is_replaced() {
    let mut world = running(json!({ "replicas": 3, "tls": { "mode": "Disabled" } }));
    world.edit(json!({ "tls": { "mode": "Enabled" } }));
    world.converge();
    let old = world.id(Ordinal(1));
    world.inject(1, Fault::BlankDisk);
    world.converge();
    assert_ne!(world.id(Ordinal(1)), old);
}

/// Reported in k3s#2306.
#[test]
fn a_stalled_learner_is_evicted_and_a_slow_one_is_not() {
    for (defect, steps) in [
        (Defect::Stalled, "add 3, remove 3, add 3, promote 3"),
        (Defect::Slow, "add 3, promote 3"),
    ] {
        let mut world = store(3);
        world.edit(json!({ "replicas": 4 }));
        world.run_to("AddLearner");
        world.inject(3, Fault::Disk(defect));
        world.converge_without_outage();
        world.assert_steps(steps);
    }
}

/// Reported in etcd-io/etcd-operator#400.
#[test]
fn members_are_removed_by_ordinal_whatever_their_order_in_the_list() {
    let mut world = store(9);
    world.inject(1, Fault::RequestReplace);
    world.converge();
    world.steps.clear();
    world.edit(json!({ "replicas": 5 }));
    world.converge_without_outage();
    world.assert_steps("remove 8, remove 7, remove 6, remove 5");
}

/// Reported in etcd-io/etcd-operator#193.
#[test]
fn a_lost_pod_or_an_unready_node_removes_no_member() {
    for fault in [Fault::DeletePod, Fault::Drain, Fault::Node(Node::Down)] {
        let mut world = store(3);
        world.inject(1, fault);
        world.run_for(7200);
        world.end_outages();
        world.converge_without_outage();
        world.assert_steps("");
        assert_eq!(world.pods[&Ordinal(1)].facts.claim, "data-s-1");
    }
}

/// Reported in rancher#11093.
#[test]
fn shrinking_removes_a_dead_member_first_and_waits_for_one_that_stays() {
    for (down, steps) in [(3, "remove 3, remove 4"), (1, "")] {
        let mut world = store(5);
        world.inject(down, Fault::Node(Node::Down));
        world.edit(json!({ "replicas": 3 }));
        world.run_for(600);
        world.assert_steps(steps);
        world.end_outages();
        world.converge_without_outage();
    }
}

/// Reported in kubermatic#9020.
#[test]
fn a_member_that_lost_its_data_returns_with_a_new_id() {
    for fault in [
        Fault::DeleteClaim,
        Fault::DeleteClaimAndPod,
        Fault::Disk(Defect::Damaged),
        Fault::Node(Node::Deleted),
    ] {
        let mut world = store(3);
        world.inject(1, fault);
        world.converge_without_outage();
        world.assert_steps("remove 1, add 1, promote 1");
    }
}

/// Reported in kubermatic#10931.
#[test]
fn nothing_is_cleaned_up_while_a_store_forms() {
    let mut world = created(json!({ "replicas": 3 }));
    world.operator.cut_off = true;
    world.run_for(3600);
    world.end_outages();
    world.converge();
    world.assert_steps("add 1, add 2, promote 1, promote 2");
    world.assert(world.times("DeletePod").is_empty() && world.times("DeleteVolume").is_empty());
}

/// Reported in coreos/etcd-operator#1130.
#[test]
fn pods_that_ended_in_a_shutdown_return_on_their_claims() {
    let mut world = store(3);
    for n in 0..3 {
        world.inject(n, Fault::EndPod);
    }
    world.converge();
    world.assert_steps("restart 0, restart 1, restart 2");
}

/// Reported in kubermatic#9997.
#[test]
fn the_budget_allows_one_eviction_and_does_not_count_learners() {
    for replicas in [3, 5] {
        let mut world = store(replicas);
        assert_eq!(
            [world.evict(Ordinal(1)), world.evict(Ordinal(2))],
            [true, false]
        );
    }
    let mut world = store(1);
    world.edit(json!({ "replicas": 3 }));
    world.operator.refused = Some("PromoteLearner");
    world.run_for(60);
    assert_eq!(
        [world.evict(Ordinal(0)), world.evict(Ordinal(1))],
        [false, true]
    );
}

/// Reported in etcd-druid#452.
#[test]
fn a_lost_majority_is_reported_and_no_member_starts_over() {
    let mut world = store(3);
    world.inject(0, Fault::DeleteClaimAndPod);
    world.inject(1, Fault::DeleteClaimAndPod);
    world.degrade("QuorumLost");
    for replicas in [0, 1, 3] {
        world.edit(json!({ "replicas": replicas }));
        world.run_for(600);
    }
    world.degrade("QuorumLost");
    world.assert(world.claims.len() == 1 && world.times("CreateVolume").is_empty());
}

/// Reported in coreos/etcd-operator#2067.
#[test]
fn ready_needs_a_quorum_and_is_unknown_without_an_answer() {
    let mut world = store(3);
    for n in 0..3 {
        world.inject(n, Fault::Node(Node::Down));
    }
    world.run_for(1);
    assert_eq!(world.condition(READY), ("Unknown", "StoreUnreachable"));
    world.run_for(600);
    assert_eq!(world.condition(READY), ("False", "QuorumLost"));
}

/// Reported in etcd#15243.
#[test]
fn a_member_that_cannot_be_scheduled_never_votes() {
    let mut world = store(1);
    world.nodes_full = true;
    world.edit(json!({ "replicas": 3 }));
    world.run_for(3600);
    assert_eq!((world.census(), world.condition(READY).0), ((1, 1), "True"));
    world.end_outages();
    world.converge_without_outage();
}

/// Reported in openstack-experimental/keystone#1329.
#[test]
fn a_join_survives_a_restart_of_the_leader_or_the_learner() {
    for restarted in [0, 3] {
        let mut world = store(3);
        world.edit(json!({ "replicas": 5 }));
        world.run_to("AddLearner");
        world.inject(3, Fault::Disk(Defect::Slow));
        world.run_for(100);
        world.inject(restarted, Fault::DeletePod);
        world.converge();
        world.assert_steps("add 3, promote 3, add 4, promote 4");
    }
}

/// Reported in cozystack/etcd-operator#354.
#[test]
fn a_store_does_not_grow_while_its_first_pod_could_start_over() {
    let mut world = created(json!({ "replicas": 3 }));
    world.operator.refused = Some("LabelPod");
    world.degrade("LabelPodRefused");
    world.inject(0, Fault::BlankDisk);
    world.run_for(10);
    world.end_outages();
    world.converge();
}

#[test]
fn a_store_that_never_started_replaces_its_deleted_claim() {
    let mut world = created(json!({ "image": image::MISSING }));
    world.degrade("PodFailing");
    world.inject(0, Fault::DeleteClaim);
    world.edit(json!({ "image": image::FIRST }));
    world.converge();
}
