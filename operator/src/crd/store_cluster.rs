//! Defines the spec of a StoreCluster, with its defaults and CEL validation rules.
//!
//! Promises: the API server rejects every mistake that CEL can detect; every default is in the
//! schema, where `kubectl explain` and a dry run show it; fields describe state, never actions. Not
//! here: the values that the operator derives from a spec (`cluster/validate.rs`).
#![expect(
    unreachable_pub,
    reason = "KubeSchema copies each struct into a function's body"
)]

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Affinity, LocalObjectReference, Toleration, TopologySpreadConstraint,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{StoreClusterStatus, quantities_schema, size_rule, size_schema};

/// The default of `spec.quota`.
pub const DEFAULT_QUOTA: &str = "2Gi";

/// Forbids changing the user, which owns the data files. A store that is not ready may change it,
/// so that a wrong user can be corrected.
const USER_RULE: &str = "(has(oldSelf.status) && oldSelf.status.readyReplicas == 0) || \
    (self.spec.security.runAsUser == oldSelf.spec.security.runAsUser && \
    (has(self.spec.security.user) && self.spec.security.user == 'Platform') == \
    (has(oldSelf.spec.security.user) && oldSelf.spec.security.user == 'Platform'))";

/// Requires the compaction retention to match its mode, unless `exempt` holds. One instance checks
/// new objects and one checks changed values, so a stored object that violates it stays writable.
fn retention_rule(exempt: &str) -> kube::core::Rule {
    kube::core::Rule::new(format!(
        "!has(self.spec.compaction) || {exempt} || (self.spec.compaction.mode == 'Revision' ? \
         self.spec.compaction.retention.matches('^[0-9]+$') : \
         self.spec.compaction.retention.matches('^([0-9]{{1,3}}|([0-9]+([.][0-9]+)?[smh])+)$'))"
    ))
    .message(
        "spec.compaction.retention must be a number in mode Revision, \
         and a duration such as 30m or 1h30m in mode Periodic",
    )
}

/// Desired state of the store.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "ballast.dev",
    version = "v1alpha1",
    kind = "StoreCluster",
    plural = "storeclusters",
    shortname = "stc",
    category = "ballast",
    namespaced,
    status = "StoreClusterStatus",
    derive = "PartialEq",
    cel,
    doc = "A store that speaks etcd's v3 API, kept running, backed up, defragmented and within quota.",
    validation = Rule::new("self.metadata.name.size() <= 40").message("metadata.name must be no longer than 40 characters, since the names of pods and backups are made from it"),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name must be a DNS label that begins with a letter, since Services are named after it"),
    validation = Rule::new(USER_RULE).message("spec.security.runAsUser and spec.security.user must not change, since the store's files belong to that user"),
    validation = retention_rule("has(self.status)"),
    validation = retention_rule("(has(oldSelf.spec.compaction) && oldSelf.spec.compaction == self.spec.compaction)"),
    scale(spec_replicas_path = ".spec.replicas", status_replicas_path = ".status.replicas", label_selector_path = ".status.selector"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.message"),
    printcolumn(name = "Members", type_ = "string", json_path = ".status.columns.members"),
    printcolumn(name = "Desired", type_ = "integer", json_path = ".spec.replicas", priority = 1),
    printcolumn(name = "Leader", type_ = "string", json_path = ".status.leader", priority = 1),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.columns.release"),
    printcolumn(name = "Last-Backup", type_ = "date", json_path = ".status.lastBackup.time"),
    printcolumn(name = "Next-Backup", type_ = "string", json_path = ".status.nextBackupTime", priority = 1),
    printcolumn(name = "DB-Size", type_ = "string", json_path = ".status.columns.dbSize", priority = 1),
    printcolumn(name = "Quota", type_ = "string", json_path = ".status.columns.quota", priority = 1),
    printcolumn(name = "No-Space", type_ = "string", json_path = ".status.conditions[?(@.type=='NoSpace')].status", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.version) || has(self.image)").message("must set version or image"),
    validation = Rule::new("has(self.bootstrap) == has(oldSelf.bootstrap)").message("bootstrap must not be added or removed after creation")
)]
pub struct StoreClusterSpec {
    /// Number of voting members. Only 1 is supported: a higher number sets the Degraded condition
    /// with reason ReplicasNotSupported, and a running store keeps its one member.
    #[serde(default = "default_replicas")]
    #[schemars(range(min = 1, max = 7))]
    #[x_kube(validation = Rule::new("self % 2 == 1").message("must be odd, since an even number of members adds no fault tolerance"))]
    pub replicas: i32,

    /// Version of the store. Used as the image tag, without a leading `v`, unless `image` is set.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    #[x_kube(validation = Rule::new("self.matches('^v?[0-9]+[.][0-9]+[.][0-9]+(-[0-9A-Za-z.-]+)?$')").message("must be a version such as 0.1.0; for any other tag set image"))]
    pub version: Option<String>,

    /// Image of the store. Overrides `version` and the operator's default repository.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub image: Option<String>,

    /// Pull policy of the store's image.
    #[serde(default)]
    pub image_pull_policy: ImagePullPolicy,

    /// Image pull secrets for all pods of this store. Overrides the operator's default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_pull_secrets: Option<Vec<LocalObjectReference>>,

    /// Data volume of each member.
    pub storage: StorageSpec,

    /// Database size at which the store refuses writes (NOSPACE). Must be smaller than the volume.
    /// If the volume is too small for the default, 60% of the volume is used.
    #[serde(default = "default_quota")]
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = size_rule(">"))]
    pub quota: Quantity,

    /// CPU and memory of the store's container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,

    /// Labels a node must have to run any pod of this store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<BTreeMap<String, String>>,

    /// Taints that all pods of this store tolerate, as in a pod's spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tolerations: Option<Vec<Toleration>>,

    /// Affinity of members, as in a pod's spec. Backup pods use only its node affinity.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,

    /// Topology spread constraints of members, as in a pod's spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,

    /// PriorityClass of all pods of this store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub priority_class_name: Option<String>,

    /// Automatic compaction. Omit it under a kube-apiserver, which compacts the store itself.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compaction: Option<CompactionSpec>,

    /// Destination, schedule and retention of backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSpec>,

    /// Thresholds for automatic defragmentation.
    #[serde(default)]
    pub defragmentation: DefragmentationSpec,

    /// Initial data of the store. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self == oldSelf").message("must not change after creation"))]
    pub bootstrap: Option<BootstrapSpec>,

    /// User and group the pods run as.
    #[serde(default)]
    pub security: PodSecurity,

    /// While true the operator observes and reports but changes nothing.
    #[serde(default)]
    pub paused: bool,
}

fn default_replicas() -> i32 {
    1
}

fn default_quota() -> Quantity {
    Quantity(DEFAULT_QUOTA.to_owned())
}

/// Image pull policy, as in a pod's spec.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ImagePullPolicy {
    Always,
    #[default]
    IfNotPresent,
    Never,
}

impl ImagePullPolicy {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Always => "Always",
            Self::IfNotPresent => "IfNotPresent",
            Self::Never => "Never",
        }
    }
}

/// The volume of a member.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.storageClassName) == has(oldSelf.storageClassName)").message("storageClassName must not be added or removed after creation")
)]
pub struct StorageSpec {
    /// Size of the volume. Can be increased if the StorageClass allows expansion, never decreased.
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = size_rule(">"), validation = Rule::new("!isQuantity(string(self)) || quantity(string(self)).compareTo(quantity(string(oldSelf))) >= 0").message("must not shrink"))]
    pub size: Quantity,

    /// StorageClass of the volume. Defaults to the cluster's default class. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    #[x_kube(validation = Rule::new("self == oldSelf").message("must not change after creation"))]
    pub storage_class_name: Option<String>,

    /// Whether the volume is deleted or retained when the StoreCluster is deleted.
    #[serde(default)]
    pub when_deleted: WhenDeleted,
}

/// Deletion policy of the data volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum WhenDeleted {
    /// The volume is deleted with the StoreCluster. Backups are not.
    #[default]
    Delete,
    /// The volume is kept, and a later StoreCluster of the same name adopts it.
    Retain,
}

/// Compute resources, as in a container's spec.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Resources {
    /// Resources that the scheduler reserves.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "quantities_schema")]
    pub requests: BTreeMap<String, Quantity>,
    /// Resources that the container may not exceed.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    #[schemars(schema_with = "quantities_schema")]
    pub limits: BTreeMap<String, Quantity>,
}

/// Automatic compaction, as with etcd's `--auto-compaction-*` flags.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CompactionSpec {
    /// Whether history is retained by age (Periodic) or by number of revisions (Revision).
    pub mode: CompactionMode,
    /// History to retain. In mode Revision, a number of revisions. In mode Periodic, a duration
    /// such as `1h30m`, or a number of hours below 1000.
    #[schemars(length(min = 1, max = 16))]
    pub retention: String,
}

/// The unit of a compaction's retention.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum CompactionMode {
    Periodic,
    Revision,
}

impl CompactionMode {
    pub fn as_flag(self) -> &'static str {
        match self {
            Self::Periodic => "periodic",
            Self::Revision => "revision",
        }
    }
}

/// Backups of a StoreCluster.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct BackupSpec {
    /// Backup schedule: five cron fields, a macro such as `@hourly`, or `@every 30m`. If omitted,
    /// backups are taken only on demand, by creating a StoreBackup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128))]
    #[x_kube(validation = Rule::new("self.matches('^[[:space:]]*(@|([^[:space:]]+[[:space:]]+){4}[^[:space:]]+[[:space:]]*$)')").message("must have five cron fields or begin with @; a time zone belongs in timeZone"))]
    pub schedule: Option<String>,

    /// IANA name of the schedule's time zone. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: Option<String>,

    /// While true, no scheduled backup starts.
    #[serde(default)]
    pub suspend: bool,

    /// Retention of scheduled backups.
    #[serde(default)]
    pub retention: RetentionSpec,

    /// Destination of backups.
    pub storage: BackupStorage,

    /// CPU and memory of the pods that write and remove backups. Defaults to the store's limits,
    /// and its requests capped at 100m and 128Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,

    /// Seconds that a backup may wait to start, and then to finish, before it fails.
    #[serde(default = "default_backup_deadline")]
    #[schemars(range(min = 10, max = 86400))]
    pub deadline_seconds: i32,
}

fn default_backup_deadline() -> i32 {
    3600
}

/// Retention of scheduled backups.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RetentionSpec {
    /// Number of successful scheduled backups to keep. Failed backups are not counted, and the
    /// newest successful one is always kept.
    #[serde(default = "default_retention_count")]
    #[schemars(range(min = 1, max = 1000))]
    pub count: i32,
}

fn default_retention_count() -> i32 {
    7
}

impl Default for RetentionSpec {
    fn default() -> Self {
        Self {
            count: default_retention_count(),
        }
    }
}

/// Destination of backups.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupStorage {
    /// A PersistentVolumeClaim.
    pub pvc: PvcTarget,
}

/// The claim for backups: an existing one, or one that the operator creates.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.claimName) != has(self.size)").message("must set exactly one of claimName (an existing claim) and size (a new claim)"),
    validation = Rule::new("!has(self.storageClassName) || has(self.size)").message("storageClassName must come with size")
)]
pub struct PvcTarget {
    /// Name of an existing claim in the same namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub claim_name: Option<String>,

    /// Size of the claim that the operator creates. The claim can grow, never shrinks, and outlives
    /// the StoreCluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = size_rule(">"))]
    pub size: Option<Quantity>,

    /// StorageClass of the claim that the operator creates.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub storage_class_name: Option<String>,
}

/// The operator defragments when the database is at least `minSize` and at least
/// `minFreeRatioPercent` of it is free.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct DefragmentationSpec {
    /// Whether the operator defragments the store (Automatic) or not (Disabled).
    #[serde(default)]
    pub mode: DefragmentationMode,

    /// Minimum database size for a defragmentation.
    #[serde(default = "default_min_size")]
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = size_rule(">="))]
    pub min_size: Quantity,

    /// Minimum reclaimable share of the database for a defragmentation, in percent.
    #[serde(default = "default_min_free")]
    #[schemars(range(min = 1, max = 99))]
    pub min_free_ratio_percent: i32,

    /// Minimum seconds between the end of one defragmentation and the start of the next.
    #[serde(default = "default_defrag_interval")]
    #[schemars(range(min = 10, max = 604_800))]
    pub min_interval_seconds: i32,
}

fn default_min_size() -> Quantity {
    Quantity("100Mi".to_owned())
}

fn default_min_free() -> i32 {
    45
}

fn default_defrag_interval() -> i32 {
    600
}

impl Default for DefragmentationSpec {
    fn default() -> Self {
        Self {
            mode: DefragmentationMode::default(),
            min_size: default_min_size(),
            min_free_ratio_percent: default_min_free(),
            min_interval_seconds: default_defrag_interval(),
        }
    }
}

/// Whether the operator defragments the store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum DefragmentationMode {
    #[default]
    Automatic,
    Disabled,
}

/// Initial data of a store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BootstrapSpec {
    /// Restores the store from a backup.
    pub restore: RestoreSpec,
}

/// A restore into a new StoreCluster.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreSpec {
    /// The backup, in the same namespace.
    pub backup_ref: BackupRef,

    /// Amount added to the backup's revision, so that clients of the old store cannot mistake an
    /// old revision for a new one. All earlier revisions are marked compacted.
    #[serde(default = "default_bump")]
    #[schemars(range(min = 1, max = 1_000_000_000_000_i64))]
    pub bump_revision: i64,
}

fn default_bump() -> i64 {
    1_000_000_000
}

/// A StoreBackup in the same namespace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupRef {
    /// Name of the StoreBackup.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

/// User and group of the pods.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodSecurity {
    /// Fixed (the default) applies `runAsUser` and `fsGroup`. Platform sets no user or group, for
    /// platforms that assign them, such as OpenShift.
    #[serde(default, skip_serializing_if = "PodUser::is_fixed")]
    pub user: PodUser,

    /// User the processes run as. It cannot change while the store is ready.
    #[serde(default = "default_user")]
    #[schemars(range(min = 1, max = 2_147_483_647_i64))]
    pub run_as_user: i64,

    /// Group that owns the volumes, if the volume type supports it.
    #[serde(default = "default_user")]
    #[schemars(range(min = 1, max = 2_147_483_647_i64))]
    pub fs_group: i64,
}

/// Whether the spec or the platform chooses the pods' user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum PodUser {
    #[default]
    Fixed,
    Platform,
}

impl PodUser {
    pub fn is_fixed(&self) -> bool {
        *self == Self::Fixed
    }
}

fn default_user() -> i64 {
    65532
}

impl Default for PodSecurity {
    fn default() -> Self {
        Self {
            user: PodUser::Fixed,
            run_as_user: default_user(),
            fs_group: default_user(),
        }
    }
}
