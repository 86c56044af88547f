//! Checks that a Deployment rolls out while the store that holds the Events is in NOSPACE.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::paths;
use ballast_e2e::host::pki::Pki;
use ballast_e2e::host::process::Program;
use ballast_e2e::kubernetes::addons;
use ballast_e2e::kubernetes::cluster::{ADDRESS, Cluster, Guard, Options, api_server_name};
use ballast_e2e::kubernetes::control_plane::{self, ApiServer, store_address, store_url};
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::wait::{now, wait_for_blocking};
use serde_json::json;

/// The Events store takes the ports that a second member would have.
const EVENTS: u16 = 1;

#[tokio::test]
async fn a_deployment_rolls_out_while_the_events_store_is_full() -> Result<()> {
    let guard = Guard("events".to_owned());
    let options = Options {
        nodes: 1,
        ..Options::full(&guard.0)?
    };
    let cluster = Cluster::up(options, &Progress::new()).await?;
    move_events(&cluster).await?;
    let kubectl = |line: &str, input: &str| {
        let arguments: Vec<_> = line.split(' ').collect();
        addons::kubectl(&cluster.kubeconfig(0), &arguments, input)
    };
    let roll_out = || kubectl("rollout status deployment/web --timeout=2m", "");
    let events = || kubectl("get events -o name", "");
    kubectl(
        "create deployment web --image=ballast.dev/e2e/web:1 --replicas=2",
        "",
    )?;
    roll_out()?;
    wait_for_blocking("the first Events", Duration::from_secs(30), || {
        Ok(events()?.contains("/web").then_some(()))
    })?;

    let mut refusals = (0..100).filter_map(|number| {
        let noise = (0..20_000).map(|_| format!("{:08x}", rand::random::<u32>()));
        let event = json!({
            "apiVersion": "v1",
            "kind": "Event",
            "metadata": { "name": format!("storm-{number}") },
            "involvedObject": { "namespace": "default" },
            "message": noise.collect::<String>(),
        });
        kubectl("create -f -", &event.to_string()).err()
    });
    let refusal = refusals.next().context("the Events store has no end")?;
    ensure!(format!("{refusal:#}").contains("space exceeded"), refusal);

    let (before, started) = (events()?, now());
    let old = kubectl("get pods -o name", "")?;
    kubectl("rollout restart deployment/web", "")?;
    roll_out()?;
    say(&format!("rolled out in {:.1?}", started.elapsed()));
    let pods = kubectl("get pods -o name", "")?;
    ensure!(pods.lines().filter(|pod| !old.contains(pod)).count() == 2);
    ensure!(events()? == before, "the full store took an Event");
    Ok(())
}

/// Starts a small store, and restarts the API server with its Events there.
async fn move_events(cluster: &Cluster) -> Result<()> {
    let (state, namespace) = (cluster.state(), cluster.namespace());
    let url = format!("http://{}", store_address(EVENTS));
    let peer = format!("http://{}", store_address(EVENTS + 1));
    let store = Program::new("events-store", paths::server_binary())
        .argument(format!("--data-dir={}", state.join("events").display()))
        .argument(format!("--listen-client-urls={url}"))
        .argument(format!("--advertise-client-urls={url}"))
        .argument(format!("--listen-peer-urls={peer}"))
        .argument(format!("--initial-advertise-peer-urls={peer}"))
        .argument(format!("--initial-cluster=default={peer}"))
        .argument(format!("--quota-backend-bytes={}", 4 << 20))
        .inside(namespace)
        .start(state)?;
    control_plane::wait_store_member(&store, namespace, EVENTS)?;
    cluster.process(&api_server_name(0))?.kill()?;
    let server = ApiServer {
        name: "kube-apiserver-events",
        port: 6443,
        address: ADDRESS,
        store: &store_url(),
        extra: &[format!("--etcd-servers-overrides=/events#{url}")],
    };
    let server = server.start(&Pki::open(&state.join("pki")), state, namespace)?;
    cluster.wait_ready(0, &server).await
}
