//! Runs the sample `small.yaml` under a real API server, and prints the figures of its row in
//! docs/operate/sizing.md.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::kubernetes::sample;
use futures::{StreamExt as _, TryStreamExt as _};
use k8s_openapi::api::core::v1::Pod;
use kube::api::{Api, ListParams, Patch, PatchParams};
use rand::distr::{Alphanumeric, SampleString as _};
use serde_json::{Value, json};

use super::store::Store;
use super::world::{is, text, until};

const MANIFEST: &str = include_str!("../../../../docs/kubernetes/samples/small.yaml");
/// The pods of fifty nodes.
const PODS: usize = 1_500;
const POD_BYTES: usize = 10_000;
const WRITES_PER_POD: usize = 3;
const CLIENTS: usize = 16;

pub(crate) fn serve_control_plane(scenario: &Store<'_>) -> Result<()> {
    let store = Store::new(scenario.world, "default", "store");
    let outcome = start_and_serve(&store);
    store.kubectl("delete deployment/tenant-apiserver --ignore-not-found")?;
    store.delete_with_volumes()?;
    outcome
}

fn start_and_serve(store: &Store<'_>) -> Result<()> {
    let (runtime, cluster) = (&store.world.runtime, &store.world.cluster);
    store.apply(MANIFEST)?;
    store.settle()?;
    runtime.block_on(sample::start_tenant(cluster, store.name, &[]))?;
    let controllers = sample::start_controllers(cluster)?;

    let outcome = fill_and_list(store);
    controllers.kill()?;
    outcome
}

fn fill_and_list(store: &Store<'_>) -> Result<()> {
    let (runtime, cluster) = (&store.world.runtime, &store.world.cluster);
    let containers = store.containers()?;
    let pods = Api::namespaced(
        runtime.block_on(cluster.client(sample::API_SERVER))?,
        "default",
    );

    until("the controllers have made a service account", || {
        runtime.block_on(write(&pods, 0))
    })?;
    let writes = (0..PODS * WRITES_PER_POD).map(|number| write(&pods, number % PODS));
    let writes = futures::stream::iter(writes).buffer_unordered(CLIENTS);
    runtime.block_on(writes.try_collect::<()>())?;

    // A new API server reads everything at once.
    store.kubectl("delete pod --selector=app=tenant-apiserver --grace-period=1")?;
    let listed = until("a new API server lists the pods", || {
        Ok(runtime.block_on(pods.list_metadata(&ListParams::default()))?)
    })?;
    ensure!(listed.items.len() == PODS, "{} pods", listed.items.len());

    let status = store.status()?;
    ensure!(!is(&status, "Degraded"), "{status}");
    ensure!(store.containers()? == containers, "a member has restarted");
    let peaks = containers
        .iter()
        .map(peak_rss)
        .collect::<Result<Vec<_>>>()?;
    store.say(&format!("peak RSS: {peaks:?}; sizes: {}", status["sizes"]));
    Ok(())
}

/// Creates or changes a pod, most of which hardly compresses.
async fn write(pods: &Api<Pod>, number: usize) -> Result<()> {
    let name = format!("web-{number}");
    let noise = Alphanumeric.sample_string(&mut rand::rng(), POD_BYTES);
    let pod = Patch::Apply(json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": { "name": name, "annotations": { "noise": noise } },
        "spec": { "containers": [{ "name": "web", "image": "web" }] },
    }));
    pods.patch(&name, &PatchParams::apply("small"), &pod)
        .await?;
    Ok(())
}

/// Finds the container's process by its cgroup, because the test's nodes share this kernel.
fn peak_rss(container: &Value) -> Result<String> {
    let id = text(container).trim_start_matches("containerd://");
    let status = fs::read_dir("/proc")?.flatten().find_map(|process| {
        let read = |file| fs::read_to_string(process.path().join(file)).ok();
        read("cgroup")?.contains(id).then(|| read("status"))?
    });
    let status = status.with_context(|| format!("no process is in the container {id}"))?;

    let peak = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    Ok(peak.context("the process has no peak")?.trim().to_owned())
}
