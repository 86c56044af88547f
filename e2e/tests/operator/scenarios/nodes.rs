//! Steps in which a store's nodes die, come late, or are exchanged for others.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::kubernetes::addons;
use serde_json::{Value, json};

use super::advice::{expect_healthy, follow, in_error, in_status, quoted};
use super::archive::archived;
use super::in_place;
use super::members::{RESERVED, add_own_node, own_nodes};
use super::store::Store;
use super::world::{is, list, text, until};

fn toleration(store: &Store<'_>) -> String {
    format!(
        "tolerations: [{{key: {RESERVED}, value: {}}}]",
        store.namespace
    )
}

/// Creates a store with an archive. Its first member is on a shared node, and the other two are on
/// a node that the scenario may kill.
pub(crate) fn create_concentrated(store: &Store<'_>, number: u8, class: &str) -> Result<()> {
    let rule = json!({ "key": RESERVED, "operator": "In", "values": [store.namespace] });
    let preferred = json!([{ "weight": 100, "preference": { "matchExpressions": [rule] } }]);
    let affinity = json!({
        "nodeAffinity": { "preferredDuringSchedulingIgnoredDuringExecution": preferred },
        "podAntiAffinity": {},
    });
    store.create(&format!(
        "{}, {}, affinity: {affinity}, storage: {{size: 1Gi, storageClassName: {class}}}",
        in_place::fields().replace("replicas: 3", "replicas: 1"),
        toleration(store),
    ))?;

    add_own_node(store, number)?;
    store.scale(3)
}

/// Kills the node with the majority, and returns the status that reports it.
fn kill_majority(store: &Store<'_>) -> Result<Value> {
    let node = own_nodes(store)?
        .pop()
        .context("the scenario has no node")?;
    let status = store.status()?;
    let on_node = list(&status["members"])
        .iter()
        .filter(|member| member["node"] == node);
    ensure!(on_node.count() == 2, "{}", status["members"]);

    archived(store, "before the node died")?;
    store.world.cluster.node(&node)?.destroy()?;
    let status = store.wait_status("the quorum is lost", |status| {
        text(&status["message"])
            .matches("is down with node")
            .count()
            == 2
    })?;
    store.say(text(&status["message"]));
    Ok(status)
}

/// The first advice brings the same members back on other nodes.
pub(crate) fn move_volumes(store: &Store<'_>) -> Result<()> {
    let before = kill_majority(store)?;
    let first = quoted(text(&before["message"]), "")?;
    for line in ["status store", "recover store --dry-run"] {
        let printed = store.plugin(line)?;
        ensure!(quoted(&printed, "")?.starts_with(&first), printed);
    }

    follow(store, &first)?;
    expect_healthy(store, "before the node died")?;
    ensure!(store.status()?["clusterID"] == before["clusterID"]);
    (list(&before["members"]).iter())
        .try_for_each(|member| store.member("id", text(&member["id"])).map(drop))
}

/// Local volumes die with their node, so the advice is to recover without them.
pub(crate) fn give_up_volumes(store: &Store<'_>) -> Result<()> {
    let status = kill_majority(store)?;
    let recover = quoted(text(&status["message"]), "")?;
    let expected = format!("ballast recover store -n {}", store.namespace);
    ensure!(recover == expected, recover);

    follow(store, &format!("{recover} --wait=false"))?;
    let command = until("the recovery asks for a decision", || {
        let printed = store.plugin("status store")?;
        ensure!(
            printed.contains("gives up the data on data-store-1 and data-store-2"),
            printed
        );
        quoted(&printed, "--stopped")
    })?;
    follow(store, &command)?;
    expect_healthy(store, "before the node died")
}

fn on_shared_node(store: &Store<'_>, index: usize) -> Result<(String, String)> {
    let node = store.world.cluster.initial_nodes()?.remove(index).name;
    Ok((
        format!("nodeSelector: {{kubernetes.io/hostname: {node}}}"),
        node,
    ))
}

pub(crate) fn create_on_first_node(store: &Store<'_>) -> Result<()> {
    let (selector, _) = on_shared_node(store, 0)?;
    store.create(&format!("{}, {selector}", in_place::fields()))
}

/// A placement that no node meets costs no volume, not even after it is taken back.
pub(crate) fn refuse_to_move(store: &Store<'_>) -> Result<()> {
    let containers = store.containers()?;
    store.patch("nodeSelector: {pool: none}")?;

    let replace = in_status(store, "ballast replace")?;
    let refused = follow(store, &format!("{replace} --timeout=30s"));
    in_error(refused, "edit stc")?;

    store.change("nodeSelector: {pool: null}")?;
    ensure!(store.containers()? == containers, "a member was replaced");
    Ok(())
}

/// The advice takes members with local volumes to other nodes, one by one.
pub(crate) fn move_to_second_node(store: &Store<'_>) -> Result<()> {
    archived(store, "on the first node")?;
    let (selector, node) = on_shared_node(store, 1)?;
    store.patch(&selector)?;

    for _ in 0..3 {
        follow(store, &in_status(store, "ballast replace")?)?;
    }
    expect_healthy(store, "on the first node")?;
    let pods = store.pods()?;
    ensure!(pods.iter().all(|pod| pod["spec"]["nodeName"] == node));
    Ok(())
}

/// Helm waits for a store whose node comes only after the store has become Degraded.
pub(crate) fn wait_for_late_node(store: &Store<'_>) -> Result<()> {
    let namespace = store.namespace;
    let placement = format!(
        "nodeSelector: {{{RESERVED}: {namespace}}}, {}",
        toleration(store)
    );
    let chart = tempfile::tempdir()?;
    let file = |name| chart.path().join(name);
    fs::create_dir(file("templates"))?;
    fs::write(
        file("Chart.yaml"),
        "{apiVersion: v2, name: store, version: 1.0.0}",
    )?;
    fs::write(file("templates/store.yaml"), store.manifest(&placement)?)?;

    let path = chart.path().to_str().context("the path is not UTF-8")?;
    let arguments = [
        "install",
        "store",
        path,
        "-n",
        namespace,
        "--wait",
        "--timeout=8m",
    ];
    let kubeconfig = store.world.cluster.kubeconfig(0);
    std::thread::scope(|scope| {
        let helm = scope.spawn(|| addons::helm(&kubeconfig, &arguments));
        let status = store.wait_status("the store is Degraded", |status| is(status, "Degraded"))?;
        store.say(text(&status["message"]));
        let has_waited = !helm.is_finished();

        add_own_node(store, 9)?;
        helm.join().expect("it does not panic")?;
        ensure!(has_waited, "Helm ended before the store had a node");
        ensure!(is(&store.status()?, "Ready"));
        Ok(())
    })
}
