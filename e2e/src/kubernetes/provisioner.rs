//! Provisions, expands and deletes the volumes of one node: the hidden subcommand `provision`.
//!
//! Each claim gets a file system of its own as a `local` volume. The provisioner runs on its node,
//! so the mounts end with the node. For a claim of the class `movable` it only creates the disk.

use std::path::PathBuf;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::StreamExt as _;
use k8s_openapi::api::core::v1::{PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::api::{Api, DeleteParams, Patch, PatchParams, PostParams};
use kube::config::{KubeConfigOptions, Kubeconfig};
use kube::runtime::{WatchStreamExt as _, watcher};
use kube::{Client, Config, ResourceExt as _};
use serde_json::json;

use super::movable;
use crate::host::command;
use crate::host::volume;

/// The `provisioner` field of the StorageClasses.
const PROVISIONER: &str = "ballast.dev/e2e-local";
const HOSTNAME_LABEL: &str = "kubernetes.io/hostname";
/// The watches restart this often, which retries whatever has failed.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Debug, clap::Args)]
pub struct Provisioner {
    #[arg(long)]
    kubeconfig: PathBuf,
    #[arg(long)]
    node: String,
    /// Holds the volumes.
    #[arg(long)]
    folder: PathBuf,
    /// Holds the disks that all nodes can attach.
    #[arg(long)]
    movable_folder: PathBuf,
}

impl Provisioner {
    /// Serves claims until it is killed.
    pub async fn run(&self) -> Result<()> {
        let config = Kubeconfig::read_from(&self.kubeconfig)?;
        let config = Config::from_custom_kubeconfig(config, &KubeConfigOptions::default()).await?;
        let client = Client::try_from(config)?;
        loop {
            let all = watcher::Config::default();
            let own = all
                .clone()
                .labels(&format!("{HOSTNAME_LABEL}={}", self.node));
            let claims = watcher(Api::all(client.clone()), all).default_backoff();
            let claims = claims
                .applied_objects()
                .then(async |claim| self.serve(&client, &claim?).await);
            let volumes = watcher(Api::all(client.clone()), own).default_backoff();
            let volumes = volumes
                .applied_objects()
                .then(async |volume| self.reclaim(&client, &volume?).await);
            let work = futures::stream::select(claims, volumes).for_each(async |result| {
                if let Err(error) = result {
                    tracing::warn!("failed to reconcile volumes; retrying: {error:#}");
                }
            });
            let _ = tokio::time::timeout(RESYNC_INTERVAL, Box::pin(work)).await;
        }
    }

    /// Creates or expands the volume of a claim that the scheduler has assigned to this node.
    async fn serve(&self, client: &Client, claim: &PersistentVolumeClaim) -> Result<()> {
        let annotated = |name: &str, value: &str| {
            let found = claim
                .annotations()
                .get(&format!("volume.kubernetes.io/{name}"));
            found.is_some_and(|found| found == value)
        };
        let can_move = annotated("storage-provisioner", movable::DRIVER);
        let is_ours = can_move || annotated("storage-provisioner", PROVISIONER);
        if !is_ours || !annotated("selected-node", &self.node) {
            return Ok(());
        }
        let spec = claim.spec.clone().unwrap_or_default();
        let size = spec
            .resources
            .and_then(|resources| resources.requests?.remove("storage"));
        let size = size.context("the claim requests no storage size")?;
        let Some(volume) = spec.volume_name else {
            return self.provision(client, claim, &size, can_move).await;
        };
        let capacity = claim
            .status
            .as_ref()
            .and_then(|status| status.capacity.as_ref()?.get("storage"));
        if capacity.is_some_and(|capacity| *capacity != size) {
            volume::grow(&self.folder.join(&volume), bytes(&size)?)?;
            let params = PatchParams::default();
            let patch =
                |part: &str| Patch::Merge(json!({ part: { "capacity": { "storage": size } } }));
            let volumes: Api<PersistentVolume> = Api::all(client.clone());
            volumes.patch(&volume, &params, &patch("spec")).await?;
            let namespace = claim.namespace().unwrap_or_default();
            let claims: Api<PersistentVolumeClaim> = Api::namespaced(client.clone(), &namespace);
            claims
                .patch_status(&claim.name_any(), &params, &patch("status"))
                .await?;
        }
        Ok(())
    }

    async fn provision(
        &self,
        client: &Client,
        claim: &PersistentVolumeClaim,
        size: &Quantity,
        can_move: bool,
    ) -> Result<()> {
        let uid = claim.uid().context("the claim has no uid")?;
        let name = format!("pvc-{uid}");
        let spec = claim.spec.clone().unwrap_or_default();
        let mut volume = json!({
            "metadata": {
                "name": name,
                "labels": { HOSTNAME_LABEL: self.node },
                "annotations": { "pv.kubernetes.io/provisioned-by": PROVISIONER },
            },
            "spec": {
                "capacity": { "storage": size },
                "accessModes": spec.access_modes,
                "persistentVolumeReclaimPolicy": "Delete",
                "storageClassName": spec.storage_class_name,
                "claimRef": {
                    "apiVersion": "v1",
                    "kind": "PersistentVolumeClaim",
                    "namespace": claim.namespace(),
                    "name": claim.name_any(),
                    "uid": uid,
                },
            },
        });

        if can_move {
            volume::create_unmounted(&self.movable_folder.join(&name), bytes(size)?)?;
            volume["spec"]["flexVolume"] = json!({ "driver": movable::DRIVER });
        } else {
            let path = self.folder.join(&name);
            volume::create(&path, bytes(size)?)?;
            let here = json!({ "key": HOSTNAME_LABEL, "operator": "In", "values": [self.node] });
            let terms = json!({ "nodeSelectorTerms": [{ "matchExpressions": [here] }] });
            volume["spec"]["local"] = json!({ "path": path });
            volume["spec"]["nodeAffinity"] = json!({ "required": terms });
        }

        let volume: PersistentVolume = serde_json::from_value(volume)?;
        let volumes: Api<PersistentVolume> = Api::all(client.clone());
        match volumes.create(&PostParams::default(), &volume).await {
            // An earlier event created the volume, and it is not bound yet.
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(()),
            result => result.map(drop).context("creating the volume"),
        }
    }

    /// Deletes a volume whose claim is gone.
    async fn reclaim(&self, client: &Client, volume: &PersistentVolume) -> Result<()> {
        let phase = volume
            .status
            .as_ref()
            .and_then(|status| status.phase.as_deref());
        let policy = volume
            .spec
            .as_ref()
            .and_then(|spec| spec.persistent_volume_reclaim_policy.as_deref());
        if (phase, policy) == (Some("Released"), Some("Delete"))
            && volume.metadata.deletion_timestamp.is_none()
        {
            let name = volume.name_any();
            volume::remove(&self.folder.join(&name))?;
            volume::remove(&self.movable_folder.join(&name))?;
            let volumes: Api<PersistentVolume> = Api::all(client.clone());
            volumes.delete(&name, &DeleteParams::default()).await?;
        }
        Ok(())
    }
}

/// `numfmt` knows the same suffixes as Kubernetes, except that it writes `k` as `K`.
fn bytes(size: &Quantity) -> Result<u64> {
    let size = size.0.replace('k', "K");
    let number = command::stdout(Command::new("numfmt").args(["--from=auto", &size]))?;
    Ok(number.trim().parse()?)
}
