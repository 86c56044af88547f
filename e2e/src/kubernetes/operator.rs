//! Installs the operator with its images, and waits for its objects.

use std::net::IpAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_packaging::image::Image;
use ballast_packaging::{RELEASE, STORE_REPOSITORY};
use k8s_openapi::api::core::v1::Service;
use kube::api::{Api, DynamicObject, ListParams};
use kube::core::{ApiResource, GroupVersionKind};
use kube::{Client, ResourceExt as _};

use super::cluster::Cluster;
use super::node::Node;
use super::{addons, failing_pods, s3};
use crate::host::{paths, tools};
use crate::images;
use crate::progress::Progress;
use crate::wait::wait_for;

/// Where the operator is installed.
pub const NAMESPACE: &str = "ballast-system";
const CHART: &str = "charts/ballast-operator";

/// Starts the S3 server, installs or upgrades the chart, and waits for the operator.
pub async fn install(cluster: &Cluster, progress: &Progress) -> Result<()> {
    progress.stage("S3 server and operator");
    tools::ensure(&["helm", "s3"], progress)?;
    s3::start(cluster)?;
    s3::create_secret(cluster, "default")?;
    cluster
        .initial_nodes()?
        .iter()
        .try_for_each(import_products)?;
    install_chart(cluster).await
}

/// Installs the operator's chart, once the nodes have its image.
pub async fn install_chart(cluster: &Cluster) -> Result<()> {
    let chart = paths::repository().join(CHART);
    let tag = format!("image.tag={RELEASE}");
    let installed = addons::helm(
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
            // The operator shares two cores with all members, and may be an unoptimised build.
            "--set=resources.requests.cpu=300m",
        ],
    );
    failing_pods::explain(&cluster.client(0).await?, installed).await?;

    cluster
        .wait_available(NAMESPACE, "ballast-operator", Duration::from_mins(2))
        .await
}

/// Imports one of the harness's programs as the image `ballast.dev/e2e/<program>:1`.
pub fn import_tool(cluster: &Cluster, program: &str) -> Result<()> {
    let reference = format!("ballast.dev/e2e/{program}:1");
    let archive = images::cached(&Image::of_program(&reference, &tools::path(program)?, &[])?)?;
    cluster
        .initial_nodes()?
        .iter()
        .try_for_each(|node| node.import(&archive))
}

/// Imports the images of the store and the operator.
pub fn import_products(node: &Node) -> Result<()> {
    for archive in images::products()? {
        node.import(&archive)?;
    }
    Ok(())
}

/// Gives the store's image another tag on this node.
pub fn tag_store_image(node: &Node, tag: &str) -> Result<()> {
    let image = |tag| format!("docker.io/library/{STORE_REPOSITORY}:{tag}");
    node.ctr(&["images", "tag", "--force", &image(RELEASE), &image(tag)])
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

/// Waits until a StoreCluster and all its members are ready. A timeout reports its status.
pub async fn wait_cluster_ready(client: &Client, name: &str, timeout: Duration) -> Result<()> {
    let clusters = api(client.clone(), "StoreCluster");
    wait_for(
        &format!("StoreCluster {name} is Ready"),
        timeout,
        || async {
            let object = clusters.get(name).await?;
            anyhow::ensure!(
                condition(&object, "Ready", "True")
                    && object.data["status"]["readyReplicas"] == object.data["spec"]["replicas"],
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

/// The cluster IP of a Service in the default namespace. Only pods can resolve its name.
pub async fn service_address(client: &Client, name: &str) -> Result<IpAddr> {
    let services: Api<Service> = Api::namespaced(client.clone(), "default");
    let address = services
        .get(name)
        .await?
        .spec
        .and_then(|spec| spec.cluster_ip);
    Ok(address.context("the Service has no cluster IP")?.parse()?)
}
