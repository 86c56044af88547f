//! Builds the pods of a restore in place: one fills the staged claim, others read stopped members.

use k8s_openapi::api::core::v1::{Container, Pod, PodSpec};
use kube::ResourceExt;

use super::archive::{ArchiveRestore, archive_restore_pod, volume_restore_pod};
use super::arguments::next_epoch_args;
use super::backup_file::add_flags;
use super::helper::{
    AGENT_BINARY, Destination, GRACE_SECS, Helper, RestoreSource, agent_container,
    backup_restore_pod, empty_volume, helper_pod, in_store_image,
};
use super::pod::{DATA_DIR, DATA_MOUNT, STORE_BINARY, claim_volume, mount};
use super::spread::ignore_store;
use super::{BACKUP_COMPONENT, COMPONENT_LABEL, hash, set_hash};
use crate::cluster::desired::Desired;
use crate::cluster::desired::pod_settings::PodSettings;
use crate::cluster::view::{View, Volume};
use crate::crd::SecretRef;
use crate::crd::labels::{RESTORED_FROM_ANNOTATION, STAGED_FOR_ANNOTATION};

/// The container that checks a data directory.
pub const SURVEY_CONTAINER: &str = "survey";

/// What fills a staged claim.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Fill {
    /// The UID of the StoreRestore.
    pub restore: String,
    pub claim: String,
    pub source: FillSource,
    pub identity: Option<SecretRef>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum FillSource {
    Backup(RestoreSource),
    Archive(Box<ArchiveRestore>),
    /// A stopped member's claim or, with `or_archive`, the store's archive if that is newer.
    Volume {
        claim: String,
        or_archive: bool,
    },
}

/// The pod that restores onto the staged claim and then checks it. It runs once, so that a bad
/// source ends the restore.
pub fn build_fill_pod(view: &View, fill: &Fill) -> Pod {
    let desired = &view.desired;
    let to = Destination {
        claim: &fill.claim,
        owner: &fill.restore,
        cluster_args: next_epoch_args(view),
        identity: fill.identity.as_ref(),
    };
    let mut pod = match &fill.source {
        FillSource::Backup(source) => {
            let mut pod = backup_restore_pod(desired, &to, source);
            let annotations = pod.annotations_mut();
            annotations.insert(RESTORED_FROM_ANNOTATION.to_owned(), source.file.uri());
            pod
        }
        FillSource::Archive(restore) => archive_restore_pod(desired, &to, restore),
        FillSource::Volume { claim, or_archive } => {
            let archive = desired.archive().filter(|_| *or_archive);
            volume_restore_pod(desired, &to, claim, archive)
        }
    };
    add_flags(
        &mut pod,
        view.known_revision().map(|n| format!("--above={n}")),
    );
    let (settings, spec) = (
        desired.pod.for_helper(None),
        pod.spec.get_or_insert_default(),
    );
    let check = survey_container(desired, &settings);
    let restore = std::mem::replace(&mut spec.containers, vec![check]);
    spec.init_containers.get_or_insert_default().extend(restore);
    let volumes = spec.volumes.get_or_insert_default();
    if volumes.iter().all(|volume| volume.name != "scratch") {
        volumes.push(empty_volume("scratch"));
    }
    spec.restart_policy = Some("Never".to_owned());
    spec.topology_spread_constraints = None;
    match &fill.source {
        // The pod must run where a member has run.
        FillSource::Volume { .. } => spec.affinity = settings.spec("Never", GRACE_SECS).affinity,
        // The claim's first pod decides where the volume lies, so it keeps the member's rules. But
        // the old members still run, and may occupy every node that those rules allow.
        _ => ignore_store(spec, &desired.uid),
    }
    as_job(pod, desired, desired.fill_pod(), &fill.restore)
}

/// The pod that reads the claim of a stopped member, and cannot change it.
pub fn build_survey_pod(desired: &Desired, restore: &str, volume: &Volume) -> Pod {
    let settings = desired.pod.for_helper(None);
    let spec = PodSpec {
        init_containers: Some(vec![agent_container(&desired.settings, &settings)]),
        containers: vec![survey_container(desired, &settings)],
        volumes: Some(vec![
            claim_volume("data", &volume.name),
            empty_volume("scratch"),
            empty_volume("agent"),
        ]),
        ..settings.spec("OnFailure", GRACE_SECS)
    };
    let pod = helper_pod(desired, Helper::Restore, String::new(), spec);
    as_job(pod, desired, desired.survey_pod(volume.ordinal), restore)
}

/// The hash of the settings with which a user may mend a pod that does not start.
pub fn job_hash(desired: &Desired) -> String {
    hash(&(&desired.image, &desired.pod))
}

fn survey_container(desired: &Desired, settings: &PodSettings) -> Container {
    Container {
        command: Some(vec![AGENT_BINARY.to_owned()]),
        args: Some(vec![
            "agent".to_owned(),
            "survey".to_owned(),
            format!("--ballast={STORE_BINARY}"),
            format!("--data-dir={DATA_DIR}"),
        ]),
        volume_mounts: Some(vec![
            mount("data", DATA_MOUNT, true),
            // A database of sled is read from a copy.
            mount("scratch", "/tmp", false),
            mount("agent", "/agent", true),
        ]),
        ..in_store_image(SURVEY_CONTAINER, desired, settings)
    }
}

fn as_job(mut pod: Pod, desired: &Desired, name: String, restore: &str) -> Pod {
    pod.metadata.name = Some(name);
    // Members of every release exempt a backup pod from their anti-affinity.
    let labels = pod.labels_mut();
    labels.insert(COMPONENT_LABEL.to_owned(), BACKUP_COMPONENT.to_owned());
    let annotations = pod.annotations_mut();
    annotations.insert(STAGED_FOR_ANNOTATION.to_owned(), restore.to_owned());
    set_hash(&mut pod.metadata, job_hash(desired));
    pod
}
