//! Builds the pods that write and remove the file of a StoreBackup. Pure.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource, ResourceExt};

use crate::cluster::build::helper::{
    AGENT_BINARY, BACKUP_MOUNT, GRACE_SECS, agent_container, agent_volume, in_operator_image,
    in_store_image,
};
use crate::cluster::build::pod::{STORE_BINARY, claim_volume, mount};
use crate::cluster::build::settings::PodSettings;
use crate::cluster::build::{
    CLUSTER_LABEL, CLUSTER_UID_LABEL, COMPONENT_LABEL, MANAGED_BY_LABEL, hash, set_hash,
};
use crate::cluster::validate::{Desired, Settings};
use crate::crd::{BackupLocation, StoreBackup};
use crate::objects::{MANAGER, has_label};
use crate::pod_state;

/// The container that writes the file.
pub const BACKUP_CONTAINER: &str = "backup";
/// The container that removes the file; also the agent's subcommand.
pub const REMOVE_CONTAINER: &str = "remove";

/// Name of the pod that writes the file.
pub fn run_pod_name(backup: &str) -> String {
    format!("{backup}-run")
}

/// Names for the pod that removes the file. The second is used if another pod has the first.
pub fn remove_pod_names(backup: &StoreBackup) -> [String; 2] {
    [backup.name_any(), backup.uid().unwrap_or_default()].map(|stem| format!("{stem}-remove"))
}

/// Whether `pod` removes this file. That pod has no owner, but the path contains the backup's UID.
pub fn removes(pod: &Pod, location: &BackupLocation) -> bool {
    let file = format!("{BACKUP_MOUNT}/{}", location.path);
    has_label(pod, MANAGED_BY_LABEL, MANAGER)
        && pod_state::argument(pod, REMOVE_CONTAINER, "--file") == Some(&file)
}

/// The pod in which the agent runs the store's `snapshot save` and verifies the result.
pub fn build_backup_pod(backup: &StoreBackup, location: &BackupLocation, desired: &Desired) -> Pod {
    let pod = desired.backup_pod();
    let name = run_pod_name(&backup.name_any());
    let mut metadata = metadata(backup, name, Some(desired.uid.clone()));
    metadata.owner_references = backup.controller_owner_ref(&()).map(|owner| vec![owner]);
    set_hash(&mut metadata, hash(&(&desired.image, &pod)));
    let backup = Container {
        command: Some(vec![AGENT_BINARY.to_owned()]),
        args: Some(vec![
            "agent".to_owned(),
            "backup".to_owned(),
            format!("--ballast={STORE_BINARY}"),
            format!("--endpoint={}", desired.endpoint(false)),
            format!("--file={BACKUP_MOUNT}/{}", location.path),
        ]),
        volume_mounts: Some(vec![
            mount("backup", BACKUP_MOUNT, false),
            mount("agent", "/agent", true),
        ]),
        ..in_store_image(BACKUP_CONTAINER, desired, &pod)
    };
    let volumes = vec![
        claim_volume("backup", &location.claim_name, false),
        agent_volume(),
    ];
    Pod {
        metadata,
        spec: Some(PodSpec {
            init_containers: Some(vec![agent_container(&desired.settings, &pod)]),
            containers: vec![backup],
            volumes: Some(volumes),
            active_deadline_seconds: desired.backup.as_ref().map(|b| b.deadline_secs),
            ..pod.spec("Never", GRACE_SECS)
        }),
        status: None,
    }
}

/// The pod that removes a backup file.
///
/// It has no owner: its StoreBackup is being deleted, and a foreground deletion would delete the
/// pod before it has run.
pub fn build_remove_pod(
    backup: &StoreBackup,
    name: String,
    location: &BackupLocation,
    pod: &PodSettings,
    settings: &Settings,
) -> Pod {
    let file = format!("--file={BACKUP_MOUNT}/{}", location.path);
    let container = Container {
        volume_mounts: Some(vec![mount("backup", BACKUP_MOUNT, false)]),
        ..in_operator_image(REMOVE_CONTAINER, file, settings, pod)
    };
    Pod {
        // No cluster UID label: deleting the StoreCluster deletes all pods that have it.
        metadata: metadata(backup, name, None),
        spec: Some(PodSpec {
            containers: vec![container],
            volumes: Some(vec![claim_volume("backup", &location.claim_name, false)]),
            active_deadline_seconds: Some(120),
            ..pod.spec("OnFailure", GRACE_SECS)
        }),
        status: None,
    }
}

fn metadata(backup: &StoreBackup, name: String, cluster_uid: Option<String>) -> ObjectMeta {
    let mut labels: BTreeMap<String, String> = [
        ("app.kubernetes.io/name", "ballast"),
        (MANAGED_BY_LABEL, MANAGER),
        (COMPONENT_LABEL, "backup"),
        (CLUSTER_LABEL, &backup.spec.cluster_ref.name),
    ]
    .map(|(k, v)| (k.to_owned(), v.to_owned()))
    .into();
    if let Some(uid) = cluster_uid {
        labels.insert(CLUSTER_UID_LABEL.to_owned(), uid);
    }
    ObjectMeta {
        name: Some(name),
        namespace: backup.namespace(),
        labels: Some(labels),
        ..ObjectMeta::default()
    }
}
