//! Builds the pods that write, look for, prove and remove the file of a StoreBackup. Pure.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kube::{Resource, ResourceExt};
use serde::{Deserialize, Serialize};

use crate::cluster::build::backup::{BACKUP_CONTAINER, run_pod_name};
pub use crate::cluster::build::backup::{FIND_CONTAINER, REMOVE_CONTAINER, VERIFY_CONTAINER};
use crate::cluster::build::backup_file::{
    BACKUP_MOUNT, BackupFile, SCRATCH_MOUNT, add_flags, grant_identities, grant_identity,
    mount_scratch,
};
use crate::cluster::build::helper::{
    AGENT_BINARY, GRACE_SECS, agent_container, empty_volume, in_operator_image, in_store_image,
};
use crate::cluster::build::neighbours::{keep_undisturbed, skip_in_velero};
use crate::cluster::build::pod::{STORE_BINARY, TLS_MOUNT, mount, secret_volume};
use crate::cluster::build::scratch::size_scratch;
use crate::cluster::build::{BACKUP_COMPONENT, COMPONENT_LABEL, MANAGED_BY_LABEL, hash, set_hash};
use crate::cluster::desired::names::Holder;
use crate::cluster::desired::pod_settings::PodSettings;
use crate::cluster::desired::{Desired, Settings};
use crate::crd::labels::{
    CLUSTER_LABEL, CLUSTER_UID_LABEL, SOURCE_MEMBER_ANNOTATION, VERIFY_REQUEST,
};
use crate::crd::{ExtraMetadata, MemberStatus, StoreBackup};
use crate::objects::{MANAGER, has_label};
use crate::pod_state;
use crate::store::Scheme;

/// Time that one pod gets to remove a file.
pub const REMOVE_DEADLINE_SECS: i64 = 300;

/// What a backup's pods inherit from their store. Recorded as `status.podSettings`.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct Inherited {
    #[serde(flatten)]
    pub pod: PodSettings,
    #[serde(default)]
    pub metadata: ExtraMetadata,
}

impl Inherited {
    pub fn of(desired: &Desired) -> Self {
        Self {
            pod: desired.backup_pod(),
            metadata: desired.metadata.clone(),
        }
    }
}

/// Names for the pod that removes the file. The second is used if another pod has the first.
pub fn remove_pod_names(backup: &StoreBackup) -> [String; 2] {
    [backup.name_any(), backup.uid().unwrap_or_default()].map(|stem| format!("{stem}-remove"))
}

/// Whether `pod` removes this file. Earlier releases gave that pod no owner, but the path is
/// unique.
pub fn removes(pod: &Pod, file: &BackupFile) -> bool {
    has_label(pod, MANAGED_BY_LABEL, MANAGER)
        && pod_state::argument(pod, REMOVE_CONTAINER, "--file") == Some(&file.path())
}

/// The hash of the settings that could keep a backup pod from starting.
pub fn backup_pod_hash(desired: &Desired) -> String {
    hash(&(&desired.image, desired.backup_pod()))
}

/// The pod in which the agent runs the store's `snapshot save` and verifies the result.
pub fn build_backup_pod(
    backup: &StoreBackup,
    file: &BackupFile,
    source: &MemberStatus,
    desired: &Desired,
    cluster_id: &str,
) -> Pod {
    let Inherited {
        pod,
        metadata: mut extra,
    } = Inherited::of(desired);
    extra
        .labels
        .insert(CLUSTER_UID_LABEL.to_owned(), desired.uid.clone());
    extra
        .annotations
        .insert(SOURCE_MEMBER_ANNOTATION.to_owned(), source.name.clone());
    let mut metadata = metadata(backup, run_pod_name(&backup.name_any()), extra);
    set_hash(&mut metadata, backup_pod_hash(desired));
    let mut args = vec![
        "agent".to_owned(),
        "backup".to_owned(),
        format!("--ballast={STORE_BINARY}"),
        format!("--endpoint={}", source.endpoint),
        format!("--cluster-id={cluster_id}"),
        format!("--file={}", file.path()),
    ];
    args.extend(backup.survivor().map(|_| "--without-quorum".to_owned()));
    let mut mounts = vec![
        mount("backup", BACKUP_MOUNT, false),
        mount("agent", "/agent", true),
    ];
    let mut volumes = vec![file.volume(), empty_volume("agent")];
    if Scheme::of(&source.endpoint) == Scheme::Https {
        args.extend([
            format!("--tls={TLS_MOUNT}"),
            "--".to_owned(),
            format!("--cacert={TLS_MOUNT}/ca.crt"),
            format!("--cert={TLS_MOUNT}/tls.crt"),
            format!("--key={TLS_MOUNT}/tls.key"),
        ]);
        mounts.push(mount("tls", TLS_MOUNT, true));
        volumes.push(secret_volume("tls", desired.secret(&Holder::Backup)));
    }
    let agent = Container {
        command: Some(vec![AGENT_BINARY.to_owned()]),
        args: Some(args),
        volume_mounts: Some(mounts),
        ..in_store_image(BACKUP_CONTAINER, desired, &pod)
    };
    let mut pod = file.grant_access(Pod {
        metadata,
        spec: Some(PodSpec {
            init_containers: Some(vec![agent_container(&desired.settings, &pod)]),
            containers: vec![agent],
            volumes: Some(volumes),
            active_deadline_seconds: desired.backup.as_ref().map(|b| b.deadline_secs),
            ..pod.spec("Never", GRACE_SECS)
        }),
        status: None,
    });
    pack_as_named(&mut pod, backup, file);
    pod
}

/// The file's name decides, so a file named as encrypted is never written without a key.
fn pack_as_named(pod: &mut Pod, backup: &StoreBackup, file: &BackupFile) {
    if file.is_packed() {
        mount_scratch(pod);
        add_flags(pod, [format!("--compress-in={SCRATCH_MOUNT}")]);
    }
    if !file.is_encrypted() {
        return;
    }
    add_flags(pod, ["--encrypt".to_owned()]);
    if let Some(keys) = backup.status.as_ref().and_then(|s| s.encryption.as_ref()) {
        grant_identity(pod, &keys.identity_secret_ref);
        let recipients = keys.recipients.iter();
        add_flags(pod, recipients.map(|key| format!("--recipient={key}")));
    }
}

/// The pod in which the agent runs the store's `snapshot prove` on a backup file.
pub fn build_verify_pod(backup: &StoreBackup, file: &BackupFile, desired: &Desired) -> Pod {
    let Inherited {
        pod: settings,
        metadata: mut extra,
    } = Inherited::of(desired);
    let request = backup.annotations().get_key_value(VERIFY_REQUEST);
    (extra.annotations).extend(request.map(|(key, value)| (key.clone(), value.clone())));
    let mut mounts = vec![mount("agent", "/agent", true)];
    let mut volumes = vec![empty_volume("agent")];
    let snapshot = if matches!(file, BackupFile::Claim(_)) {
        mounts.push(mount("backup", BACKUP_MOUNT, true));
        volumes.push(file.volume());
        file.path()
    } else {
        format!("{SCRATCH_MOUNT}/download")
    };
    let agent = Container {
        command: Some(vec![AGENT_BINARY.to_owned()]),
        args: Some(vec!["agent".to_owned(), VERIFY_CONTAINER.to_owned()]),
        volume_mounts: Some(mounts),
        ..in_store_image(VERIFY_CONTAINER, desired, &settings)
    };
    let mut pod = file.grant_access(Pod {
        metadata: metadata(backup, run_pod_name(&backup.name_any()), extra),
        spec: Some(PodSpec {
            init_containers: Some(vec![agent_container(&desired.settings, &settings)]),
            containers: vec![agent],
            volumes: Some(volumes),
            ..settings.spec("Never", GRACE_SECS)
        }),
        status: None,
    });
    let (status, spec) = (backup.status.clone().unwrap_or_default(), &desired.backup);
    mount_scratch(&mut pod);
    let room = spec.as_ref().and_then(|s| s.verify_scratch.as_ref());
    size_scratch(&mut pod, room, None);
    let flags = [
        Some(format!("--ballast={STORE_BINARY}")),
        Some(format!("--snapshot={snapshot}")),
        Some(format!("--scratch-dir={SCRATCH_MOUNT}")),
        status.sha256.map(|hash| format!("--sha256={hash}")),
        status.witness.map(|witness| format!("--witness={witness}")),
    ];
    add_flags(&mut pod, flags.into_iter().flatten());
    // Users can edit the record from which a status is handed back.
    let recorded = status.encryption.as_ref().filter(|_| !status.handed_back);
    let keys = recorded.or_else(|| spec.as_ref()?.encryption.as_ref());
    if let Some(keys) = keys.filter(|_| file.is_encrypted()) {
        grant_identities(&mut pod, &keys.identity_secret_ref, desired);
    }
    pod
}

/// The pod that reports the length of a backup file, or that it is missing.
pub fn build_find_pod(backup: &StoreBackup, file: &BackupFile, desired: &Desired) -> Pod {
    let Inherited {
        pod,
        metadata: extra,
    } = Inherited::of(desired);
    let flag = format!("--file={}", file.path());
    let container = Container {
        volume_mounts: Some(vec![mount("backup", BACKUP_MOUNT, true)]),
        ..in_operator_image(FIND_CONTAINER, Some(flag), &desired.settings, &pod)
    };
    file.grant_access(Pod {
        metadata: metadata(backup, run_pod_name(&backup.name_any()), extra),
        spec: Some(PodSpec {
            containers: vec![container],
            volumes: Some(vec![file.volume()]),
            ..pod.spec("Never", GRACE_SECS)
        }),
        status: None,
    })
}

/// The pod that removes a backup file.
pub fn build_remove_pod(
    backup: &StoreBackup,
    name: String,
    file: &BackupFile,
    inherited: &Inherited,
    settings: &Settings,
) -> Pod {
    let flag = format!("--file={}", file.path());
    let container = Container {
        volume_mounts: Some(vec![mount("backup", BACKUP_MOUNT, false)]),
        ..in_operator_image(REMOVE_CONTAINER, Some(flag), settings, &inherited.pod)
    };
    file.grant_access(Pod {
        // No cluster UID label: deleting the StoreCluster deletes all pods that have it.
        metadata: metadata(backup, name, inherited.metadata.clone()),
        spec: Some(PodSpec {
            containers: vec![container],
            volumes: Some(vec![file.volume()]),
            active_deadline_seconds: Some(REMOVE_DEADLINE_SECS),
            ..inherited.pod.spec("OnFailure", GRACE_SECS)
        }),
        status: None,
    })
}

fn metadata(backup: &StoreBackup, name: String, mut extra: ExtraMetadata) -> ObjectMeta {
    let own = [
        ("app.kubernetes.io/name", "ballast"),
        (MANAGED_BY_LABEL, MANAGER),
        (COMPONENT_LABEL, BACKUP_COMPONENT),
        (CLUSTER_LABEL, &backup.spec.cluster_ref.name),
    ];
    extra
        .labels
        .extend(own.map(|(k, v)| (k.to_owned(), v.to_owned())));
    let mut metadata = ObjectMeta {
        name: Some(name),
        namespace: backup.namespace(),
        owner_references: backup.controller_owner_ref(&()).map(|owner| vec![owner]),
        labels: Some(extra.labels),
        annotations: Some(extra.annotations).filter(|all| !all.is_empty()),
        ..ObjectMeta::default()
    };
    skip_in_velero(&mut metadata);
    keep_undisturbed(&mut metadata);
    metadata
}
