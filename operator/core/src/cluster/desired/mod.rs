//! The desired state of a store: its spec with all defaults applied, and the names of its objects.
//!
//! Not here: how a spec becomes a `Desired`, which is in `validate/` and `effective.rs`.

pub mod deletion;
pub mod names;
pub mod pod_settings;

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{ObjectReference, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;

use self::deletion::DeletionPolicy;
use self::names::Ordinal;
use self::pod_settings::PodSettings;
use super::wait::Wait;
use crate::crd::{
    ArchiveProof, AuthMode, BucketTarget, CompactionSpec, CutoverSpec, EncryptionSpec,
    ExtraMetadata, IssuerRef, MirrorSpec, PermissionSpec, PvcTarget, RestoreSpec, StorageSpec,
    TlsSecrets, Trust,
};
use crate::schedule::Schedule;

/// The flag in `Desired::options` that has `spec.prefixQuotas`.
pub const PREFIX_QUOTA: &str = "prefix-quota";

/// The operator's flags that affect the objects it builds.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Settings {
    /// Repository of the store's image; a StoreCluster's version is the tag.
    pub store_repository: String,
    /// Default pull secrets, for stores that set none.
    pub pull_secrets: Vec<String>,
    /// The operator's image, from which helper pods copy the agent.
    pub agent_image: String,
    /// Pull policy of the operator's own image in those pods.
    pub agent_pull_policy: String,
    /// How long revisions may grow before the status says that nobody compacts.
    pub compaction_patience_secs: i64,
    /// How long a pod may wait for a node before the store is Stalled.
    pub node_patience_secs: i64,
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
    /// What counts in place of `storage.when_deleted`.
    pub deletion: DeletionPolicy,
    /// The annotations of the members' claims: those of `metadata`, the UID, and the bucket.
    pub claim_annotations: BTreeMap<String, String>,
    pub auto_grow: Option<DesiredGrowth>,
    pub quota_bytes: i64,
    /// The quota equals the schema's default, so a volume too small for it is not a user error.
    pub quota_is_default: bool,
    /// The quota in percent of the volume, if the spec gives it so.
    pub quota_percent: Option<i64>,
    pub pod: PodSettings,
    pub options: BTreeMap<String, String>,
    pub metadata: ExtraMetadata,
    pub tls: DesiredTls,
    pub auth: DesiredAuth,
    pub update: DesiredUpdate,
    pub repair: DesiredRepair,
    /// Ordinals of the members that are kept stopped.
    pub fenced: Vec<Ordinal>,
    pub compaction: Option<CompactionSpec>,
    pub backup: Option<DesiredBackup>,
    pub defragmentation: DesiredDefragmentation,
    pub restore: Option<RestoreSpec>,
    pub mirror: Option<MirrorSpec>,
    pub cutover: Option<CutoverSpec>,
    pub paused: bool,
    /// The ID of the last loss of writes that the user has accepted.
    pub accepted_loss: Option<String>,
    /// A restore test of the archive that the plugin has seen fail.
    pub failed_proof: Option<ArchiveProof>,
    pub settings: Settings,
    /// The parts of the spec that are not applied, and why.
    pub findings: Vec<Wait>,
}

/// `spec.storage.autoGrow` with its defaults.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DesiredGrowth {
    pub max_bytes: i64,
    pub step_percent: i64,
    pub min_interval_secs: i64,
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
    /// Whether new StoreBackups are compressed.
    pub compressed: bool,
    pub encryption: Option<EncryptionSpec>,
    /// When the newest StoreBackup is proved.
    pub verify_schedule: Option<Schedule>,
    pub verify_scratch: Option<Quantity>,
    pub archive: Option<DesiredArchive>,
    /// Where a restore looks for an archive by default, even if this store keeps none.
    pub archive_bucket: Option<BucketTarget>,
}

/// `spec.backup.archive` with its defaults.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredArchive {
    pub bucket: BucketTarget,
    /// 0 takes only bases.
    pub interval_secs: u32,
    pub base_every_secs: u64,
    pub keep_secs: u64,
    pub keep_daily: u32,
    pub keep_weekly: u32,
    pub scratch_size: Option<Quantity>,
    pub scratch_class: Option<String>,
    pub resources: Option<ResourceRequirements>,
    /// The parts of the store's spec that the archive records for a restore.
    pub portable_spec: serde_json::Value,
}

/// Where new backups are written.
#[derive(Clone, Debug, PartialEq)]
pub enum Destination {
    /// The claim's name, given or derived, and its spec.
    Claim(String, PvcTarget),
    Bucket(Box<BucketTarget>),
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

/// Where a store's certificates come from.
#[derive(Clone, Debug, PartialEq)]
pub enum Source {
    Operator,
    CertManager(IssuerRef),
    Secrets(TlsSecrets),
}

/// `spec.tls` and `spec.clients` with their defaults.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredTls {
    /// None leaves an existing store as it is.
    pub enabled: Option<bool>,
    /// None leaves an existing store as it is.
    pub allow_plaintext: Option<bool>,
    pub source: Source,
    /// None leaves an existing store as it is.
    pub trust: Option<Trust>,
    pub authority_generation: i32,
    pub overlap_secs: i64,
    /// `overlap_secs` is not a default.
    pub has_overlap: bool,
    pub validity_secs: i64,
    pub extra_names: Vec<String>,
    /// The name and the common name of each further client.
    pub clients: Vec<(String, String)>,
    /// The annotations of each further client's own Secret, by the client's name.
    pub client_annotations: BTreeMap<String, BTreeMap<String, String>>,
}

/// `spec.auth`, and the permissions in `spec.clients`.
#[derive(Clone, Debug, PartialEq)]
pub struct DesiredAuth {
    /// None leaves the store's accounts as they are.
    pub mode: Option<AuthMode>,
    /// The store has authentication unless the spec disables it. `effective.rs` decides that.
    pub is_closed_by_default: bool,
    /// `mode` comes from that default, and not from the spec.
    pub is_implied: bool,
    /// The permissions by common name. Without any, somebody else keeps that user.
    pub clients: BTreeMap<String, Vec<PermissionSpec>>,
}

impl DesiredAuth {
    pub fn is_enabled(&self) -> bool {
        self.mode == Some(AuthMode::Enabled)
    }

    /// Whether a client has permissions, and nothing says whether they are to be enforced.
    pub fn is_undecided(&self) -> bool {
        self.mode.is_none() && self.clients.values().any(|all| !all.is_empty())
    }

    /// Whether the spec suggests that its clients should not see each other's keys.
    pub fn expects_separation(&self) -> bool {
        self.is_enabled() || self.is_undecided() || (self.mode.is_none() && self.clients.len() > 1)
    }
}

impl Desired {
    /// The bucket that backups go to.
    pub fn bucket(&self) -> Option<&BucketTarget> {
        match &self.backup.as_ref()?.destination {
            Destination::Bucket(bucket) => Some(bucket),
            Destination::Claim(..) => None,
        }
    }

    /// The bucket that holds the archive, or that would if the store kept one.
    pub fn archive_bucket(&self) -> Option<&BucketTarget> {
        self.backup.as_ref()?.archive_bucket.as_ref()
    }

    /// The members' election timeout as a multiple of its default, and at least 1. Whoever raises
    /// it has slow machines, so the probes and the operator wait longer too.
    pub fn timeout_factor(&self) -> u32 {
        let millis = self.options.get("election-timeout");
        let millis = millis.and_then(|text| match ballast_text::duration::parse(text) {
            Ok(timeout) => u16::try_from(timeout.as_millis()).ok(),
            Err(_) => u16::try_from(text.trim().parse::<f64>().ok()? as u64).ok(),
        });
        millis.unwrap_or(0).div_ceil(1000).max(1).into()
    }

    pub fn archive(&self) -> Option<&DesiredArchive> {
        self.backup.as_ref()?.archive.as_ref()
    }

    /// The settings of the pods that write and remove backups.
    pub fn backup_pod(&self) -> PodSettings {
        let resources = self.backup.as_ref().and_then(|b| b.resources.clone());
        self.pod.for_helper(resources)
    }
}
