//! Steps that take pods, claims and nodes away from a store. The victim is always the leader.

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::kubernetes::operator;
use serde_json::{Value, json};

use super::store::Store;
use super::world::{list, text, until};

/// The taint and the label that reserve a node for one scenario.
pub(crate) const RESERVED: &str = "scenario";

pub(crate) fn delete_pod(store: &Store<'_>) -> Result<()> {
    let leader = store.leader()?;
    store.kubectl(&format!("delete pod {}", text(&leader["name"])))?;
    store.settle()?;
    store.member("id", text(&leader["id"])).map(drop)
}

pub(crate) fn delete_claim(store: &Store<'_>) -> Result<()> {
    let leader = store.leader()?;
    store.kubectl(&format!(
        "delete pvc {} --wait=false",
        text(&leader["volume"])
    ))?;
    wait_replaced(store, &leader)
}

pub(crate) fn wait_replaced(store: &Store<'_>, old: &Value) -> Result<()> {
    let is_successor =
        |m: &Value| m["name"] == old["name"] && m["ready"] == true && m["id"] != old["id"];
    store.wait_status("the member is replaced", |status| {
        list(&status["members"]).iter().any(is_successor)
    })?;
    store.settle()
}

pub(crate) fn hibernate(store: &Store<'_>) -> Result<()> {
    let before = store.status()?;
    store.patch("replicas: 0")?;
    store.wait_status("hibernation", |status| {
        text(&status["message"]).contains("hibernated")
    })?;
    ensure!(store.pods()?.is_empty(), "a hibernated store has pods");
    store.scale(3)?;
    list(&before["members"])
        .iter()
        .try_for_each(|member| store.member("id", text(&member["id"])).map(drop))
}

pub(crate) fn storage_class(store: &Store<'_>) -> Result<()> {
    store.change("storage: {storageClassName: node-local-fixed, size: 512Mi}")?;
    until("only the three new claims exist", || {
        let claims = store.get("persistentvolumeclaims")?;
        let claims = list(&claims["items"]);
        ensure!(claims.len() == 3);
        for claim in claims {
            ensure!(claim["spec"]["storageClassName"] == "node-local-fixed");
            ensure!(claim["status"]["capacity"]["storage"] == "512Mi");
        }
        Ok(())
    })
}

/// Creates a store with a member on each shared node, and one on a node that it may break.
pub(crate) fn create_with_own_node(store: &Store<'_>, number: u8) -> Result<()> {
    add_own_node(store, number)?;
    let apart = json!({ "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [{
        "topologyKey": "kubernetes.io/hostname",
        "labelSelector": { "matchLabels": { "ballast.dev/cluster": store.name } },
    }] } });
    store.create(&format!(
        "replicas: 3, affinity: {apart}, repair: {{replacementDelaySeconds: 5}}, \
         tolerations: [{{key: {RESERVED}, value: {}}}]",
        store.namespace
    ))
}

pub(crate) fn add_own_node(store: &Store<'_>, number: u8) -> Result<()> {
    let (world, scenario) = (store.world, store.namespace);
    let taint = |key| json!({ "key": key, "value": scenario, "effect": "NoSchedule" });
    let node = world
        .cluster
        .add_node(number, &[taint(RESERVED), taint("no-images")])?;
    operator::import_products(&node)?;
    world
        .runtime
        .block_on(world.cluster.wait_node_ready(&node))?;
    store.kubectl(&format!("label node {} {RESERVED}={scenario}", node.name))?;
    store
        .kubectl(&format!("taint node {} no-images-", node.name))
        .map(drop)
}

pub(crate) fn own_nodes(store: &Store<'_>) -> Result<Vec<String>> {
    let nodes = store.world.get(&format!(
        "/api/v1/nodes?labelSelector={RESERVED}={}",
        store.namespace
    ))?;
    Ok(list(&nodes["items"])
        .iter()
        .map(|node| text(&node["metadata"]["name"]).to_owned())
        .collect())
}

pub(crate) fn remove_own_nodes(store: &Store<'_>) -> Result<()> {
    for name in own_nodes(store)? {
        if let Ok(node) = store.world.cluster.node(&name) {
            node.destroy()?;
        }
        store.kubectl(&format!("delete node {name}"))?;
    }
    Ok(())
}

/// Makes the member on the scenario's own node the leader, and returns its status.
pub(crate) fn lead_from_own_node(store: &Store<'_>) -> Result<Value> {
    let node = own_nodes(store)?
        .pop()
        .context("the scenario has no node")?;
    let member = store.member("node", &node)?;
    store.kubectl(&format!(
        "annotate pod {} ballast.dev/lead=now",
        text(&member["name"])
    ))?;
    store.wait_status("the leadership moves", |status| {
        status["leader"] == member["name"]
    })?;
    Ok(member)
}

/// The volume is bound to the node, so the member stays down until the node is uncordoned.
pub(crate) fn drain(store: &Store<'_>) -> Result<()> {
    let member = lead_from_own_node(store)?;
    let node = text(&member["node"]);
    store.kubectl(&format!("drain {node} --timeout=4m"))?;
    store.wait_status("the other two serve", |status| {
        status["readyReplicas"] == 2 && status["leader"] != member["name"]
    })?;

    let leader = store.leader()?;
    let name = text(&leader["name"]);
    let eviction =
        json!({ "apiVersion": "policy/v1", "kind": "Eviction", "metadata": { "name": name } });
    let line = format!(
        "create --raw /api/v1/namespaces/{}/pods/{name}/eviction -f -",
        store.namespace
    );
    let refusal = store
        .world
        .kubectl(&line, &eviction.to_string())
        .err()
        .context("a second member was evicted")?;
    ensure!(refusal.to_string().contains("disruption budget"), refusal);

    store.kubectl(&format!("uncordon {node}"))?;
    store.settle()?;
    store.member("id", text(&member["id"])).map(drop)
}

pub(crate) fn lose_node(store: &Store<'_>) -> Result<()> {
    let member = lead_from_own_node(store)?;
    remove_own_nodes(store)?;
    add_own_node(store, 4)?;
    wait_replaced(store, &member)
}
