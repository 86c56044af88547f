//! Validates a StoreCluster's spec and turns it into `Desired`, with all defaults applied.
//!
//! The CRD's CEL rules are not repeated. Sizes, schedules and time zones are checked here, section
//! by section. An invalid section becomes a finding in the conditions and the rest of the spec
//! still applies, so a typo never stops the operator from managing a running store.

mod pods;
pub mod tls;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ObjectReference, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::{Resource, ResourceExt};

use self::tls::DesiredTls;
use super::build::settings::PodSettings;
use super::plan::{Reason, Wait};
use crate::crd::{
    BackupSpec, CompactionSpec, DEFAULT_QUOTA, DefragmentationMode, DefragmentationSpec,
    ExtraMetadata, PvcTarget, RepairMode, Resources, RestoreSpec, S3Target, StorageSpec,
    StoreCluster, StoreClusterSpec, UpdateStrategy,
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
    pub replicas: u32,
    pub image: String,
    pub pull_policy: &'static str,
    pub storage: StorageSpec,
    pub storage_bytes: i64,
    pub quota_bytes: i64,
    /// The quota equals the schema's default, so a volume too small for it is not a user error.
    pub quota_is_default: bool,
    /// The quota in percent of the volume, if the spec gives it so.
    pub quota_percent: Option<i64>,
    pub pod: PodSettings,
    pub options: BTreeMap<String, String>,
    pub metadata: ExtraMetadata,
    pub tls: DesiredTls,
    pub update: DesiredUpdate,
    pub repair: DesiredRepair,
    /// Ordinals of the members that are kept stopped.
    pub fenced: Vec<u32>,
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
    pub min_age_secs: i64,
    pub deadline_secs: i64,
    pub destination: Destination,
}

/// Where new backups are written.
#[derive(Clone, Debug, PartialEq)]
pub enum Destination {
    /// The claim's name, given or derived, and its spec.
    Claim(String, PvcTarget),
    Bucket(Box<S3Target>),
}

impl DesiredBackup {
    /// The name and spec of the backup claim, if the operator is to create it.
    pub fn claim_to_create(&self) -> Option<(&str, &PvcTarget)> {
        match &self.destination {
            Destination::Claim(name, target) if target.size.is_some() => Some((name, target)),
            _ => None,
        }
    }
}

/// The validated `spec.defragmentation`.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredDefragmentation {
    pub automatic: bool,
    pub min_bytes: i64,
    pub min_free_percent: i64,
    pub min_interval_secs: i64,
    /// When the window opens, and for how many seconds.
    pub window: Option<(Schedule, i64)>,
    pub compact_on_no_space: bool,
}

/// `spec.update` with its defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredUpdate {
    pub surge: bool,
    pub soak_secs: i64,
    pub backup_max_age_secs: i64,
    pub allow_any_version: bool,
}

/// `spec.repair` with its defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredRepair {
    pub automatic: bool,
    pub replacement_delay_secs: i64,
    pub learner_deadline_secs: i64,
}

impl Desired {
    /// The bucket that backups go to.
    pub fn bucket(&self) -> Option<&S3Target> {
        match &self.backup.as_ref()?.destination {
            Destination::Bucket(s3) => Some(s3),
            Destination::Claim(..) => None,
        }
    }

    /// The settings of the pods that write and remove backups.
    pub fn backup_pod(&self) -> PodSettings {
        let resources = self.backup.as_ref().and_then(|b| b.resources.clone());
        self.pod.for_helper(resources)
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
    let mut invalid = Vec::new();
    let backup = spec
        .backup
        .as_ref()
        .and_then(|b| backup(b, &name, &mut invalid));
    let quota_percent = spec.quota.0.strip_suffix('%').and_then(|n| n.parse().ok());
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
        fenced: pods::fenced(spec, &name, &mut invalid),
        name,
        replicas: spec.replicas.unsigned_abs(),
        image,
        pull_policy: spec.image_pull_policy.as_str(),
        storage: spec.storage.clone(),
        storage_bytes: size("storage.size", &spec.storage.size, &mut invalid).unwrap_or(0),
        quota_bytes: match quota_percent {
            Some(_) => 0,
            None => size("quota", &spec.quota, &mut invalid).unwrap_or(0),
        },
        quota_is_default: spec.quota.0 == DEFAULT_QUOTA,
        quota_percent,
        pod: pods::settings(spec, settings),
        options: pods::options(spec, &mut invalid),
        metadata: pods::metadata(spec, &mut invalid),
        tls: tls::validate(spec, &mut invalid),
        update: update(spec),
        repair: repair(spec),
        compaction: spec.compaction.clone(),
        backup,
        defragmentation: defragmentation(&spec.defragmentation, &mut invalid),
        restore: spec.bootstrap.as_ref().map(|b| b.restore.clone()),
        paused: spec.paused,
        settings: settings.clone(),
        findings: invalid
            .into_iter()
            .map(|why| Reason::InvalidSpec.because(why))
            .collect(),
    })
}

fn size(field: &str, size: &Quantity, invalid: &mut Vec<String>) -> Option<i64> {
    quantity::bytes(size)
        .map_err(|error| invalid.push(format!("{field}: {error}")))
        .ok()
}

fn update(spec: &StoreClusterSpec) -> DesiredUpdate {
    let update = spec.update.clone().unwrap_or_default();
    DesiredUpdate {
        surge: update.strategy == Some(UpdateStrategy::Surge),
        soak_secs: update.soak_seconds.map_or(10, i64::from),
        backup_max_age_secs: update.backup_max_age_seconds.map_or(3600, i64::from),
        allow_any_version: update.allow_any_version == Some(true),
    }
}

fn repair(spec: &StoreClusterSpec) -> DesiredRepair {
    let repair = spec.repair.clone().unwrap_or_default();
    DesiredRepair {
        automatic: repair.mode != Some(RepairMode::Manual),
        replacement_delay_secs: repair.replacement_delay_seconds.map_or(300, i64::from),
        learner_deadline_secs: repair.learner_deadline_seconds.map_or(900, i64::from),
    }
}

fn defragmentation(
    spec: &DefragmentationSpec,
    invalid: &mut Vec<String>,
) -> DesiredDefragmentation {
    let window = spec.window.as_ref().and_then(|window| {
        let opens = Schedule::parse(&window.schedule, window.time_zone.as_deref())
            .map_err(|error| invalid.push(format!("defragmentation.window: {error}")));
        Some((opens.ok()?, i64::from(window.duration_seconds)))
    });
    let automatic = spec.mode == DefragmentationMode::Automatic;
    DesiredDefragmentation {
        automatic,
        // An invalid size or window leaves only the runs that end NOSPACE.
        min_bytes: size("defragmentation.minSize", &spec.min_size, invalid)
            .filter(|_| window.is_some() == spec.window.is_some())
            .unwrap_or(i64::MAX),
        min_free_percent: i64::from(spec.min_free_ratio_percent),
        min_interval_secs: i64::from(spec.min_interval_seconds),
        window,
        compact_on_no_space: spec.compact_on_no_space.unwrap_or(automatic),
    }
}

/// Name of a store's backup claim.
pub fn backup_claim(cluster_name: &str, target: &PvcTarget) -> String {
    target
        .claim_name
        .clone()
        .unwrap_or_else(|| format!("{cluster_name}-backup"))
}

fn backup(spec: &BackupSpec, name: &str, invalid: &mut Vec<String>) -> Option<DesiredBackup> {
    let destination = match (&spec.storage.pvc, &spec.storage.s3) {
        (Some(pvc), _) => Destination::Claim(backup_claim(name, pvc), pvc.clone()),
        (None, Some(s3)) => Destination::Bucket(Box::new(s3.clone())),
        (None, None) => {
            invalid.push("backup.storage: this release supports only pvc and s3".to_owned());
            return None;
        }
    };
    // A claim was sized for `count` backups, and once it is full every backup fails.
    let min_age = match destination {
        Destination::Claim(..) => 0,
        Destination::Bucket(_) => 86_400,
    };
    let parse = |text| Schedule::parse(text, spec.time_zone.as_deref());
    let schedule = spec.schedule.as_deref().map(parse).transpose();
    let schedule_error = schedule
        .as_ref()
        .err()
        .map(|error| format!("backup.schedule: {error}"));
    invalid.extend(schedule_error.clone());
    Some(DesiredBackup {
        schedule_error,
        schedule: schedule.unwrap_or_default(),
        resources: spec.resources.as_ref().map(requirements),
        suspend: spec.suspend,
        keep: usize::try_from(spec.retention.count).unwrap_or(1).max(1),
        min_age_secs: spec.retention.min_age_seconds.map_or(min_age, i64::from),
        deadline_secs: i64::from(spec.deadline_seconds),
        destination,
    })
}

fn requirements(resources: &Resources) -> ResourceRequirements {
    let some = |map: &BTreeMap<_, _>| (!map.is_empty()).then(|| map.clone());
    ResourceRequirements {
        requests: some(&resources.requests),
        limits: some(&resources.limits),
        claims: None,
    }
}
