//! The status of a StoreCluster. A field that is added must be optional, and the operator must work
//! without it: an API server that still has the CRD of the release before drops it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

/// What the operator last saw of a StoreCluster. Everything but the history of the last backup and
/// defragmentation can be computed again.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoreClusterStatus {
    /// Generation of the spec this status speaks of.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// Ready, Progressing, BackupReady, NoSpace, Degraded.
    #[serde(default)]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,

    /// One sentence for people; programs read the conditions.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,

    /// Members that have a pod.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<i32>,

    /// Label selector of the members' pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,

    /// What `kubectl get` prints; programs read the other fields.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub columns: Option<Columns>,

    /// Voting members that answer.
    #[serde(default)]
    pub ready_replicas: i32,

    /// URL clients use inside the cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub endpoint: Option<String>,

    /// The store's cluster ID, hexadecimal. Once set, the operator never lets a blank volume start.
    #[serde(default, rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,

    /// The member's ID, hexadecimal.
    #[serde(default, rename = "memberID", skip_serializing_if = "Option::is_none")]
    pub member_id: Option<String>,

    /// Name of the leading member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,

    /// API version the store reports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub version: Option<String>,

    /// Image the member runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub image: Option<String>,

    /// Alarms raised, such as NOSPACE.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(extend("x-kubernetes-list-type" = "set"))]
    pub alarms: Vec<String>,

    /// Sizes of the database, refreshed when they change noticeably; the metrics are exact.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sizes: Option<StoreSizes>,

    /// The defragmentation that ended last.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_defragmentation: Option<LastDefragmentation>,

    /// Defragmentations that failed since the last one that succeeded.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub defragmentation_failures: i32,

    /// When a defragmentation was last begun.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_defragmentation_attempt_time: Option<Time>,

    /// The newest backup that succeeded.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_backup: Option<LastBackup>,

    /// The moment of the schedule that was last acted on.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_schedule_time: Option<Time>,

    /// When the next scheduled backup begins.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_backup_time: Option<Time>,

    /// What the store was restored from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore: Option<RestoreStatus>,
}

#[expect(
    clippy::trivially_copy_pass_by_ref,
    reason = "serde passes a reference"
)]
fn is_zero(n: &i32) -> bool {
    *n == 0
}

/// Figures as people read them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct Columns {
    /// Ready members of wanted ones: `1/1`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<String>,

    /// Tag of the image that runs.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub release: Option<String>,

    /// Size of the database.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub db_size: Option<String>,

    /// The quota in force.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub quota: Option<String>,
}

/// Sizes of the database in bytes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StoreSizes {
    /// Bytes the database occupies; the quota is measured against it.
    pub db_size: i64,
    /// Bytes of it that hold live data.
    pub db_size_in_use: i64,
    /// Quota the store reports.
    pub quota: i64,
}

/// A defragmentation that ended.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LastDefragmentation {
    /// When it ended.
    pub time: Time,
    /// Size of the database before.
    pub before_bytes: i64,
    /// Size of the database after.
    pub after_bytes: i64,
    /// Live data at that time. The rest of `afterBytes` is what no defragmentation returns.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub in_use_bytes: Option<i64>,
}

/// A backup that succeeded.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct LastBackup {
    /// Name of the StoreBackup.
    pub name: String,
    /// When it ended.
    pub time: Time,
    /// Revision it holds.
    pub revision: i64,
}

/// A restore that happened.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoreStatus {
    /// Name of the StoreBackup.
    pub backup_name: String,
    /// Revision of the backup, before it was raised.
    pub backup_revision: i64,
    /// When the restored store first answered.
    pub time: Time,
}
