//! Tests what the operator says about members that share a node or a zone, and `spec.spread`.

use serde_json::json;

use crate::support::world::{PODS, World};

const ZONE: &str = "topology.kubernetes.io/zone";

/// A node's name begins with its zone.
async fn placed(nodes: [&str; 3], others: &[&str]) -> World {
    let world = World::replicated(json!({})).await;
    for node in nodes.iter().chain(others) {
        let metadata = json!({ "name": node, "labels": { ZONE: node[..1] } });
        let object = json!({ "apiVersion": "v1", "kind": "Node", "metadata": metadata });
        world.kube.put("api/v1/nodes", object);
    }
    for (ordinal, node) in nodes.iter().enumerate() {
        let bound = json!({ "spec": { "nodeName": node } });
        world.kube.change(PODS, &format!("sample-{ordinal}"), bound);
    }
    world.settle().await;
    world
}

#[tokio::test]
async fn a_majority_on_one_node_or_in_one_of_several_zones_is_reported() {
    for (nodes, others, expected) in [
        (["a1", "a1", "b1"], &[][..], "True MajorityOnOneNode"),
        (["a1", "a2", "b1"], &[], "True MajorityInOneZone"),
        (["a1", "a2", "a3"], &["b1"], "True MajorityInOneZone"),
    ] {
        let world = placed(nodes, others).await;
        assert_eq!(world.status_and_reason("Concentrated"), expected);
    }
    for nodes in [["a1", "a2", "a3"], ["a1", "b1", "c1"]] {
        let status = placed(nodes, &[]).await.cluster()["status"].to_string();
        assert!(!status.contains("Concentrated"), "{status}");
    }
}

#[tokio::test]
async fn another_zone_is_found_behind_a_page_without_a_match() {
    let names: Vec<String> = (4..80).map(|number| format!("a{number}")).collect();
    let others: Vec<&str> = names.iter().map(String::as_str).chain(["b1"]).collect();
    let world = placed(["a1", "a2", "a3"], &others).await;
    assert_eq!(
        world.status_and_reason("Concentrated"),
        "True MajorityInOneZone"
    );
}

#[tokio::test]
async fn spread_turns_the_preference_into_a_requirement() {
    for (spread, constraints) in [("Nodes", json!(null)), ("Zones", json!(ZONE))] {
        let spec = &World::running(json!({ "spread": spread }))
            .await
            .pod("sample-0")["spec"];
        let rules = &spec["affinity"]["podAntiAffinity"];
        let required = &rules["requiredDuringSchedulingIgnoredDuringExecution"][0];
        assert_eq!(required["topologyKey"], "kubernetes.io/hostname");
        assert_eq!(
            spec["topologySpreadConstraints"][0]["topologyKey"],
            constraints
        );
    }
}
