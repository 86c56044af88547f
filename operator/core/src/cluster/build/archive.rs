//! Builds the pod of a store's archiver, and the pods that run `ballast restore`.

use k8s_openapi::api::core::v1::{Container, EnvVar, Pod, PodSpec, Toleration};
use kube::ResourceExt;
use serde_json::json;

use super::backup_file::{
    BackupFile, SCRATCH_MOUNT, add_flags, bucket_flags, mount_bucket, mount_identity,
};
use super::helper::{
    AGENT_BINARY, Destination, GRACE_SECS, Helper, agent_container, empty_volume, helper_pod,
    in_store_image, restore_settings,
};
use super::inputs::PodInputs;
use super::neighbours::{allow_eviction, skip_in_velero};
use super::pod::{
    DATA_DIR, DATA_MOUNT, STORE_BINARY, TLS_MOUNT, add_volume, claim_volume, container, mount,
    mount_tls, port, probe, variable,
};
use super::scratch::size_for_archive;
use super::{BACKUP_COMPONENT, COMPONENT_LABEL, hash, owned, set_hash};
use crate::agent::{ArchiveNote, TERMINATION_LOG};
use crate::cluster::desired::names::{Holder, METRICS_PORT, Ordinal, member_port};
use crate::cluster::desired::pod_settings::PodSettings;
use crate::cluster::desired::{Desired, DesiredArchive};
use crate::cluster::view::View;
use crate::crd::labels::ARCHIVER_LABEL;
use crate::crd::{ArchiveSource, BucketTarget, StoreClusterStatus};
use crate::store::Scheme;

/// The container that runs a command of `ballast archive`.
pub const ARCHIVE_CONTAINER: &str = "archive";
/// Mount point of the stopped member's claim that a restore reads.
const SOURCE_MOUNT: &str = "/source";
/// Time for the upload of the last changes.
const ARCHIVER_GRACE_SECS: i64 = 15;
/// Kubernetes' default would leave the archive without a writer for five minutes.
const LOST_NODE_SECS: i64 = 10;

/// The image and the settings of a pod that runs `ballast archive`.
pub struct Runner {
    pub image: String,
    pub pull_policy: String,
    pub settings: PodSettings,
}

impl Runner {
    /// What all members last ran. An update thus reaches the archiver last, and one that cannot
    /// run never does.
    pub fn of(desired: &Desired, status: &StoreClusterStatus) -> Self {
        let inputs = PodInputs::stable(status).unwrap_or_else(|| PodInputs::of(desired));
        let resources = desired.archive().and_then(|a| a.resources.clone());
        Self {
            image: inputs.image,
            pull_policy: inputs.pull_policy,
            settings: PodSettings {
                image_pull_secrets: desired.pod.image_pull_secrets.clone(),
                ..inputs.pod.for_helper(resources)
            },
        }
    }

    /// A pod without metadata that runs `ballast archive <verb> <flags>` on the bucket, once.
    pub fn pod(
        &self,
        verb: &str,
        flags: Vec<String>,
        bucket: &BucketTarget,
        archive: Option<&DesiredArchive>,
    ) -> Pod {
        let container = Container {
            command: Some(vec![STORE_BINARY.to_owned()]),
            args: Some(vec!["archive".to_owned(), verb.to_owned()]),
            env: Some(scratch_variable()),
            volume_mounts: Some(vec![mount("scratch", SCRATCH_MOUNT, false)]),
            ..container(
                ARCHIVE_CONTAINER,
                &self.image,
                &self.pull_policy,
                &self.settings,
            )
        };
        let mut pod = Pod {
            spec: Some(PodSpec {
                containers: vec![container],
                volumes: Some(vec![empty_volume("scratch")]),
                ..self.settings.spec("Never", GRACE_SECS)
            }),
            ..Pod::default()
        };
        add_flags(&mut pod, flags.into_iter().chain(bucket_flags(bucket)));
        mount_bucket(&mut pod, bucket);
        size_for_archive(&mut pod, archive);
        pod
    }
}

fn scratch_variable() -> Vec<EnvVar> {
    vec![variable("BALLAST_ARCHIVE_SCRATCH_DIR", SCRATCH_MOUNT)]
}

/// The pod that runs `ballast archive run`. Any change to it replaces it.
pub fn build_archiver(view: &View, archive: &DesiredArchive) -> Pod {
    let desired = &view.desired;
    let runner = Runner::of(desired, &view.last_status);
    let flags = archiver_flags(view, archive);
    let mut pod = runner.pod("run", flags, &archive.bucket, Some(archive));
    if let Some(keys) = desired.backup.as_ref().and_then(|b| b.encryption.as_ref()) {
        let identity = mount_identity(&mut pod, &keys.identity_secret_ref);
        let recipients = keys.recipients.iter().map(|r| format!("--recipient={r}"));
        add_flags(&mut pod, [identity].into_iter().chain(recipients));
    }
    keep_running(pod.spec.get_or_insert_default());
    if view.client_scheme() == Scheme::Https {
        mount_tls(&mut pod, desired.secret(&Holder::Backup));
    }

    let of_bucket = std::mem::take(pod.labels_mut());
    pod.metadata = owned(desired, desired.archiver_pod());
    let labels = pod.labels_mut();
    labels.extend(of_bucket);
    // As a backup pod it is exempt from the members' anti-affinity, and their NetworkPolicy admits
    // it, even if both are older than the archive.
    labels.insert(COMPONENT_LABEL.to_owned(), BACKUP_COMPONENT.to_owned());
    labels.insert(ARCHIVER_LABEL.to_owned(), "true".to_owned());
    labels.remove("app.kubernetes.io/instance");
    skip_in_velero(&mut pod.metadata);
    allow_eviction(&mut pod.metadata);
    let hash = hash(&pod);
    set_hash(&mut pod.metadata, hash);

    // The hash needs no mark of an omission: the pod's note has `spec.backup` as it was written.
    leave_out_omitted_retention(&mut pod, archive);
    pod
}

/// Removes the flag of each field of retention that the spec omits. The archiver then takes the
/// value that the archive has recorded, so that a manifest which loses a line deletes no backup.
fn leave_out_omitted_retention(pod: &mut Pod, archive: &DesiredArchive) {
    let written = &archive.portable_spec["backup"]["archive"];
    let archiver = &mut pod.spec.get_or_insert_default().containers[0];
    let flags = archiver.args.get_or_insert_default();

    for (field, start) in [
        ("keep", "--keep="),
        ("keepDaily", "--keep-daily="),
        ("keepWeekly", "--keep-weekly="),
    ] {
        if written[field].is_null() {
            flags.retain(|flag| !flag.starts_with(start));
        }
    }
}

fn archiver_flags(view: &View, archive: &DesiredArchive) -> Vec<String> {
    let desired = &view.desired;
    let restored = view.last_status.restore.as_ref();
    let note = ArchiveNote {
        spec: archive.portable_spec.clone(),
        restored_from: restored.and_then(|r| Some(r.point.as_ref()?.cluster_id.clone())),
    };
    let mut flags = vec![
        format!("--to={}", desired.archive_uri(archive)),
        format!("--name={}/{}", desired.namespace, desired.name),
        format!("--note={}", json!(note)),
        match archive.interval_secs {
            0 => "--interval=off".to_owned(),
            seconds => format!("--interval={seconds}s"),
        },
        format!("--base-every={}s", archive.base_every_secs),
        format!("--keep={}s", archive.keep_secs),
        format!("--keep-daily={}", archive.keep_daily),
        format!("--keep-weekly={}", archive.keep_weekly),
        format!("--listen=0.0.0.0:{METRICS_PORT}"),
        format!("--endpoints={}", sources(view).join(",")),
    ];
    let replaced = &view.last_status.replaced_cluster_ids;
    if !replaced.is_empty() {
        flags.push(format!("--replaces={}", replaced.join(",")));
    }
    if view.client_scheme() == Scheme::Https {
        flags.extend([
            format!("--cacert={TLS_MOUNT}/ca.crt"),
            format!("--cert={TLS_MOUNT}/tls.crt"),
            format!("--key={TLS_MOUNT}/tls.key"),
        ]);
    }
    flags
}

fn keep_running(spec: &mut PodSpec) {
    spec.restart_policy = Some("Always".to_owned());
    spec.termination_grace_period_seconds = Some(ARCHIVER_GRACE_SECS);
    let briefly = ["not-ready", "unreachable"].map(|taint| Toleration {
        key: Some(format!("node.kubernetes.io/{taint}")),
        operator: Some("Exists".to_owned()),
        effect: Some("NoExecute".to_owned()),
        toleration_seconds: Some(LOST_NODE_SECS),
        value: None,
    });
    // The first toleration that matches a taint counts, and the store's may match every taint.
    let tolerations = spec.tolerations.get_or_insert_default();
    tolerations.splice(..0, briefly);
    let archiver = &mut spec.containers[0];
    archiver.ports = Some(vec![port("metrics", METRICS_PORT)]);
    archiver.startup_probe = Some(probe("/livez", 1, 60));
    archiver.liveness_probe = Some(probe("/livez", 10, 6));
    // No Service selects the pod. A change of its readiness makes the operator look at once.
    archiver.readiness_probe = Some(probe("/health", 3, 1));
}

/// The archives from which a new store is restored.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchiveRestore {
    pub bucket: BucketTarget,
    /// The whole key of one archive's folder, or of the folder above those of a store's name.
    pub folder: String,
    pub source: ArchiveSource,
}

/// The pod that restores a point of an archive onto the data volume. Like the pod that restores a
/// backup, it is scheduled like the member.
pub fn build_archive_restore_pod(view: &View, claim: &str, restore: &ArchiveRestore) -> Pod {
    archive_restore_pod(
        &view.desired,
        &Destination::of_new_store(view, claim),
        restore,
    )
}

pub(super) fn archive_restore_pod(
    desired: &Desired,
    to: &Destination<'_>,
    restore: &ArchiveRestore,
) -> Pod {
    let (bucket, source) = (&restore.bucket, &restore.source);
    let folder = BackupFile::object(bucket, restore.folder.clone());
    let from = [
        format!("--from={}", folder.uri()),
        format!("--at={}", source.point()),
    ];
    let mut pod = restore_pod(desired, &restore_settings(desired, &folder), to, from);
    add_flags(
        &mut pod,
        source.timeline.iter().map(|t| format!("--timeline={t}")),
    );
    add_flags(
        &mut pod,
        (source.if_exists == Some(true)).then(|| "--if-exists".to_owned()),
    );
    grant_archive(&mut pod, bucket, to);
    let hash = hash(&pod.spec);
    set_hash(&mut pod.metadata, hash);
    pod
}

/// The pod that restores a stopped member's claim, which it cannot change, or else `archive` if
/// that is newer.
pub(super) fn volume_restore_pod(
    desired: &Desired,
    to: &Destination<'_>,
    claim: &str,
    archive: Option<&DesiredArchive>,
) -> Pod {
    let folder = archive.map(|it| BackupFile::object(&it.bucket, desired.archive_folder(it)));
    let settings =
        (folder.as_ref()).map_or(desired.pod.clone(), |it| restore_settings(desired, it));
    let directory = DATA_DIR.replace(DATA_MOUNT, SOURCE_MOUNT);
    let from = [format!("--from={directory}"), format!("--claim={claim}")];
    let mut pod = restore_pod(desired, &settings, to, from);
    add_volume(&mut pod, claim_volume("source", claim), SOURCE_MOUNT, true);
    if let Some(archive) = archive {
        add_flags(
            &mut pod,
            [format!("--or-archive={}", desired.archive_uri(archive))],
        );
        grant_archive(&mut pod, &archive.bucket, to);
    }
    pod
}

fn restore_pod(
    desired: &Desired,
    settings: &PodSettings,
    to: &Destination<'_>,
    from: [String; 2],
) -> Pod {
    let mut args = ["agent", "archive", "--"].map(str::to_owned).to_vec();
    args.push(format!("--name={}", desired.member_name(Ordinal::FIRST)));
    args.extend(to.cluster_args.clone());
    let container = Container {
        command: Some(vec![AGENT_BINARY.to_owned()]),
        args: Some(args),
        env: Some(scratch_variable()),
        volume_mounts: Some(vec![
            mount("data", DATA_MOUNT, false),
            mount("scratch", SCRATCH_MOUNT, false),
            mount("agent", "/agent", true),
        ]),
        ..in_store_image(Helper::Restore.name(), desired, settings)
    };
    let spec = PodSpec {
        init_containers: Some(vec![agent_container(&desired.settings, settings)]),
        containers: vec![container],
        volumes: Some(vec![
            claim_volume("data", to.claim),
            empty_volume("scratch"),
            empty_volume("agent"),
        ]),
        ..desired.pod.spec("OnFailure", GRACE_SECS)
    };
    let mut pod = helper_pod(desired, Helper::Restore, String::new(), spec);
    let into = [
        format!("--data-dir={DATA_DIR}"),
        format!("--mark={}/archive", to.owner),
        format!("--report={TERMINATION_LOG}"),
    ];
    let program = [format!("--ballast={STORE_BINARY}")];
    size_for_archive(&mut pod, desired.archive());
    add_flags(&mut pod, program.into_iter().chain(from).chain(into));
    pod
}

fn grant_archive(pod: &mut Pod, bucket: &BucketTarget, to: &Destination<'_>) {
    add_flags(pod, bucket_flags(bucket));
    mount_bucket(pod, bucket);
    let identity = to.identity.map(|secret| mount_identity(pod, secret));
    add_flags(pod, identity);
}

/// The store's endpoints, but for those of members with wrong data: under
/// `--data-mismatch-action=warn` such a member would go on feeding the archive.
fn sources(view: &View) -> Vec<String> {
    if let Some(members) = view.endpoints_after_loss() {
        return members;
    }

    let wrong = view.slots.values().filter(|slot| view.is_wrong(slot));
    let ports: Vec<_> = wrong
        .map(|slot| format!(":{}", member_port(slot.ordinal)))
        .collect();

    let mut right = view.endpoints();
    right.retain(|endpoint| !ports.iter().any(|port| endpoint.ends_with(port)));
    if right.is_empty() {
        return view.endpoints();
    }
    right
}
