//! Defines the sections of a StoreCluster that configure backups and a restore.
#![expect(
    unreachable_pub,
    reason = "KubeSchema copies each struct into a function's body"
)]

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{Resources, size_rule, size_schema};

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
