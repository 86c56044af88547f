//! Defines the spec of a StoreCluster, with its defaults and CEL validation rules.
//!
//! The API server applies a schema default to stored objects too, so a new field has none: its
//! description states what its absence means. `cluster/validate/` checks what CEL cannot.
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

use super::auth::{self, AuthSpec};
use super::{
    AutoGrowSpec, BackupSpec, BootstrapSpec, ClientSpec, PrefixQuotaSpec, RepairSpec,
    StoreClusterStatus, TlsSpec, UpdateSpec, quantities_schema, size_rule, size_schema,
};

/// The default of `spec.quota`.
pub const DEFAULT_QUOTA: &str = "2Gi";

/// Forbids changing the user, which owns the data files. A store that is not ready may change it,
/// so that a wrong user can be corrected.
const USER_RULE: &str = "(has(oldSelf.status) && oldSelf.status.readyReplicas == 0 && \
    oldSelf.spec.replicas > 0) || \
    (self.spec.security.runAsUser == oldSelf.spec.security.runAsUser && \
    (has(self.spec.security.user) && self.spec.security.user == 'Platform') == \
    (has(oldSelf.spec.security.user) && oldSelf.spec.security.user == 'Platform'))";

/// Forbids removing `bootstrap` while that would start an empty store in place of the backup.
const BOOTSTRAP_RULE: &str = "has(self.spec.bootstrap) || !has(oldSelf.spec.bootstrap) || \
    (has(oldSelf.status) && (has(oldSelf.status.clusterID) || (has(oldSelf.status.conditions) && \
    oldSelf.status.conditions.exists(c, c.reason == 'VolumeNotEmpty'))))";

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

fn quota_rule() -> kube::core::Rule {
    let size = size_rule(">").rule;
    kube::core::Rule::new(format!(
        "string(self).matches('^[1-9][0-9]?%$') || ({size})"
    ))
    .message(
        "must be a positive size such as 8Gi, 0.5Gi or 500M, without a B or a space, \
         or a share of the volume such as 45%",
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
    doc = "A store that speaks etcd's v3 API, kept running, backed up, defragmented and within quota.",
    validation = Rule::new("self.metadata.name.size() <= 40").message("metadata.name must be no longer than 40 characters, since the names of pods and backups are made from it"),
    validation = Rule::new("self.metadata.name.matches('^[a-z]([-a-z0-9]*[a-z0-9])?$')").message("metadata.name must be a DNS label that begins with a letter, since Services are named after it"),
    validation = Rule::new(USER_RULE).message("spec.security.runAsUser and spec.security.user must not change, since the store's files belong to that user"),
    validation = Rule::new(BOOTSTRAP_RULE).message("spec.bootstrap must not be removed before the store has started"),
    validation = retention_rule("has(self.status)"),
    validation = retention_rule("(has(oldSelf.spec.compaction) && oldSelf.spec.compaction == self.spec.compaction)"),
    scale(spec_replicas_path = ".spec.replicas", status_replicas_path = ".status.replicas", label_selector_path = ".status.selector"),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.conditions[?(@.type=='Ready')].status"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.columns.status"),
    printcolumn(name = "Members", type_ = "string", json_path = ".status.columns.members"),
    printcolumn(name = "Desired", type_ = "integer", json_path = ".spec.replicas", priority = 1),
    printcolumn(name = "Leader", type_ = "string", json_path = ".status.leader", priority = 1),
    printcolumn(name = "TLS", type_ = "string", json_path = ".status.conditions[?(@.type=='Encrypted')].status", priority = 1),
    printcolumn(name = "Version", type_ = "string", json_path = ".status.columns.release"),
    printcolumn(name = "Last-Backup", type_ = "date", json_path = ".status.lastBackup.time"),
    printcolumn(name = "Next-Backup", type_ = "string", json_path = ".status.nextBackupTime", priority = 1),
    printcolumn(name = "DB-Size", type_ = "string", json_path = ".status.columns.dbSize", priority = 1),
    printcolumn(name = "Last-Defrag", type_ = "date", json_path = ".status.lastDefragmentation.time", priority = 1),
    printcolumn(name = "Quota", type_ = "string", json_path = ".status.columns.quota", priority = 1),
    printcolumn(name = "No-Space", type_ = "string", json_path = ".status.conditions[?(@.type=='NoSpace')].status", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = 1)
)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.version) || has(self.image)").message("must set version or image"),
    validation = Rule::new("!has(self.bootstrap) || has(oldSelf.bootstrap)").message("bootstrap must not be added after creation"),
    validation = Rule::new("!has(self.cutover) || (has(self.bootstrap) && has(self.bootstrap.mirror))").message("cutover must come with bootstrap.mirror, and be removed with it"),
    validation = auth::needs_tls_rule(),
    validation = auth::needs_root_rule()
)]
pub struct StoreClusterSpec {
    /// Number of voting members. An even number adds no fault tolerance. 0 hibernates the store:
    /// its pods stop and its volumes stay.
    #[serde(default = "default_replicas")]
    #[schemars(range(min = 0, max = 9))]
    pub replicas: i32,

    /// Version of the store. Used as the image tag, without a leading `v`, unless `image` is set.
    /// One of the two is required. The operator refuses a release before 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    #[x_kube(validation = Rule::new("self.matches('^v?[0-9]+[.][0-9]+[.][0-9]+(-[0-9A-Za-z.-]+)?$')").message("must be a version such as 0.7.0; for any other tag set image"))]
    pub version: Option<String>,

    /// Image of the store. Overrides `version`. Defaults to the operator's `--store-repository`,
    /// with `version` as the tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 512))]
    pub image: Option<String>,

    /// Pull policy of the store's image.
    #[serde(default)]
    pub image_pull_policy: ImagePullPolicy,

    /// Image pull secrets for all pods of this store. Defaults to the operator's
    /// `--store-pull-secrets`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image_pull_secrets: Option<Vec<LocalObjectReference>>,

    /// Data volume of each member.
    pub storage: StorageSpec,

    /// Database size at which the store refuses writes (NOSPACE): a size below the volume's, or a
    /// share of the volume. On a volume of 4Gi or more, `45%` leaves room for the log and for a
    /// defragmentation. If the volume is too small for the default, 60% of it is used.
    #[serde(default = "default_quota")]
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = quota_rule())]
    pub quota: Quantity,

    /// CPU and memory of the store's container. Defaults to no requests and no limits.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,

    /// Labels a node must have to run any pod of this store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node_selector: Option<BTreeMap<String, String>>,

    /// Taints that all pods of this store tolerate, as in a pod's spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tolerations: Option<Vec<Toleration>>,

    /// Affinity of members, as in a pod's spec. Backup pods use only its node affinity. Defaults to
    /// a preference for a node and a zone without another member. Only a `podAntiAffinity` replaces
    /// the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,

    /// `Nodes` requires a node of its own for each member. `Zones` also requires that the members
    /// are spread evenly over the zones. If omitted, both kinds of spread are preferred but not
    /// required.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spread: Option<super::Spread>,

    /// Topology spread constraints of members, as in a pod's spec.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,

    /// PriorityClass of all pods of this store. Defaults to the cluster's default class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub priority_class_name: Option<String>,

    /// ServiceAccount of all pods of this store, except those that use a bucket with a
    /// `serviceAccountName` of its own. No pod mounts its token. Defaults to `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub service_account_name: Option<String>,

    /// Scheduler of all pods of this store. Defaults to the cluster's default scheduler.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub scheduler_name: Option<String>,

    /// RuntimeClass of all pods of this store. Defaults to the nodes' default runtime.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub runtime_class_name: Option<String>,

    /// Quotas for key prefixes. A prefix over its quota refuses writes that would enlarge it; other
    /// prefixes are unaffected. A change restarts the members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["prefix"]))]
    pub prefix_quotas: Option<Vec<PrefixQuotaSpec>>,

    /// Automatic compaction. Omit it under a kube-apiserver, which compacts the store itself,
    /// unless `auth` limits that client to a prefix. Defaults to no automatic compaction.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compaction: Option<CompactionSpec>,

    /// Destination, schedule and retention of backups. Defaults to no backups.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSpec>,

    /// Thresholds for automatic defragmentation.
    #[serde(default)]
    pub defragmentation: DefragmentationSpec,

    /// Initial data of the store. Only `mirror` can change after creation. This field may be
    /// removed once the store has started. Defaults to an empty store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[x_kube(validation = Rule::new("self == oldSelf || (has(self.mirror) && has(oldSelf.mirror))").message("must not change after creation"))]
    pub bootstrap: Option<BootstrapSpec>,

    /// Makes the source of `bootstrap.mirror` refuse writes, and starts this store once the source
    /// has stopped. The cut-over is tried once. To abort it, remove this field before the switch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cutover: Option<super::CutoverSpec>,

    /// User and group the pods run as.
    #[serde(default)]
    pub security: PodSecurity,

    /// Mutual TLS. If omitted, a new store uses TLS and an existing store keeps its setting.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub tls: Option<TlsSpec>,

    /// Authentication, which needs TLS. If omitted, a store that is founded empty with a client's
    /// `permissions` has it enabled for good. In other stores the operator then neither enables nor
    /// disables it, and changes no user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<AuthSpec>,

    /// Further clients, each with its own certificate in the Secret `<store>-client-<name>`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 128), extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["name"]))]
    #[x_kube(validation = auth::reserved_user_rule(), validation = auth::distinct_user_rule())]
    pub clients: Option<Vec<ClientSpec>>,

    /// Further flags of the server, without dashes, such as `log-level: debug`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(extend("maxProperties" = 64))]
    pub options: Option<BTreeMap<String, String>>,

    /// Labels and annotations for every object that the operator creates for this store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub metadata: Option<ExtraMetadata>,

    /// How changes are rolled out.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub update: Option<UpdateSpec>,

    /// When members are replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub repair: Option<RepairSpec>,

    /// Members, such as `sample-1`, that are kept stopped with their data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 9))]
    pub fenced: Option<Vec<String>>,

    /// While true the operator observes and reports, and changes nothing except that it keeps a
    /// deletion from taking retained volumes and certificates along.
    #[serde(default)]
    pub paused: bool,
}

fn default_replicas() -> i32 {
    1
}

fn default_quota() -> Quantity {
    Quantity(DEFAULT_QUOTA.to_owned())
}

/// Labels and annotations.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ExtraMetadata {
    /// Labels to add.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub labels: BTreeMap<String, String>,
    /// Annotations to add.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub annotations: BTreeMap<String, String>,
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
pub struct StorageSpec {
    /// Size of each volume. A larger size expands the volumes, if the StorageClass allows that. A
    /// smaller size replaces the members one by one.
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = size_rule(">"))]
    pub size: Quantity,

    /// Expands the volumes when live data exceeds 70% of a quota that is given as a percentage, or
    /// leaves no room to defragment. The StorageClass must allow expansion. Defaults to no
    /// automatic growth.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auto_grow: Option<AutoGrowSpec>,

    /// StorageClass of the volumes. Defaults to the cluster's default class. Another class replaces
    /// the members one by one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub storage_class_name: Option<String>,

    /// Whether the volume of a removed or replaced member is deleted or retained. A retained volume
    /// is never used again. Defaults to `Delete`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when_scaled: Option<WhenScaled>,

    /// Whether the volumes and the certificates are retained or deleted when the StoreCluster is
    /// deleted. The condition Retained says if a `Delete` of an older store needs a confirmation.
    #[serde(default)]
    pub when_deleted: WhenDeleted,
}

/// Deletion policy of the data volume.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum WhenDeleted {
    /// The volume is deleted with the StoreCluster. Backups are not.
    Delete,
    /// The volume is kept, and a later StoreCluster of the same name adopts it.
    #[default]
    Retain,
}

/// Policy for the volume of a former member.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum WhenScaled {
    Delete,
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

    /// Minimum seconds between the end of a member's defragmentation and the start of its next.
    #[serde(default = "default_defrag_interval")]
    #[schemars(range(min = 10, max = 604_800))]
    pub min_interval_seconds: i32,

    /// Times at which a defragmentation may start. A store in NOSPACE does not wait for them.
    /// Defaults to any time.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub window: Option<WindowSpec>,

    /// Whether the operator compacts all history if nothing else can end NOSPACE. Defaults to
    /// `true` in mode Automatic, and otherwise `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compact_on_no_space: Option<bool>,
}

/// A recurring period of time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct WindowSpec {
    /// When the window opens, in the syntax of `backup.schedule`.
    #[schemars(length(min = 1, max = 128))]
    pub schedule: String,
    /// How long the window stays open.
    #[schemars(range(min = 60, max = 604_800))]
    pub duration_seconds: i32,
    /// IANA name of the schedule's time zone. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: Option<String>,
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
            window: None,
            compact_on_no_space: None,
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

/// User and group of the pods.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct PodSecurity {
    /// Fixed applies `runAsUser` and `fsGroup`. Platform sets no user or group, for platforms that
    /// assign them, such as OpenShift. Defaults to `Fixed`.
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

    /// One SELinux label for all pods of the store. Defaults to none, so that the platform chooses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub se_linux_options: Option<SeLinuxLabel>,
}

/// The parts of an SELinux label that the "restricted" Pod Security Standard lets a pod choose.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct SeLinuxLabel {
    /// The level, such as `s0:c123,c456`. Pods of one level can use a volume at the same time.
    #[schemars(length(max = 256), regex(pattern = "^s[0-9][-0-9sc:,.]*$"))]
    pub level: String,

    /// The type, such as `container_t`. Defaults to that of the container runtime.
    #[serde(default, rename = "type", skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 256))]
    pub type_: Option<String>,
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
            se_linux_options: None,
        }
    }
}
