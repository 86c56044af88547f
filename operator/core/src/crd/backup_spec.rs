//! Defines the sections of a StoreCluster that configure backups and the archive.
#![expect(
    unreachable_pub,
    reason = "KubeSchema copies each struct into a function's body"
)]

use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::KubeSchema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::bucket_spec::{AzureTarget, BucketStorage, BucketTarget, GcsTarget, S3Target};
use super::{Resources, size_rule, size_schema};

/// Requires exactly one of a section's fields.
pub(super) fn exactly_one(fields: &[&str]) -> kube::core::Rule {
    let count = |field| format!("(has(self.{field}) ? 1 : 0)");
    let counts: Vec<String> = fields.iter().map(count).collect();
    let (last, others) = fields.split_last().expect("a choice has fields");
    let message = format!("must set exactly one of {} and {last}", others.join(", "));
    kube::core::Rule::new(counts.join(" + ") + " == 1").message(message.as_str())
}

fn schedule_rule() -> kube::core::Rule {
    let five_fields = "([^[:space:]]+[[:space:]]+){4}[^[:space:]]+[[:space:]]*$";
    kube::core::Rule::new(format!("self.matches('^[[:space:]]*(@|{five_fields})')"))
        .message("must have five cron fields or begin with @; a time zone belongs in timeZone")
}

/// Catches a missing unit at once. `ballast_text::duration::lenient` has the last word.
fn duration_rule() -> kube::core::Rule {
    kube::core::Rule::new("self.matches('^ *([0-9][0-9.]* *[A-Za-z]+ *)+$')")
        .message("must be a duration with a unit, such as 6h, 7d or 2w")
}

/// Backups of a StoreCluster.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("!has(self.archive) || has(self.archive.storage) || !has(self.storage.pvc)").message("archive.storage must name a bucket when storage is a claim"),
    validation = Rule::new("!has(self.encryption) || !has(self.compression) || self.compression != 'None'").message("compression must not be None with encryption")
)]
pub struct BackupSpec {
    /// Backup schedule: five cron fields, a macro such as `@hourly`, or `@every 30m`. If omitted,
    /// backups are taken only on demand, by creating a StoreBackup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128))]
    #[x_kube(validation = schedule_rule())]
    pub schedule: Option<String>,

    /// IANA name of the schedules' time zone. Defaults to UTC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 64))]
    pub time_zone: Option<String>,

    /// Delays `schedule` and `verify.schedule` by up to this many seconds. The delay is fixed for
    /// each store, so stores with the same schedule start at different times. Defaults to 0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 86400))]
    pub spread_seconds: Option<i32>,

    /// While true, no scheduled backup starts.
    #[serde(default)]
    pub suspend: bool,

    /// Retention of scheduled backups.
    #[serde(default)]
    pub retention: RetentionSpec,

    /// Destination of backups: exactly one of `pvc`, `s3`, `gcs` and `azure`.
    pub storage: BackupStorage,

    /// CPU and memory of the pods that write, test and remove backups. Defaults to the store's
    /// limits, and its requests capped at 100m and 128Mi.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,

    /// Seconds that a backup may wait to start, and then to finish, before it fails.
    #[serde(default = "default_backup_deadline")]
    #[schemars(range(min = 10, max = 86400))]
    pub deadline_seconds: i32,

    /// Compression of new StoreBackups. The archive is always compressed. Defaults to `Zstd` with
    /// `encryption`, and otherwise `None`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub compression: Option<Compression>,

    /// Encrypts new StoreBackups and the archive with age. Defaults to no encryption.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionSpec>,

    /// Schedules restore tests of the newest StoreBackup. The archiver runs its own tests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify: Option<VerifySpec>,

    /// Copies every change to a bucket, for point-in-time recovery.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveSpec>,
}

impl BackupSpec {
    /// Whether new StoreBackups are compressed.
    pub fn is_compressed(&self) -> bool {
        self.encryption.is_some() || self.compression == Some(Compression::Zstd)
    }

    /// The bucket that holds the archive, or that would if `archive` were set.
    pub fn archive_bucket(&self) -> Option<BucketTarget> {
        let own = self.archive.as_ref().and_then(|a| a.storage.as_ref());
        own.map_or_else(|| self.storage.bucket(), BucketStorage::bucket)
    }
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

    /// Successful backups younger than this are kept beyond `count`, so that backups of an emptied
    /// store do not replace the good ones at once. Defaults to `86400` for a bucket, and `0` for a
    /// PVC, whose size is fixed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 315_360_000))]
    pub min_age_seconds: Option<i32>,
}

fn default_retention_count() -> i32 {
    7
}

impl Default for RetentionSpec {
    fn default() -> Self {
        Self {
            count: default_retention_count(),
            min_age_seconds: None,
        }
    }
}

/// Destination of backups.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = exactly_one(&["pvc", "s3", "gcs", "azure"]))]
pub struct BackupStorage {
    /// A PersistentVolumeClaim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pvc: Option<PvcTarget>,

    /// A bucket of Amazon S3 or of a compatible service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Target>,

    /// A bucket of Google Cloud Storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gcs: Option<GcsTarget>,

    /// A container of Azure Blob Storage.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azure: Option<AzureTarget>,
}

impl BackupStorage {
    pub fn bucket(&self) -> Option<BucketTarget> {
        BucketTarget::among(self.s3.as_ref(), self.gcs.as_ref(), self.azure.as_ref())
    }
}

/// Compression of a backup's file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum Compression {
    None,
    Zstd,
}

/// The keys that backups are encrypted to.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct EncryptionSpec {
    /// A Secret whose `identity` is a file from `age-keygen`. Its first key encrypts, and all its
    /// keys decrypt. Keep a copy outside the cluster.
    pub identity_secret_ref: SecretRef,

    /// Public keys (`age1...`) that can decrypt too, such as that of an offline escrow key.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 16), inner(length(min = 1, max = 256)))]
    #[x_kube(validation = Rule::new("self.all(key, key.startsWith('age1'))").message("must be public keys, which begin with age1"))]
    pub recipients: Vec<String>,
}

/// Proofs of StoreBackups.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct VerifySpec {
    /// When the newest backup is tested, in the syntax of `backup.schedule`. The first backup is
    /// tested at once. Defaults to `@daily`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 128))]
    #[x_kube(validation = schedule_rule())]
    pub schedule: Option<String>,

    /// Ephemeral storage request and limit of a restore test. Defaults to no request and no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = size_rule(">"))]
    pub scratch_size: Option<Quantity>,
}

impl VerifySpec {
    pub fn schedule(&self) -> &str {
        self.schedule.as_deref().unwrap_or("@daily")
    }
}

/// The archive of a store.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ArchiveSpec {
    /// Seconds between uploads of changes, and so roughly the RPO. `0` takes only base snapshots.
    /// Defaults to `5`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 60))]
    pub interval_seconds: Option<i32>,

    /// Longest time between two base snapshots. Defaults to `6h`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 32))]
    #[x_kube(validation = duration_rule())]
    pub base_every: Option<String>,

    /// How far back every second can be restored. If the field is removed, the archive keeps its
    /// last value. Defaults to `7d`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 32))]
    #[x_kube(validation = duration_rule())]
    pub keep: Option<String>,

    /// Number of days for which one base snapshot each is kept, also beyond `keep`. If the field is
    /// removed, the archive keeps its last value. Defaults to `0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 3660))]
    pub keep_daily: Option<i32>,

    /// Number of weeks for which one base snapshot each is kept, also beyond `keep`. If the field
    /// is removed, the archive keeps its last value. Defaults to `0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 520))]
    pub keep_weekly: Option<i32>,

    /// The archive's bucket. Defaults to `backup.storage`, which must then be a bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub storage: Option<BucketStorage>,

    /// Ephemeral storage request and limit for restores and restore tests, which need about three
    /// times the size of a snapshot. Defaults to no request and no limit.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = size_rule(">"))]
    pub scratch_size: Option<Quantity>,

    /// If set, restores and restore tests use a PVC of this StorageClass and of `scratchSize`
    /// instead of the node's disk. Defaults to none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub scratch_storage_class_name: Option<String>,

    /// CPU and memory of the archive's pod, which also runs the restore tests. Defaults to
    /// `backup.resources`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<Resources>,
}

/// A Secret in the same namespace.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct SecretRef {
    /// Name of the Secret.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

/// The claim for backups: an existing one, or one that the operator creates.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.claimName) != has(self.size)").message("must set exactly one of claimName (an existing claim) and size (a new claim)"),
    validation = Rule::new("!has(self.storageClassName) || has(self.size)").message("storageClassName must come with size")
)]
pub struct PvcTarget {
    /// Name of an existing PVC in the same namespace. Set either this or `size`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub claim_name: Option<String>,

    /// Size of the PVC that the operator creates. The PVC can grow, never shrinks, and outlives the
    /// StoreCluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = size_rule(">"))]
    pub size: Option<Quantity>,

    /// StorageClass of the PVC that the operator creates. Defaults to the cluster's default class.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub storage_class_name: Option<String>,
}
