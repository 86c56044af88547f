//! Validates a StoreCluster's spec and turns it into `Desired`, with defaults and derived names.
//!
//! The CRD's CEL rules are not repeated. Sizes, schedules and time zones are checked here, section
//! by section. An invalid section becomes a finding in the conditions and the rest of the spec
//! still applies, so a typo never stops the operator from managing a running store.

use k8s_openapi::api::core::v1::{LocalObjectReference, ObjectReference, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Resource, ResourceExt};

use super::build::settings::PodSettings;
use super::plan::Wait;
use crate::crd::{
    BackupSpec, CompactionSpec, DEFAULT_QUOTA, DefragmentationMode, PvcTarget, Resources,
    RestoreSpec, StorageSpec, StoreCluster, StoreClusterSpec,
};
use crate::quantity;
use crate::schedule::Schedule;

/// An object without metadata that the API server always sets.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
#[error("the object has no {0}")]
pub struct Incomplete(&'static str);

/// The operator's flags that affect the objects it builds.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Repository of the store's image; a StoreCluster's version is the tag.
    pub store_repository: String,
    /// Default pull secrets, for stores that set none.
    pub pull_secrets: Vec<String>,
    /// The operator's image, from which helper pods copy the agent.
    pub agent_image: String,
    /// Pull policy of the operator's own image in those pods.
    pub agent_pull_policy: String,
}

/// The desired state of a store: its validated spec.
#[derive(Clone, Debug, PartialEq)]
pub struct Desired {
    pub name: String,
    pub namespace: String,
    pub uid: String,
    pub generation: Option<i64>,
    /// The creation time, in seconds since the epoch.
    pub created: i64,
    pub owner: OwnerReference,
    pub reference: ObjectReference,
    pub replicas: i32,
    pub image: String,
    pub pull_policy: &'static str,
    pub storage: StorageSpec,
    pub storage_bytes: i64,
    pub quota_bytes: i64,
    /// The quota equals the schema's default, so a volume too small for it is not a user error.
    pub quota_is_default: bool,
    pub pod: PodSettings,
    pub compaction: Option<CompactionSpec>,
    pub backup: Option<DesiredBackup>,
    pub defragmentation: DesiredDefragmentation,
    pub restore: Option<RestoreSpec>,
    pub paused: bool,
    pub settings: Settings,
    /// The parts of the spec that are not applied, and why.
    pub findings: Vec<Wait>,
}

/// The validated `spec.backup`.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredBackup {
    pub schedule: Option<Schedule>,
    /// Why the schedule in the spec is invalid.
    pub schedule_error: Option<String>,
    pub resources: Option<ResourceRequirements>,
    pub suspend: bool,
    pub keep: usize,
    pub deadline_secs: i64,
    /// Name of the claim, given or derived.
    pub claim: String,
    /// The claim to create, unless the spec names an existing one.
    pub claim_to_create: Option<PvcTarget>,
}

/// The validated `spec.defragmentation`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredDefragmentation {
    pub automatic: bool,
    pub min_bytes: i64,
    pub min_free_percent: i64,
    pub min_interval_secs: i64,
}

impl Desired {
    /// Name of the single member and of its pod.
    pub fn member_name(&self) -> String {
        format!("{}-0", self.name)
    }

    /// Name of the member's data claim.
    pub fn volume_name(&self) -> String {
        data_claim(&self.name)
    }

    /// The settings of the pods that write and remove backups.
    pub fn backup_pod(&self) -> PodSettings {
        let resources = self.backup.as_ref().and_then(|b| b.resources.clone());
        self.pod.for_helper(resources)
    }

    /// Name of the Service that routes clients to ready members.
    pub fn client_service(&self) -> String {
        format!("{}-client", self.name)
    }

    /// Name of the headless Service that gives members their DNS names.
    pub fn peer_service(&self) -> String {
        self.name.clone()
    }

    /// Never reused, so that a member of an older cluster of that name cannot join this one.
    pub fn cluster_token(&self) -> String {
        format!("{}-{}-{}", self.namespace, self.name, self.uid)
    }

    /// URL for clients inside the Kubernetes cluster.
    pub fn endpoint(&self) -> String {
        format!(
            "http://{}.{}.svc:2379",
            self.client_service(),
            self.namespace
        )
    }
}

/// Validates a StoreCluster. Quota and compaction are checked later, in `effective.rs`, against the
/// volume and the running pod.
pub fn validate(cluster: &StoreCluster, settings: &Settings) -> Result<Desired, Incomplete> {
    let spec = &cluster.spec;
    let name = cluster.meta().name.clone().ok_or(Incomplete("name"))?;
    let image = spec.image.clone().unwrap_or_else(|| {
        format!(
            "{}:{}",
            settings.store_repository,
            spec.version
                .as_deref()
                .unwrap_or("latest")
                .trim_start_matches('v')
        )
    });
    let backup = spec.backup.as_ref().map(|b| backup(b, &name));
    let mut invalid = Vec::from_iter(backup.as_ref().and_then(|b| b.schedule_error.clone()));
    let mut size = |field: &str, size| {
        quantity::bytes(size)
            .map_err(|error| invalid.push(format!("{field}: {error}")))
            .ok()
    };
    let defrag = &spec.defragmentation;
    Ok(Desired {
        namespace: cluster.namespace().ok_or(Incomplete("namespace"))?,
        uid: cluster.uid().ok_or(Incomplete("uid"))?,
        generation: cluster.meta().generation,
        created: cluster
            .creation_timestamp()
            .ok_or(Incomplete("creationTimestamp"))?
            .0
            .as_second(),
        owner: cluster.controller_owner_ref(&()).ok_or(Incomplete("uid"))?,
        reference: cluster.object_ref(&()),
        name,
        replicas: spec.replicas,
        image,
        pull_policy: spec.image_pull_policy.as_str(),
        storage: spec.storage.clone(),
        storage_bytes: size("storage.size", &spec.storage.size).unwrap_or(0),
        quota_bytes: size("quota", &spec.quota).unwrap_or(0),
        quota_is_default: spec.quota.0 == DEFAULT_QUOTA,
        pod: pod_settings(spec, settings),
        compaction: spec.compaction.clone(),
        backup,
        defragmentation: DesiredDefragmentation {
            automatic: defrag.mode == DefragmentationMode::Automatic,
            min_bytes: size("defragmentation.minSize", &defrag.min_size).unwrap_or(i64::MAX),
            min_free_percent: i64::from(defrag.min_free_ratio_percent),
            min_interval_secs: i64::from(defrag.min_interval_seconds),
        },
        restore: spec.bootstrap.as_ref().map(|b| b.restore.clone()),
        paused: spec.paused,
        settings: settings.clone(),
        findings: invalid.into_iter().map(Wait::InvalidSpec).collect(),
    })
}

/// Name of a store's data claim.
pub fn data_claim(cluster_name: &str) -> String {
    format!("data-{cluster_name}-0")
}

/// Name of a store's backup claim.
pub fn backup_claim(cluster_name: &str, target: &PvcTarget) -> String {
    target
        .claim_name
        .clone()
        .unwrap_or_else(|| format!("{cluster_name}-backup"))
}

/// Treats an empty list like an absent one, so that the difference never replaces a pod.
fn pod_settings(spec: &StoreClusterSpec, settings: &Settings) -> PodSettings {
    let by_default = settings
        .pull_secrets
        .iter()
        .cloned()
        .map(|name| LocalObjectReference { name });
    PodSettings {
        security: spec.security.clone(),
        resources: spec.resources.as_ref().map(requirements),
        image_pull_secrets: spec
            .image_pull_secrets
            .clone()
            .unwrap_or_else(|| by_default.collect()),
        node_selector: spec.node_selector.clone().unwrap_or_default(),
        tolerations: spec.tolerations.clone().unwrap_or_default(),
        affinity: spec.affinity.clone().unwrap_or_default(),
        topology_spread_constraints: spec.topology_spread_constraints.clone().unwrap_or_default(),
        priority_class_name: spec.priority_class_name.clone().unwrap_or_default(),
    }
}

fn backup(spec: &BackupSpec, name: &str) -> DesiredBackup {
    let parse = |text| Schedule::parse(text, spec.time_zone.as_deref());
    let schedule = spec.schedule.as_deref().map(parse).transpose();
    let target = &spec.storage.pvc;
    DesiredBackup {
        schedule_error: schedule
            .as_ref()
            .err()
            .map(|error| format!("backup.schedule: {error}")),
        schedule: schedule.unwrap_or_default(),
        resources: spec.resources.as_ref().map(requirements),
        suspend: spec.suspend,
        keep: usize::try_from(spec.retention.count).unwrap_or(1).max(1),
        deadline_secs: i64::from(spec.deadline_seconds),
        claim: backup_claim(name, target),
        claim_to_create: target.size.is_some().then(|| target.clone()),
    }
}

fn requirements(resources: &Resources) -> ResourceRequirements {
    let some = |map: &std::collections::BTreeMap<_, _>| (!map.is_empty()).then(|| map.clone());
    ResourceRequirements {
        requests: some(&resources.requests),
        limits: some(&resources.limits),
        claims: None,
    }
}
