//! Lets a writer of custom resources run away under a real kube-apiserver, by creating and by
//! updating. Only it may be refused, and a delete or the API server's compaction must end that.

use anyhow::{Result, bail, ensure};
use ballast_e2e::kubernetes::loopback::{self, ApiServer};
use ballast_e2e::servers::store_server::{Program, StoreServer};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use serde_json::{Value, json};

const WIDGETS: &str = "/apis/example.com/v1/widgets";
const DEFINITIONS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
/// Without a quota of their own, so many widgets would exceed the store's.
const WRITES_MAX: usize = 400;

struct Tenant(ApiServer);

impl Tenant {
    async fn apply(&self, path: &str, name: &str, mut object: Value) -> Result<()> {
        object["metadata"]["name"] = name.into();
        let request = http::Request::patch(format!("{path}/{name}?fieldManager=test"))
            .header("content-type", "application/apply-patch+yaml")
            .body(object.to_string().into_bytes())?;
        Ok(self.0.client.request_text(request).await.map(drop)?)
    }

    /// With a finalizer, the API server deletes a widget by an update that makes it larger.
    async fn widget(&self, name: &str, version: usize, finalizers: &[&str]) -> Result<()> {
        let widget = json!({
            "apiVersion": "example.com/v1",
            "kind": "Widget",
            "metadata": { "finalizers": finalizers },
            "spec": format!("{version:08}").repeat(25_000),
        });
        self.apply(WIDGETS, name, widget).await
    }

    async fn delete(&self, name: &str) -> Result<()> {
        let request = http::Request::delete(format!("{WIDGETS}/{name}")).body(Vec::new())?;
        Ok(self.0.client.request_text(request).await.map(drop)?)
    }

    /// Writes a Lease and a ConfigMap.
    async fn write_others(&self, round: usize) -> Result<()> {
        let lease = json!({
            "apiVersion": "coordination.k8s.io/v1",
            "kind": "Lease",
            "spec": { "leaseTransitions": round },
        });
        let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
        self.apply(leases, "leader", lease).await?;
        let map = json!({ "apiVersion": "v1", "kind": "ConfigMap" });
        let maps = "/api/v1/namespaces/default/configmaps";
        self.apply(maps, &format!("map-{round}"), map).await
    }

    /// Writes the widgets that `name` gives until one is refused, and returns the reason.
    async fn run_away(&self, name: impl Fn(usize) -> String) -> Result<String> {
        for round in 0..WRITES_MAX {
            let written = self.widget(&name(round), round, &[]).await;
            self.write_others(round).await?;
            if let Err(refusal) = written {
                return Ok(format!("{refusal:#}"));
            }
        }
        bail!("no widget was refused")
    }
}

fn definition() -> Value {
    let schema = json!({ "type": "object", "x-kubernetes-preserve-unknown-fields": true });
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "spec": {
            "group": "example.com",
            "scope": "Cluster",
            "names": { "kind": "Widget", "plural": "widgets" },
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "schema": { "openAPIV3Schema": schema },
            }],
        },
    })
}

#[tokio::test]
async fn a_runaway_resource_is_refused_alone_until_a_delete_or_a_compaction() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let pki = loopback::create_pki(folder.path())?;
    let quotas = [
        "--prefix-quota=/registry/*/=1Mi",
        "--quota-backend-bytes=67108864",
    ];
    let store = StoreServer::start(&Program::under_test()?, &quotas).await?;
    let flags = [
        format!("--etcd-servers=http://{}", store.endpoint()),
        "--service-cluster-ip-range=10.96.0.0/16".to_owned(),
        "--etcd-compaction-interval=5s".to_owned(),
    ];
    let tenant = Tenant(ApiServer::start(&pki, &flags).await?);
    tenant
        .apply(DEFINITIONS, "widgets.example.com", definition())
        .await?;
    wait_for("the first writes", TIMEOUT, || async {
        tenant.write_others(0).await?;
        tenant
            .widget("held", 0, &["example.com/hold"])
            .await
            .map(Some)
    })
    .await?;

    let refusal = tenant.run_away(|round| format!("widget-{round}")).await?;
    let full = "the keys under /registry/example.com/ would exceed their quota";
    ensure!(refusal.contains(full), "{refusal}");
    tenant.delete("held").await?;
    tenant.delete("widget-0").await?;
    tenant.widget("hot", 0, &[]).await?;

    let refusal = tenant.run_away(|_| "hot".to_owned()).await?;
    let history = "the history of the keys under /registry/example.com/";
    ensure!(refusal.contains(history), "{refusal}");
    wait_for("a compaction ends the refusals", TIMEOUT, || async {
        tenant.widget("hot", WRITES_MAX, &[]).await.map(Some)
    })
    .await
}
