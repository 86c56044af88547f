//! Tests where the client Service's main port leads while a one-member store has further members.

use std::cell::RefCell;
use std::collections::BTreeMap;

use ballast_operator::crd::labels::{REPLACE_REQUEST, SERVING_LABEL};
use serde_json::{Value, json};

use crate::support::world::{CLAIMS, PODS, SERVICES, World};

fn main_target(world: &World) -> Value {
    world.kube.get(SERVICES, "sample-client").unwrap()["spec"]["ports"][0]["targetPort"].clone()
}

fn is_member(world: &World, name: &str) -> bool {
    let host = format!("//{name}.");
    let members = &world.store.state().members;
    members.iter().any(|member| member.peer_url.contains(&host))
}

/// The UIDs of the pods to which Kubernetes would route the main port, by their names.
fn reached_pods(world: &World) -> BTreeMap<String, Value> {
    let target = main_target(world);
    let is_reached = |pod: &Value| {
        let ports = pod["spec"]["containers"][0]["ports"].as_array();
        let has_port = |port: &Value| port["name"] == target || port["containerPort"] == target;

        pod["metadata"]["labels"][SERVING_LABEL] == "true"
            && pod["metadata"]["deletionTimestamp"].is_null()
            && pod["status"]["conditions"][0]["status"] == "True"
            && ports.is_some_and(|ports| ports.iter().any(has_port))
    };

    let names = world.kube.names(PODS).into_iter();
    names
        .map(|name| (world.pod(&name), name))
        .filter(|(pod, _)| is_reached(pod))
        .map(|(pod, name)| (name, pod["metadata"]["uid"].clone()))
        .collect()
}

/// Requires that the main port always leads somewhere, and never to a member that the next pass
/// removes or stops.
async fn converge_without_failed_connection(world: &World) {
    let reached_before = RefCell::new(reached_pods(world));
    let check = || {
        let reached = reached_pods(world);
        assert!(!reached.is_empty(), "{}", world.message());

        let pods = world.pod_uids();
        for (name, uid) in reached_before.replace(reached) {
            assert!(
                is_member(world, &name),
                "{name} was removed while clients were led to it"
            );
            assert!(
                pods.contains(&uid),
                "{name} was stopped while clients were led to it"
            );
        }
    };
    world.converge_checking(check).await;

    world.assert_up_to_date();
    assert_eq!(world.member_ids().len(), 1);
    assert_eq!(main_target(world), 2379);
}

#[tokio::test]
async fn a_surge_leads_no_client_to_a_member_that_is_about_to_stop() {
    let world =
        World::replicated(json!({ "replicas": 1, "update": { "strategy": "Surge" } })).await;
    let pods = world.pod_uids();

    world.edit(json!({ "options": { "max-txn-ops": "256" } }));
    converge_without_failed_connection(&world).await;
    assert_ne!(world.pod_uids(), pods);
}

#[tokio::test]
async fn replacing_the_only_member_leads_no_client_to_one_that_is_about_to_leave() {
    let world = World::replicated(json!({ "replicas": 1 })).await;
    let members = world.member_ids();

    world.annotate(CLAIMS, "data-sample-0", REPLACE_REQUEST);
    converge_without_failed_connection(&world).await;
    assert_ne!(world.member_ids(), members);
}

#[tokio::test]
async fn scaling_down_to_one_member_leads_all_clients_to_that_member_first() {
    let world = World::replicated(json!({ "replicas": 5 })).await;

    world.edit(json!({ "replicas": 1 }));
    converge_without_failed_connection(&world).await;
}

#[tokio::test]
async fn a_member_is_not_removed_before_kube_proxy_can_have_followed_the_service() {
    let world = World::replicated(json!({ "update": { "soakSeconds": 10 } })).await;

    world.edit(json!({ "replicas": 1 }));
    world.converge().await;
    assert_eq!(main_target(&world), "member-0");
    assert_eq!(world.status_and_reason("Progressing"), "True Soaking");
    assert_eq!(world.member_ids().len(), 3);
}

#[tokio::test]
async fn no_member_is_removed_while_kubernetes_refuses_to_change_the_service() {
    let world = World::replicated(json!({})).await;

    world.kube.refuse("services/sample-client", 403);
    world.edit(json!({ "replicas": 1 }));
    world.converge().await;
    assert_eq!(world.member_ids().len(), 3);
    assert_eq!(world.condition("Degraded")["status"], "True");
}

#[tokio::test]
async fn another_difference_of_the_service_does_not_hold_up_a_scale_down() {
    let world = World::replicated(json!({})).await;
    world.edit(json!({ "replicas": 1 }));
    for _ in 0..10 {
        if main_target(&world) != "member-0" {
            world.pass().await.unwrap();
        }
    }
    assert_eq!(main_target(&world), "member-0");
    assert_eq!(world.member_ids().len(), 3);

    let other_type = json!({ "spec": { "type": "NodePort" } });
    world.kube.change(SERVICES, "sample-client", other_type);
    world.kube.refuse("services/sample-client", 403);
    world.converge().await;
    assert_eq!(world.member_ids().len(), 1, "{}", world.message());
}

#[tokio::test]
async fn the_main_port_never_leads_only_to_a_member_whose_volume_is_about_to_go() {
    let world = World::replicated(json!({})).await;
    world.edit(json!({ "replicas": 1, "storage": { "storageClassName": "fast" } }));

    let target_before = RefCell::new(main_target(&world));
    let check = || {
        let target = target_before.replace(main_target(&world));
        if let Some(port_name) = target.as_str() {
            let name = port_name.replace("member", "sample");
            assert!(is_member(&world, &name), "{name} had all the clients");
        }
    };
    world.converge_checking(check).await;
    assert_eq!(world.member_ids().len(), 1);
}

#[tokio::test]
async fn the_main_port_of_a_larger_store_leads_to_any_member_during_an_update() {
    let world = World::replicated(json!({})).await;

    world.edit(json!({ "options": { "max-txn-ops": "256" } }));
    let leads_to_any = || assert_eq!(main_target(&world), 2379);
    world.converge_checking(leads_to_any).await;
}
