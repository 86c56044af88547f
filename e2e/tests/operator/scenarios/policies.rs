//! Puts a namespace under the admission policies of `policies.yaml`, also while a store runs.

use anyhow::{Context as _, Result, ensure};
use serde_json::{Value, json};

use super::data::range;
use super::store::Store;
use super::updates;
use super::world::{list, text, until};

#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Policies {
    None,
    /// Every pod is changed by server-side apply.
    Labels,
    /// Besides, the platform chooses the user.
    All,
}

/// Returns when the API server applies these policies to the store's namespace.
pub(crate) fn enforce(store: &Store<'_>, policies: Policies) -> Result<()> {
    let value = match policies {
        Policies::None => "none",
        Policies::Labels => "labels",
        Policies::All => "all",
    };
    store.kubectl(&format!(
        "label --overwrite namespace {} policies={value}",
        store.namespace
    ))?;

    until("the policies hold", || {
        let pod = store.kubectl("run trial --image=none --dry-run=server -o json")?;
        ensure!(pod.contains("cost-centre") == (policies != Policies::None));
        ensure!(pod.contains("runAsUser") == (policies == Policies::All));
        Ok(())
    })
}

/// Services that name a port reach the pods from before a policy, those after it, and a mixture.
pub(crate) fn keep_named_ports(store: &Store<'_>) -> Result<()> {
    let selector = store.get("services/store-client")?["spec"]["selector"].take();
    for port in ["client", "member-1"] {
        let spec = json!({ "selector": selector, "ports": [{ "port": 2379, "targetPort": port }] });
        let metadata = json!({ "name": port });
        let service =
            json!({ "apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec });
        store.apply(&service.to_string())?;
    }
    expect_ports(store, [2379, 2379, 2379])?;

    enforce(store, Policies::Labels)?;
    store.plugin("restart store 1")?;
    expect_ports(store, [2379, 2379, 2382])?;

    updates::options(store)?;
    expect_ports(store, [2382, 2382, 2382])
}

fn expect_ports(store: &Store<'_>, of_client: [u64; 3]) -> Result<()> {
    for (service, expected) in [("client", &of_client[..]), ("member-1", &[2379])] {
        until("the Service leads to its members", || {
            let ports = ready_ports(store, service)?;
            ensure!(ports == expected, "{service} leads to {ports:?}");
            // Each connection gets a random endpoint.
            (0..10).try_for_each(|_| read_through(store, service))
        })?;
    }
    Ok(())
}

/// The port of each ready endpoint of a Service, in ascending order.
fn ready_ports(store: &Store<'_>, service: &str) -> Result<Vec<u64>> {
    let selector = format!("kubernetes.io/service-name={service}");
    let slices: Value = store
        .kubectl(&format!("get endpointslices -l {selector} -o json"))?
        .parse()?;

    let mut ports = Vec::new();
    for slice in list(&slices["items"]) {
        for endpoint in list(&slice["endpoints"]) {
            let port = slice["ports"][0]["port"].as_u64();
            ports.extend(port.filter(|_| endpoint["conditions"]["ready"] == true));
        }
    }
    ports.sort_unstable();
    Ok(ports)
}

fn read_through(store: &Store<'_>, service: &str) -> Result<()> {
    let object = store.get(&format!("services/{service}"))?;
    let tls = store.tls(&store.credentials("client")?);
    let channel = store.connect_to(text(&object["spec"]["clusterIP"]), Some(tls))?;
    range(store, channel, "greeting", 0)
        .map(drop)
        .with_context(|| service.to_owned())
}
