//! Measures the operator with a hundred StoreClusters: ten run three members, the rest fit no node.

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::kubernetes::operator;
use serde_json::Value;

use super::store::Store;
use super::world::{is, list, text, until};

const STORES: u32 = 100;
const RUNNING: u32 = 10;
const PASSES: &str = "ballast_operator_reconcile_duration_seconds_bucket";

pub(crate) fn create(scenario: &Store<'_>) -> Result<()> {
    let names: Vec<String> = (0..STORES).map(|n| format!("store{n}")).collect();
    let stores = || {
        (0..).zip(
            names
                .iter()
                .map(|name| Store::new(scenario.world, scenario.namespace, name)),
        )
    };
    // The metrics of a new operator hold nothing of other scenarios.
    scenario
        .world
        .kubectl(&format!("-n {} delete pods --all", operator::NAMESPACE), "")?;
    let manifests = stores().map(|(n, store)| {
        store.manifest(if n < RUNNING {
            "replicas: 3"
        } else {
            "replicas: 3, nodeSelector: {node: none}"
        })
    });
    scenario.apply(&manifests.collect::<Result<String>>()?)?;
    for (n, store) in stores() {
        if n < RUNNING {
            store.settle()?;
        } else {
            // The status changes once more after a minute, when the pod is overdue.
            store.wait_status("the pod is overdue, and fits no node", |status| {
                is(status, "Degraded") && text(&status["message"]).contains("didn't match")
            })?;
        }
    }
    Ok(())
}

pub(crate) fn idle(scenario: &Store<'_>) -> Result<()> {
    let world = scenario.world;
    let pods = format!("/api/v1/namespaces/{}/pods", operator::NAMESPACE);
    let pod = world.get(&pods)?["items"][0].take();
    ensure!(pod["status"]["containerStatuses"][0]["restartCount"] == 0);
    let metrics = || {
        world.get_text(&format!(
            "{pods}/{}:8080/proxy/metrics",
            text(&pod["metadata"]["name"])
        ))
    };
    let within = |metrics: &str, seconds: &str| {
        sum(metrics, |series| {
            series.starts_with(PASSES) && series.contains(&format!("le=\"{seconds}\""))
        })
    };
    // Every store is reconciled at least once in 30 s, and most of these six times.
    let wait_for_passes = || {
        let target = within(&metrics()?, "+Inf") + u64::from(8 * STORES);
        until("further passes", || {
            ensure!(within(&metrics()?, "+Inf") >= target);
            Ok(())
        })
    };
    wait_for_passes()?;
    let before = writes(scenario)?;
    wait_for_passes()?;
    let mut written = writes(scenario)?;
    written.retain(|line| !before.contains(line));

    let metrics = metrics()?;
    let passes = within(&metrics, "+Inf");
    let p99 = ["0.1", "0.25", "0.5", "1", "2.5", "5"]
        .into_iter()
        .find(|bound| within(&metrics, bound) * 100 >= passes * 99);
    let p99 = p99.context("a pass takes more than 5 s at p99")?;
    let node = world.cluster.node(text(&pod["spec"]["nodeName"]))?;
    let peak = node.run(&[
        "sh",
        "-c",
        "awk '/VmHWM/ {print $2}' /proc/$(pidof ballast-operator)/status",
    ])?;
    let mib = peak.trim().parse::<u64>()? / 1024;
    scenario.say(&format!(
        "{passes} passes, p99 at most {p99} s, peak memory {mib} MiB"
    ));
    ensure!(mib < 200);
    ensure!(
        written.is_empty(),
        "written while nothing changed: {written:#?}"
    );
    Ok(())
}

/// The API server's counters of write requests, with or without effect, and the stores' events.
pub(super) fn writes(scenario: &Store<'_>) -> Result<Vec<String>> {
    let has = |line: &str, label: &str, values: &[&str]| {
        values
            .iter()
            .any(|value| line.contains(&format!(",{label}=\"{value}\"")))
    };
    let kinds = [
        "pods",
        "persistentvolumeclaims",
        "services",
        "secrets",
        "poddisruptionbudgets",
    ];
    let metrics = scenario.world.get_text("/metrics")?;
    let counters = metrics.lines().filter(|line| {
        line.starts_with("apiserver_request_total")
            && !has(line, "verb", &["GET", "LIST", "WATCH"])
            && (has(line, "group", &["ballast.dev"])
                || has(line, "resource", &kinds) && has(line, "subresource", &[""]))
    });
    let mut lines: Vec<String> = counters.map(str::to_owned).collect();
    ensure!(!lines.is_empty(), "the API server counts no writes");
    let events = scenario.get("events?fieldSelector=involvedObject.kind=StoreCluster")?;
    lines.extend(list(&events["items"]).iter().map(Value::to_string));
    Ok(lines)
}

fn sum(metrics: &str, wanted: impl Fn(&str) -> bool) -> u64 {
    metrics
        .lines()
        .filter(|line| wanted(line))
        .filter_map(|line| line.rsplit_once(' ')?.1.parse::<u64>().ok())
        .sum()
}
