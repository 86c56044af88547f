//! Builds a store's helper pods: they restore a backup or test a bucket.
//!
//! The store's image has one static binary and no shell. Backups and restores therefore run the
//! agent (`agent/`), which an init container copies from the operator's image to an empty volume.

use k8s_openapi::api::core::v1::{Container, EmptyDirVolumeSource, Pod, PodSpec, Volume};
use kube::ResourceExt;

use super::arguments::cluster_args;
use super::backup_file::{
    BACKUP_MOUNT, BackupFile, SCRATCH_MOUNT, add_flags, bucket_hash, grant_identities,
    mount_scratch,
};
use super::neighbours::{keep_undisturbed, skip_in_velero};
use super::pod::{DATA_DIR, DATA_MOUNT, STORE_BINARY, claim_volume, container, mount};
use super::scratch::DISK;
use super::{COMPONENT_LABEL, hash, owned, set_hash};
use crate::agent::TERMINATION_LOG;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::desired::pod_settings::PodSettings;
use crate::cluster::desired::{Desired, Settings};
use crate::cluster::view::View;
use crate::crd::labels::RESTORED_REVISION_ANNOTATION;
use crate::crd::{BucketTarget, SecretRef, StoreBackup};
use crate::pod_state;

/// The init container that copies the agent into a helper pod.
pub const AGENT_CONTAINER: &str = "agent";
/// Path of the binary in the operator's image.
const OPERATOR_BINARY: &str = "/usr/local/bin/ballast-operator";
/// Path of the agent's copy in a helper pod.
pub const AGENT_BINARY: &str = "/agent/ballast-agent";
/// Termination grace period of helper pods, which have no state to save.
pub const GRACE_SECS: i64 = 5;

/// The kind of a helper pod.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Helper {
    Restore,
    Check,
    Bucket,
    Mirror,
}

impl Helper {
    /// Name of its container, and its component label.
    pub fn name(self) -> &'static str {
        match self {
            Self::Restore => "restore",
            Self::Check => "check",
            Self::Bucket => "bucket",
            Self::Mirror => "mirror",
        }
    }

    pub fn pod_name(self, desired: &Desired) -> String {
        format!("{}-{}", desired.name, self.name())
    }
}

/// A completed backup that can be restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RestoreSource {
    pub file: BackupFile,
    /// The hash and the revision are known only from a StoreBackup.
    pub sha256: Option<String>,
    pub revision: Option<i64>,
    pub bump_revision: i64,
}

/// The volume that a restore fills, and the member that it makes.
pub(super) struct Destination<'a> {
    pub claim: &'a str,
    /// The UID of the object that asks for the restore. No other data on the volume is accepted.
    pub owner: &'a str,
    pub cluster_args: [String; 3],
    /// The Secret that decrypts the source.
    pub identity: Option<&'a SecretRef>,
}

impl<'a> Destination<'a> {
    pub(super) fn of_new_store(view: &'a View, claim: &'a str) -> Self {
        let (desired, backup) = (&view.desired, view.backups.restore_source.as_deref());
        let named = (desired.restore.as_ref()).and_then(|spec| spec.identity_secret_ref.as_ref());
        Self {
            claim,
            owner: &desired.uid,
            cluster_args: cluster_args(view, Ordinal::FIRST),
            identity: identity_for(desired, named, backup),
        }
    }
}

/// The pod that restores the data volume. It is separate so that the member's pod never mounts the
/// backup volume. It is scheduled like the member, because a claim's first pod decides where the
/// volume is provisioned.
pub fn build_restore_pod(view: &View, claim: &str, source: &RestoreSource) -> Pod {
    backup_restore_pod(
        &view.desired,
        &Destination::of_new_store(view, claim),
        source,
    )
}

pub(super) fn backup_restore_pod(
    desired: &Desired,
    to: &Destination<'_>,
    source: &RestoreSource,
) -> Pod {
    let file = &source.file;
    let settings = restore_settings(desired, file);
    let (expectation, identity) = match &source.sha256 {
        Some(sha256) => (format!("--sha256={sha256}"), sha256.clone()),
        None => (format!("--report={TERMINATION_LOG}"), hash(&file.uri())),
    };
    let mut args = vec![
        "agent".to_owned(),
        "restore".to_owned(),
        format!("--ballast={STORE_BINARY}"),
        format!("--snapshot={}", file.path()),
        expectation,
        format!("--data-dir={DATA_DIR}"),
        format!("--mark={}/{identity}", to.owner),
        "--".to_owned(),
        format!("--name={}", desired.member_name(Ordinal::FIRST)),
        format!("--bump-revision={}", source.bump_revision),
        "--mark-compacted".to_owned(),
    ];
    args.extend(to.cluster_args.clone());
    let restore = Container {
        command: Some(vec![AGENT_BINARY.to_owned()]),
        args: Some(args),
        volume_mounts: Some(vec![
            mount("data", DATA_MOUNT, false),
            mount("backup", BACKUP_MOUNT, matches!(file, BackupFile::Claim(_))),
            mount("agent", "/agent", true),
        ]),
        ..in_store_image(Helper::Restore.name(), desired, &settings)
    };
    let spec = PodSpec {
        init_containers: Some(vec![agent_container(&desired.settings, &settings)]),
        containers: vec![restore],
        volumes: Some(vec![
            claim_volume("data", to.claim),
            file.volume(),
            empty_volume("agent"),
        ]),
        ..desired.pod.spec("OnFailure", GRACE_SECS)
    };
    let mut pod = file.grant_access(helper_pod(desired, Helper::Restore, String::new(), spec));
    // The claim is mounted read-only.
    if matches!(file, BackupFile::Claim(_)) && file.is_packed() {
        mount_scratch(&mut pod);
        add_flags(&mut pod, [format!("--scratch-dir={SCRATCH_MOUNT}")]);
    }
    if let Some(secret) = to.identity {
        grant_identities(&mut pod, secret, desired);
    }
    set_hash(&mut pod.metadata, hash(&pod.spec));
    if let Some(revision) = source.revision {
        pod.annotations_mut().insert(
            RESTORED_REVISION_ANNOTATION.to_owned(),
            revision.to_string(),
        );
    }
    pod
}

/// The Secret that decrypts a restore's source: the named one, the backup's, or the store's.
pub fn identity_for<'a>(
    desired: &'a Desired,
    named: Option<&'a SecretRef>,
    backup: Option<&'a StoreBackup>,
) -> Option<&'a SecretRef> {
    let encryption = match backup {
        Some(backup) => backup.status.as_ref().and_then(|s| s.encryption.as_ref()),
        None => desired.backup.as_ref().and_then(|b| b.encryption.as_ref()),
    };
    named.or(encryption.map(|keys| &keys.identity_secret_ref))
}

/// A member's settings, but with a backup pod's room for a downloaded or unpacked copy.
pub(super) fn restore_settings(desired: &Desired, file: &BackupFile) -> PodSettings {
    let mut settings = desired.pod.clone();
    if matches!(file, BackupFile::Object { .. }) || file.is_packed() {
        let backup = desired.backup_pod().resources.unwrap_or_default();
        let mut own = settings.resources.take().unwrap_or_default();
        for (to, from) in [
            (&mut own.requests, backup.requests),
            (&mut own.limits, backup.limits),
        ] {
            let mut all = to.take().unwrap_or_default();
            all.remove(DISK);
            all.extend(from.unwrap_or_default().remove_entry(DISK));
            *to = Some(all).filter(|all| !all.is_empty());
        }
        settings.resources = Some(own).filter(|own| own.requests.is_some() || own.limits.is_some());
    }
    settings
}

/// The revision that a finished restore pod restored: the StoreBackup's, or the one it reported.
pub fn restored_revision(pod: &Pod) -> Option<&String> {
    let reported = || {
        pod_state::exit(pod, Helper::Restore.name())?
            .message
            .as_ref()
    };
    pod.annotations()
        .get(RESTORED_REVISION_ANNOTATION)
        .or_else(reported)
}

/// The pod that tests a bucket, in the folder that the store's backups go to.
pub fn build_bucket_pod(desired: &Desired, bucket: &BucketTarget) -> Pod {
    let key = bucket.key(&format!("{}/access-check", desired.bucket_folder()));
    BackupFile::object(bucket, key).grant_access(bucket_pod(desired, bucket_hash(bucket)))
}

/// The pod that looks beside the store's folder for the archives of earlier stores of its name.
pub fn build_search_pod(desired: &Desired, bucket: &BucketTarget) -> Pod {
    let mut pod = bucket_pod(desired, search_hash(bucket));
    add_flags(&mut pod, ["--search".to_owned()]);
    BackupFile::object(bucket, bucket.key(&desired.bucket_folder())).grant_access(pod)
}

/// Tells the pod of a search from that of a test, which has the same name.
pub fn search_hash(bucket: &BucketTarget) -> String {
    format!("search-{}", bucket_hash(bucket))
}

fn bucket_pod(desired: &Desired, hash: String) -> Pod {
    let settings = desired.backup_pod();
    let agent = in_operator_image(Helper::Bucket.name(), None, &desired.settings, &settings);
    let spec = PodSpec {
        containers: vec![agent],
        ..settings.spec("Never", GRACE_SECS)
    };
    helper_pod(desired, Helper::Bucket, hash, spec)
}

/// A helper pod that is out of date when its `hash` changes.
pub fn helper_pod(desired: &Desired, helper: Helper, hash: String, spec: PodSpec) -> Pod {
    let mut metadata = owned(desired, helper.pod_name(desired));
    let labels = metadata.labels.get_or_insert_default();
    // Keeps the pod out of the Services and of anti-affinity rules among the members.
    labels.insert(COMPONENT_LABEL.to_owned(), helper.name().to_owned());
    labels.remove("app.kubernetes.io/instance");
    skip_in_velero(&mut metadata);
    if helper == Helper::Restore {
        keep_undisturbed(&mut metadata);
    }
    set_hash(&mut metadata, hash);
    Pod {
        metadata,
        spec: Some(spec),
        status: None,
    }
}

/// A container of the store's image, without a command.
pub fn in_store_image(name: &str, desired: &Desired, pod: &PodSettings) -> Container {
    container(name, &desired.image, desired.pull_policy, pod)
}

/// A container of the operator's image that runs `agent <verb> <flag>`.
pub fn in_operator_image(
    verb: &str,
    flag: Option<String>,
    settings: &Settings,
    pod: &PodSettings,
) -> Container {
    Container {
        command: Some(vec![OPERATOR_BINARY.to_owned()]),
        args: Some(
            ["agent", verb]
                .map(str::to_owned)
                .into_iter()
                .chain(flag)
                .collect(),
        ),
        ..container(
            verb,
            &settings.agent_image,
            &settings.agent_pull_policy,
            pod,
        )
    }
}

/// The init container that copies the agent to the shared volume.
pub fn agent_container(settings: &Settings, pod: &PodSettings) -> Container {
    Container {
        name: AGENT_CONTAINER.to_owned(),
        volume_mounts: Some(vec![mount("agent", "/agent", false)]),
        ..in_operator_image(
            "install",
            Some(format!("--to={AGENT_BINARY}")),
            settings,
            pod,
        )
    }
}

/// A volume that lasts as long as its pod.
pub fn empty_volume(name: &str) -> Volume {
    Volume {
        name: name.to_owned(),
        empty_dir: Some(EmptyDirVolumeSource::default()),
        ..Volume::default()
    }
}
