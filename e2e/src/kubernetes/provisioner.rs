//! Provisions node-local volumes: the hidden subcommand `provision`.
//!
//! Each claim gets a directory on the node as a `local` volume. Kubernetes' own host-path
//! provisioner would create directories that only root can write to, and volumes without node
//! affinity.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result};
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use kube::api::{Api, DeleteParams, ListParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::{Client, Config, ResourceExt as _};
use serde_json::json;

/// The `provisioner` field of the StorageClass.
const PROVISIONER: &str = "ballast.dev/e2e-local";
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Serves claims until it is killed. Volumes go under `folder`, which has the same path on the
/// node.
pub async fn run(kubeconfig: &Path, class: &str, folder: &Path) -> Result<()> {
    let config = Kubeconfig::read_from(kubeconfig)?;
    let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await?;
    let client = Client::try_from(config)?;
    loop {
        // Polling is simpler than watching and cannot miss a change. Errors are expected, because
        // tests kill the API server.
        if let Err(error) = reconcile(&client, class, folder).await {
            tracing::warn!("failed to reconcile volumes; retrying: {error:#}");
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

async fn reconcile(client: &Client, class: &str, folder: &Path) -> Result<()> {
    let claims: Api<PersistentVolumeClaim> = Api::all(client.clone());
    for claim in claims.list(&ListParams::default()).await? {
        let spec = claim.spec.clone().unwrap_or_default();
        let waiting =
            spec.volume_name.is_none() && spec.storage_class_name.as_deref() == Some(class);
        if let (true, Some(node)) = (waiting, selected_node(&claim)) {
            provision(client, class, folder, &claim, &node)
                .await
                .context(claim.name_any())?;
        }
    }
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    for volume in volumes.list(&ListParams::default()).await? {
        let spec = volume.spec.clone().unwrap_or_default();
        let released = volume
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref())
            == Some("Released");
        let ours = spec.storage_class_name.as_deref() == Some(class);
        if ours && released && spec.persistent_volume_reclaim_policy.as_deref() == Some("Delete") {
            let path = spec.local.context("the volume is not local")?.path;
            match fs::remove_dir_all(&path) {
                Err(error) if error.kind() != std::io::ErrorKind::NotFound => {
                    return Err(error.into());
                }
                _ => {
                    volumes
                        .delete(&volume.name_any(), &DeleteParams::default())
                        .await?
                }
            };
        }
    }
    Ok(())
}

/// The node the scheduler chose for the first pod that uses the claim.
fn selected_node(claim: &PersistentVolumeClaim) -> Option<String> {
    claim
        .annotations()
        .get("volume.kubernetes.io/selected-node")
        .cloned()
}

async fn provision(
    client: &Client,
    class: &str,
    folder: &Path,
    claim: &PersistentVolumeClaim,
    node: &str,
) -> Result<()> {
    let uid = claim.uid().context("the claim has no uid")?;
    let name = format!("pvc-{uid}");
    let path: PathBuf = folder.join(&name);
    fs::create_dir_all(&path)?;
    let spec = claim.spec.clone().unwrap_or_default();
    let size = spec.resources.and_then(|resources| resources.requests);
    let size = size
        .and_then(|requests| requests.get("storage").cloned())
        .context("the claim requests no storage size")?;
    let volume: PersistentVolume = serde_json::from_value(json!({
        "metadata": {
            "name": name,
            "annotations": { "pv.kubernetes.io/provisioned-by": PROVISIONER },
        },
        "spec": {
            "capacity": { "storage": size },
            "accessModes": spec.access_modes.unwrap_or_default(),
            "persistentVolumeReclaimPolicy": "Delete",
            "storageClassName": class,
            "local": { "path": path },
            "claimRef": {
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "namespace": claim.namespace(),
                "name": claim.name_any(),
                "uid": uid,
            },
            "nodeAffinity": { "required": { "nodeSelectorTerms": [{ "matchExpressions": [
                { "key": "kubernetes.io/hostname", "operator": "In", "values": [node] },
            ] }] } },
        },
    }))?;
    let volumes: Api<PersistentVolume> = Api::all(client.clone());
    match volumes.create(&PostParams::default(), &volume).await {
        // An earlier pass created the volume, and it is not bound yet.
        Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
        result => result.map(|_| ()).context("creating the volume"),
    }
}
