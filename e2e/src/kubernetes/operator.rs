//! Installs the operator, the sample StoreCluster, and a second API server stored in the sample.
//!
//! Every step is idempotent, so `up` can run again.

use std::fs;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kube::api::{Api, DynamicObject, ListParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Client, ResourceExt as _};
use serde_json::Value;

use super::cluster::{Cluster, api_server_name};
use super::node::Node;
use super::{addons, s3};
use crate::images;
use crate::progress::Progress;
use crate::wait::wait_for;
use crate::{paths, tools};

/// The index of the API server that is stored in the sample.
pub const SAMPLE_API_SERVER: u16 = 1;
/// Where the operator is installed.
pub const NAMESPACE: &str = "ballast-system";
/// The store's image has this tag too, so that manifests written for that release still run.
pub const EARLIER_TAG: &str = "0.1.0";
const CHART: &str = "charts/ballast-operator";
const SAMPLE: &str = "docs/samples/storecluster.yaml";

/// The running sample StoreCluster.
pub struct Sample {
    pub name: String,
    /// Its client URL inside the cluster's network namespace.
    pub url: String,
}

/// Installs the operator and the sample, waits for a backup, and starts the second API server.
pub async fn install(cluster: &Cluster, progress: &Progress) -> Result<Sample> {
    progress.stage("Operator");
    install_chart(cluster, progress)?;
    cluster
        .wait_available(NAMESPACE, "ballast-operator", Duration::from_mins(2))
        .await?;

    progress.stage("Sample StoreCluster");
    let manifest = fs::read_to_string(paths::repository().join(SAMPLE)).context(SAMPLE)?;
    addons::apply(&cluster.kubeconfig(0), &manifest)?;
    let manifest: Value = serde_yaml_ng::from_str(&manifest).context(SAMPLE)?;
    let name = manifest["metadata"]["name"]
        .as_str()
        .context("the sample has no name")?
        .to_owned();
    let client = cluster.client(0).await?;
    wait_cluster_ready(&client, &name, Duration::from_mins(3)).await?;

    progress.stage("Its first backup");
    wait_backup(&client, &name, Duration::from_mins(4)).await?;

    progress.stage("A second kube-apiserver on it");
    let url = service_url(&client, &name).await?;
    start_second(cluster, &url).await?;
    Ok(Sample { name, url })
}

/// Imports the images into the nodes, starts the S3 server and installs the chart.
pub fn install_chart(cluster: &Cluster, progress: &Progress) -> Result<()> {
    tools::ensure(&["helm", "s3"], progress)?;
    s3::start(cluster)?;
    s3::create_secret(cluster, "default")?;
    cluster.nodes()?.iter().try_for_each(import_products)?;
    let chart = paths::repository().join(CHART);
    let tag = format!("image.tag={}", images::RELEASE);
    addons::helm(
        &cluster.kubeconfig(0),
        &[
            "upgrade",
            "--install",
            "ballast-operator",
            chart.to_str().context("the clone's path is not UTF-8")?,
            "--namespace",
            NAMESPACE,
            "--create-namespace",
            "--set",
            &tag,
        ],
    )
    .map(|_| ())
}

/// Imports the images of the store and the operator.
pub fn import_products(node: &Node) -> Result<()> {
    for archive in images::products()? {
        node.import(&archive)?;
    }
    tag_store_image(node, EARLIER_TAG)
}

/// Gives the store's image another tag on this node.
pub fn tag_store_image(node: &Node, tag: &str) -> Result<()> {
    let image = |tag| format!("docker.io/library/{}:{tag}", images::STORE_REPOSITORY);
    node.ctr(&[
        "images",
        "tag",
        "--force",
        &image(images::RELEASE),
        &image(tag),
    ])
    .map(drop)
}

/// The API of one of the operator's kinds: `StoreCluster` or `StoreBackup`.
pub fn api(client: Client, kind: &str) -> Api<DynamicObject> {
    let kind = GroupVersionKind::gvk("ballast.dev", "v1alpha1", kind);
    Api::namespaced_with(client, "default", &ApiResource::from_gvk(&kind))
}

/// Whether a condition of the object has this status.
pub fn condition(object: &DynamicObject, kind: &str, status: &str) -> bool {
    let conditions = object.data["status"]["conditions"].as_array();
    conditions
        .into_iter()
        .flatten()
        .any(|c| c["type"] == kind && c["status"] == status)
}

/// Waits until a StoreCluster is Ready. On timeout the error includes its status.
pub async fn wait_cluster_ready(client: &Client, name: &str, timeout: Duration) -> Result<()> {
    let clusters = api(client.clone(), "StoreCluster");
    wait_for(
        &format!("StoreCluster {name} is Ready"),
        timeout,
        || async {
            let object = clusters.get(name).await?;
            anyhow::ensure!(
                condition(&object, "Ready", "True"),
                "{}",
                object.data["status"]
            );
            Ok(Some(()))
        },
    )
    .await
}

/// Waits until a StoreCluster has a backup that succeeded, and returns the backup's name.
pub async fn wait_backup(client: &Client, cluster: &str, timeout: Duration) -> Result<String> {
    let backups = api(client.clone(), "StoreBackup");
    wait_for(
        &format!("StoreCluster {cluster} has a backup"),
        timeout,
        || async {
            let listed = backups.list(&ListParams::default()).await?;
            let mut ours = listed
                .items
                .iter()
                .filter(|backup| backup.data["spec"]["clusterRef"]["name"] == cluster)
                .filter(|backup| condition(backup, "Succeeded", "True"));
            let found = ours.next().map(kube::ResourceExt::name_any);
            anyhow::ensure!(
                found.is_some(),
                "existing backups: {:?}",
                listed
                    .items
                    .iter()
                    .map(|b| (b.name_any(), &b.data["status"]))
                    .collect::<Vec<_>>()
            );
            Ok(found)
        },
    )
    .await
}

/// The URL of the store's client Service. It uses the IP address: only pods can resolve cluster
/// names.
pub async fn service_url(client: &Client, cluster: &str) -> Result<String> {
    use k8s_openapi::api::core::v1::Service;
    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    let service = services.get(&format!("{cluster}-client")).await?;
    let address = service
        .spec
        .and_then(|spec| spec.cluster_ip)
        .context("the Service has no cluster IP")?;
    Ok(format!("http://{address}:2379"))
}

/// Starts an API server on the sample, unless it is running, and checks that it serves requests.
async fn start_second(cluster: &Cluster, store: &str) -> Result<()> {
    let name = api_server_name(SAMPLE_API_SERVER);
    let process = match cluster.process(&name) {
        Ok(process) if process.alive() => process,
        _ => cluster.start_api_server(&name, SAMPLE_API_SERVER, store)?,
    };
    cluster.wait_ready(SAMPLE_API_SERVER, &process).await?;
    let second = cluster.kubeconfig(SAMPLE_API_SERVER);
    wait_for(
        "the second API server answers",
        Duration::from_mins(1),
        || async {
            let namespaces = addons::kubectl(&second, &["get", "namespaces", "-o", "name"], "")?;
            Ok(namespaces.contains("namespace/default").then_some(()))
        },
    )
    .await
}
