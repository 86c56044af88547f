//! Defines the status of a StoreCluster.
//!
//! A new field must be optional, and the operator must work without it: an API server that still
//! has the previous release's CRD drops it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{ArchiveStatus, CompactionStatus, FormerArchive, RestoredPoint, UsageStatus};

/// Observed state of the store, and the history of its backups, defragmentations and restore.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoreClusterStatus {
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// Ready, Progressing, BackupReady, NoSpace, Degraded, Encrypted, Retained;
    /// ClientRestartNeeded, CertificateWarning, AuthWarning, EarlierArchive, Slow, LowMemory,
    /// Concentrated, WritesLost, Reconciling and Stalled while they are true; Archiving and
    /// BackupVerified if the spec asks for an archive or for restore tests; Compacting and
    /// Authenticated once members have reported on them; Mirroring with `bootstrap.mirror`.
    #[serde(default)]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,

    /// Human-readable summary. Programs should read the conditions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,

    /// Number of members that have a pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<i32>,

    /// Label selector of the members' pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,

    /// Values for the columns of `kubectl get`. Programs should read the other fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub columns: Option<Columns>,

    /// Number of voting members that are ready.
    #[serde(default)]
    pub ready_replicas: i32,

    /// Client URL inside the Kubernetes cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,

    /// The store's cluster ID, hexadecimal. Once it is set, no member starts on an empty volume.
    #[serde(default, rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,

    /// Whether authentication is enabled, and the clients' users.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth: Option<super::AuthStatus>,

    /// Whether the store has authentication also without `spec.auth`, because it was founded with
    /// a client's permissions.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub closed_by_default: bool,

    /// The zones of the members' nodes, in a store of three or more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub placement: Option<super::PlacementStatus>,

    /// Number of restores in place that the store has had.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(with = "Option<i32>")]
    pub epoch: Option<u32>,

    /// The store's cluster IDs before its last restores in place, newest first.
    #[serde(
        default,
        rename = "replacedClusterIDs",
        skip_serializing_if = "Vec::is_empty"
    )]
    pub replaced_cluster_ids: Vec<String>,

    /// The store's revision when this status last changed. A lower one means that writes are lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub seen_revision: Option<i64>,

    /// Writes that the store once had and now lacks, until a restore or `kubectl ballast
    /// accept-loss`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub lost_writes: Option<LostWrites>,

    /// The leader's ID, hexadecimal.
    #[serde(default, rename = "memberID", skip_serializing_if = "Option::is_none")]
    pub member_id: Option<String>,

    /// Name of the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,

    /// API version the store reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,

    /// Image the leader runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,

    /// Active alarms, such as NOSPACE.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "set"))]
    pub alarms: Vec<String>,

    /// Sizes of the largest database, refreshed after significant changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sizes: Option<StoreSizes>,

    /// Who compacts the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compaction: Option<CompactionStatus>,

    /// What filled the store when it was last above 80% of its quota. Under NOSPACE, what filled it
    /// before the operator compacted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub usage: Option<UsageStatus>,

    /// The use of each of `spec.prefixQuotas`, fullest first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prefix_quotas: Option<Vec<super::PrefixQuotaStatus>>,

    /// Size of the data volumes, once `storage.autoGrow` has expanded them beyond `storage.size`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub grown_volume_bytes: Option<i64>,

    /// The last successful defragmentation.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_defragmentation: Option<LastDefragmentation>,

    /// Number of consecutive failed defragmentations.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub defragmentation_failures: i32,

    /// Time at which a defragmentation last started or failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_defragmentation_attempt_time: Option<Time>,

    /// The newest backup that succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<LastBackup>,

    /// Scheduled time of the last scheduled backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_schedule_time: Option<Time>,

    /// Time of the next scheduled backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_backup_time: Option<Time>,

    /// The last test of `spec.backup.storage.s3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bucket_check: Option<BucketCheck>,

    /// The search that a store makes if it has begun without a restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive_search: Option<ArchiveSearch>,

    /// What `spec.backup.archive` can restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveStatus>,

    /// The last five archives that the store had under another bucket or prefix, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub former_archives: Vec<FormerArchive>,

    /// When a restore test last passed. If both the archive and the backups are tested, this is the
    /// older of their times.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_proof_time: Option<Time>,

    /// The backup from which the store was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreStatus>,

    /// The move from `spec.bootstrap.mirror`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mirror: Option<super::MirrorStatus>,

    /// Client URLs for a client that balances by itself, such as kube-apiserver.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub endpoints: Vec<String>,

    /// The Secret with the endpoints and a client certificate.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub client_secret_name: Option<String>,

    /// The members, by ordinal.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub members: Vec<MemberStatus>,

    /// The Secrets that the operator maintains for this store.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub certificates: Vec<CertificateStatus>,

    /// What the operator is doing or waiting for, in order.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub operations: Vec<Operation>,

    /// The revision to which the operator last compacted the store, to end NOSPACE.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compacted_revision: Option<i64>,

    /// The pod settings that all members last ran. A member that an update has not reached is
    /// restarted with these.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "super::record_schema")]
    pub stable_inputs: Option<serde_json::Value>,
}

/// The store went back, although nobody had restored it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LostWrites {
    /// When the operator found the loss.
    pub time: Time,
    /// The highest revision that the operator or the archiver had seen.
    pub seen_revision: i64,
    /// The archive's timeline that holds lost writes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<String>,
    /// Whether the members have been told.
    pub reported: bool,
}

impl LostWrites {
    /// The value of the request that accepts this loss, and no later one.
    pub fn id(&self) -> String {
        format!("{}/{}", self.time.0, self.seen_revision)
    }
}

/// Values of [`MemberStatus::role`].
pub mod role {
    pub const LEADER: &str = "Leader";
    pub const FOLLOWER: &str = "Follower";
    pub const LEARNER: &str = "Learner";
}

/// One member.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MemberStatus {
    /// Name of the member and of its pod.
    pub name: String,
    /// Member ID, hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub id: Option<String>,
    /// Leader, Follower or Learner. Absent without a quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub role: Option<String>,
    /// Whether the member votes, has caught up with the leader and serves clients.
    pub ready: bool,
    /// Whether the member's pod matches the spec.
    pub up_to_date: bool,
    /// Client URL of this member.
    pub endpoint: String,
    /// The Ballast release that the member reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,
    /// Node of the member's pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub node: Option<String>,
    /// Name of the member's PVC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<String>,
    /// Alarms that name this member.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub alarms: Vec<String>,
    /// The member's side while the members' data differs: `Lower` lacks writes that `Higher` has,
    /// and `Outvoted` holds other data than a majority.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub mismatch: Option<Standing>,
    /// True if the member may hold the only copy of some writes, and no majority agrees with it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub only_copy: Option<bool>,
    /// Sizes of the member's database, refreshed after significant changes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sizes: Option<StoreSizes>,
    /// End of the member's last defragmentation by the operator.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_defragmentation_time: Option<Time>,
}

/// A side of a mismatch. A member that is on several sides counts as the first of them.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, JsonSchema,
)]
pub enum Standing {
    Lower,
    Outvoted,
    Higher,
}

impl Standing {
    pub fn is_wrong(self) -> bool {
        self != Self::Higher
    }
}

/// A Secret that the operator maintains.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CertificateStatus {
    /// Name of the Secret.
    pub name: String,
    /// Expiry of its certificate, if it has one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub not_after: Option<Time>,
}

/// A pending step, or a wait.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Operation {
    /// The step or wait, as in the conditions.
    pub reason: String,
    /// What is being done or waited for.
    pub message: String,
    /// Time at which this reason first appeared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub since: Option<Time>,
}

/// Human-readable values for `kubectl get`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Columns {
    /// `message` in a few words: a condition's reason, or what the operator is doing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub status: Option<String>,

    /// Ready and desired members, such as `1/1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<String>,

    /// Tag of the running image.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,

    /// Size of the database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size: Option<String>,

    /// The effective quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<String>,
}

/// Sizes of the database in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StoreSizes {
    /// Bytes the database occupies; the quota is measured against it.
    pub db_size: i64,
    /// Bytes of the database that hold live data.
    pub db_size_in_use: i64,
    /// Quota the store reports.
    pub quota: i64,
}

/// A successful defragmentation.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LastDefragmentation {
    /// Name of the member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// Completion time.
    pub time: Time,
    /// Database size before the defragmentation.
    pub before_bytes: i64,
    /// Database size after the defragmentation.
    pub after_bytes: i64,
    /// Bytes of live data at that time. The rest of `afterBytes` cannot be reclaimed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_use_bytes: Option<i64>,
}

/// A backup that succeeded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LastBackup {
    /// Name of the StoreBackup.
    pub name: String,
    /// Completion time.
    pub time: Time,
    /// Revision of the backup.
    pub revision: i64,
}

/// A test that wrote, read, listed and deleted an object.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BucketCheck {
    /// Hash of the settings that were tested.
    pub settings_hash: String,
    /// Time at which the test started.
    pub time: Time,
    /// Why the test failed, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// Number of consecutive failed tests of these settings.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub failures: i32,
    /// True if the bucket keeps versions. A deleted backup then stays until a lifecycle rule for
    /// noncurrent versions removes it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub versioned: Option<bool>,
    /// True if a retention policy refused to delete the test's object. Backups then stay until that
    /// allows their deletion.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub locked: Option<bool>,
}

/// A search for the archives that earlier StoreClusters of this name have left in the bucket.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ArchiveSearch {
    /// Time at which the search started.
    pub time: Time,
    /// Why the search failed, if it did.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The newest of those archives.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub found: Option<EarlierArchive>,
}

/// The archive of a deleted StoreCluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct EarlierArchive {
    /// URL of the archive's folder.
    pub uri: String,
    /// The archived store's cluster ID, hexadecimal.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// The archive's last timeline.
    pub timeline: String,
    /// The revision at which that timeline ends.
    pub revision: i64,
}

/// A completed restore.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreStatus {
    /// Name of the StoreBackup, or URI of the object or the archive.
    pub backup_name: String,
    /// Revision of the backup, before the restore raised it.
    pub backup_revision: i64,
    /// Time at which the restored store first answered.
    pub time: Time,
    /// The point that was restored, if the source was an archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub point: Option<RestoredPoint>,
}
