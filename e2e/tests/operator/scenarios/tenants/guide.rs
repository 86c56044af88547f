//! Steps with the sample of a shared store, by the commands of
//! docs/setups/hosted-control-planes.md.

use std::fs;
use std::net::SocketAddr;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::pki::Pki;
use ballast_e2e::kubernetes::cluster::ADDRESS;
use ballast_e2e::kubernetes::{addons, forward, s3};
use ballast_e2e::markdown;
use tonic::transport::Channel;

use super::{connect_as, is_denied, next, put, watch};
use crate::scenarios::data::range;
use crate::scenarios::events;
use crate::scenarios::hosting::{PAGE, adapted, folder, prepare, run, shared, shell};
use crate::scenarios::store::{Credentials, Store};
use crate::scenarios::world::{text, until};

const SAMPLE: &str = include_str!("../../../../../docs/kubernetes/samples/shared.yaml");

/// Runs kubectl in a tenant's cluster until it succeeds.
pub(crate) fn in_tenant(store: &Store<'_>, tenant: &str, line: &str) -> Result<String> {
    let arguments: Vec<&str> = line.split(' ').collect();
    until(line, || {
        addons::kubectl(&folder(store).join(tenant), &arguments, "")
    })
}

/// The page's block of YAML that contains `part`.
fn manifest(part: &str) -> Result<&'static str> {
    let mut blocks = PAGE
        .split("```")
        .filter_map(|block| block.strip_prefix("yaml"));
    blocks
        .find(|block| block.contains(part))
        .context(part.to_owned())
}

pub(crate) fn create(scenario: &Store<'_>) -> Result<()> {
    let store = &shared(scenario);
    prepare(store)?;
    let pki = prepare_api_servers(store)?;

    fs::write(folder(store).join("shared.yaml"), sample(store))?;
    run(store, "apply -f shared.yaml\n   kubectl -n stores wait")?;
    reach_api_servers(store, &pki)
}

/// Starts the sample's API servers on another store that has the same two clients.
pub(crate) fn start_api_servers(store: &Store<'_>) -> Result<()> {
    let pki = prepare_api_servers(store)?;

    let sample = sample(store).replace("shared-client", &format!("{}-client", store.name));
    let (_store, api_servers) = sample.split_once("---\n").context("no API servers")?;
    store.apply(api_servers)?;
    store.kubectl("wait deployments --all --for=condition=Available --timeout=5m")?;
    reach_api_servers(store, &pki)
}

fn sample(store: &Store<'_>) -> String {
    adapted(store, SAMPLE).replace(
        "image: kube-apiserver",
        "image: ballast.dev/e2e/kube-apiserver:1",
    )
}

fn prepare_api_servers(store: &Store<'_>) -> Result<Pki> {
    events::prepare_api_server(store, "team-a-pki")?;
    events::prepare_api_server(store, "team-b-pki")
}

/// Writes a kubeconfig with each tenant's name, and gives each tenant a ConfigMap.
fn reach_api_servers(store: &Store<'_>, pki: &Pki) -> Result<()> {
    let cluster = &store.world.cluster;
    for tenant in ["team-a", "team-b"] {
        let service = store.get(&format!("services/{tenant}"))?;
        let to = SocketAddr::new(text(&service["spec"]["clusterIP"]).parse()?, 6443);
        let name = format!("forward-{}-{tenant}", store.namespace);
        let (_, address) = forward::start(cluster.state(), &name, cluster.namespace(), to)?;
        let kubeconfig = pki.kubeconfig("admin", &format!("https://{address}"))?;
        fs::write(folder(store).join(tenant), kubeconfig)?;
        in_tenant(store, tenant, &format!("create configmap of-{tenant}"))?;
    }
    store.settle()
}

pub(crate) fn keep_apart(scenario: &Store<'_>) -> Result<()> {
    expect_apart(&shared(scenario))
}

/// Neither tenant can read, watch or write the other's keys, or take a snapshot.
pub(crate) fn expect_apart(store: &Store<'_>) -> Result<()> {
    for (tenant, other) in [("team-a", "team-b"), ("team-b", "team-a")] {
        let maps = in_tenant(store, tenant, "get configmaps -o name")?;
        ensure!(maps.trim() == format!("configmap/of-{tenant}"), maps);

        let key = format!("/{other}/configmaps/default/of-{other}");
        let request = pb::RangeRequest {
            key: key.clone().into(),
            ..Default::default()
        };
        let read = |channel| store.call(KvClient::new(channel).range(request.clone()));
        ensure!(read(connect_as(store, other)?)?.count == 1);

        let channel = connect_as(store, tenant)?;
        ensure!(is_denied(read(channel.clone())));
        ensure!(is_denied(put(store, &channel, &key)));
        let watched = next(store, &mut watch(store, &channel, &key)?)?;
        ensure!(watched.cancel_reason.contains("permission denied"));
        ensure!(is_denied(store.call(
            MaintenanceClient::new(channel).snapshot(pb::SnapshotRequest {})
        )));
    }
    Ok(())
}

/// The cluster has no load balancer, so the client dials the node port to which one would forward.
pub(crate) fn serve_outside(scenario: &Store<'_>) -> Result<()> {
    let store = &shared(scenario);
    store.apply(&adapted(store, manifest("type: LoadBalancer")?))?;
    run(store, "extraNames")?;
    store.settle()?;
    run(store, "base64")?;

    let file = |name| fs::read_to_string(folder(store).join(name));
    let credentials = Credentials {
        authority: file("ca.crt")?,
        certificate: file("tls.crt")?,
        key: file("tls.key")?,
    };
    let port = store.get("services/shared-outside")?["spec"]["ports"][0]["nodePort"].as_u64();
    let node = text(&store.pods()?[0]["status"]["hostIP"]).parse()?;
    let address = SocketAddr::new(node, port.context("no node port")? as u16);
    let endpoint = Channel::from_shared(format!("https://{address}"))?
        .tls_config(store.tls(&credentials).domain_name("store.example.com"))?;

    let channel = {
        let _inside = store.world.inside.enter();
        endpoint.connect_lazy()
    };
    until("the client is served", || {
        range(store, channel.clone(), "/team-b/configmaps", 0)
    })?;
    ensure!(is_denied(put(store, &channel, "/team-a/key")));
    Ok(())
}

/// The tenant finds its objects at a higher revision, and takes nothing of its neighbour along.
pub(crate) fn move_out(scenario: &Store<'_>) -> Result<()> {
    let (store, cluster) = (&shared(scenario), &scenario.world.cluster);
    run(store, "scale deployment team-a --replicas=0")?;

    // curl stands for the user's S3 client.
    let bucket = SocketAddr::from((ADDRESS, 9000));
    let (_, bucket) = forward::start(cluster.state(), "forward-move", cluster.namespace(), bucket)?;
    let save = format!(
        "aws() {{ curl --fail --noproxy '*' --aws-sigv4 aws:amz:us-east-1:s3 --user {}:{} \
         -H 'x-amz-content-sha256: UNSIGNED-PAYLOAD' -T \"$3\" \"http://{bucket}/${{4#s3://}}\"; }}\n{}",
        s3::ACCESS_KEY,
        s3::SECRET_KEY,
        markdown::commands(PAGE, "aws s3 cp")?
    );
    stdout(&mut shell(store, &save)?)?;

    let own = &Store::new(store.world, store.namespace, "own");
    own.apply(&adapted(store, manifest("key: team-a.db")?))?;
    run(store, "own-client-team-a")?;
    let maps = in_tenant(store, "team-a", "get configmaps -o name")?;
    ensure!(maps.trim() == "configmap/of-team-a", maps);

    store.change(&super::clients(&super::TEAMS[1..]))?;
    run(store, "rm team-a.db")?;
    in_tenant(store, "team-a", "create configmap moved")?;
    in_tenant(store, "team-b", "create configmap stayed")?;

    let left = range(store, store.connect()?, "/team-a", 0)?;
    let taken = range(own, own.connect()?, "/team-b", 0)?;
    ensure!(left.count == 0 && taken.count == 0);
    let revision = |response: pb::RangeResponse| response.header.map(|header| header.revision);
    ensure!(revision(taken) > revision(left));
    Ok(())
}
