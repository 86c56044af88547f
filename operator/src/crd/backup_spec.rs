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

    /// Destination of backups: exactly one of `pvc` and `s3`.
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

    /// Successful backups younger than this are kept beyond `count`, so that backups of an emptied
    /// store do not replace the good ones at once. Defaults to `86400` for a bucket, and `0` for a
    /// claim, whose size is fixed.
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
#[x_kube(validation = Rule::new("has(self.pvc) != has(self.s3)").message("must set exactly one of pvc and s3"))]
pub struct BackupStorage {
    /// A PersistentVolumeClaim.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub pvc: Option<PvcTarget>,

    /// A bucket of Amazon S3 or of a compatible service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Target>,
}

/// A bucket, and how to reach it.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new("has(self.credentialsSecretRef) || has(self.serviceAccountName)").message("must set credentialsSecretRef, or serviceAccountName to use the pod's identity"))]
pub struct S3Target {
    /// Name of an existing bucket.
    #[schemars(length(min = 1, max = 255))]
    #[x_kube(validation = Rule::new("self.matches('^[A-Za-z0-9][A-Za-z0-9._-]*$')").message("must be a bucket's name, without s3:// or a path"))]
    pub bucket: String,

    /// Folder in the bucket for new backups. Stores may share one. Defaults to the bucket's root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    pub prefix: Option<String>,

    /// URL of the service, without the bucket. Defaults to Amazon S3.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')").message("must be an http:// or https:// URL, without credentials or a query"))]
    pub endpoint: Option<String>,

    /// Region of the bucket. Defaults to that of the pod's identity, or else us-east-1.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 64))]
    #[x_kube(validation = Rule::new("self.matches('^[A-Za-z0-9._-]+$')").message("must be a region's code, such as eu-west-1"))]
    pub region: Option<String>,

    /// Puts the bucket in the URL's path instead of its host name. Defaults to `true` with an
    /// `endpoint` or with a dot in the bucket's name, and otherwise `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub path_style: Option<bool>,

    /// Sends `x-amz-checksum-sha256` with uploads. Object Lock requires it, and some compatible
    /// services refuse it. Defaults to `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub checksums: Option<bool>,

    /// A Secret with AWS_ACCESS_KEY_ID, AWS_SECRET_ACCESS_KEY and optionally AWS_SESSION_TOKEN.
    /// Required without `serviceAccountName`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,

    /// ServiceAccount of the pods that use the bucket. Without `credentialsSecretRef` they
    /// authenticate with the identity that the platform gives them. Defaults to the namespace's
    /// `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub service_account_name: Option<String>,

    /// A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,

    /// The HTTP proxy through which the bucket is reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxySpec>,

    /// URL of the service at which a web identity is exchanged for credentials. Defaults to
    /// `https://sts.<region>.amazonaws.com`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https://[^/@?#[:space:]][^@?#[:space:]]*$')").message("must be an https:// URL, without credentials or a query"))]
    pub sts_endpoint: Option<String>,

    /// Sends `x-amz-server-side-encryption` with uploads: `AES256`, `aws:kms` or `aws:kms:dsse`.
    /// Defaults to `aws:kms` with a `kmsKeyID`, and otherwise the bucket's default encryption.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 16))]
    #[x_kube(validation = Rule::new("self in ['AES256', 'aws:kms', 'aws:kms:dsse']").message("must be AES256, aws:kms or aws:kms:dsse"))]
    pub server_side_encryption: Option<String>,

    /// ID, alias or ARN of the KMS key with which the service encrypts new backups.
    #[serde(default, rename = "kmsKeyID", skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 2048))]
    #[x_kube(validation = Rule::new("self.matches('^[!-~]+$')").message("must be a key's ID, alias or ARN, without spaces"))]
    pub kms_key_id: Option<String>,
}

/// An HTTP proxy.
#[derive(KubeSchema, Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ProxySpec {
    /// URL of the proxy, such as `http://proxy.example.com:3128`.
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/@?#[:space:]]+/?$')").message("must be an http:// or https:// URL; a user and a password belong in credentialsSecretRef"))]
    pub url: String,

    /// Domains and address ranges that are reached directly, separated by commas as in NO_PROXY.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 4096))]
    pub no_proxy: Option<String>,

    /// A Secret with PROXY_USERNAME and PROXY_PASSWORD.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,
}

impl S3Target {
    /// The key of `path` under the prefix.
    pub fn key(&self, path: &str) -> String {
        let folders = self.prefix.iter().flat_map(|prefix| prefix.split('/'));
        let parts: Vec<&str> = folders
            .filter(|part| !matches!(*part, "" | "."))
            .chain([path])
            .collect();
        parts.join("/")
    }

    /// A key that a user gave, who may have pasted the object's whole URI.
    pub fn plain_key<'a>(&self, key: &'a str) -> &'a str {
        let (key, root) = (key.trim_end(), format!("s3://{}/", self.bucket));
        key.strip_prefix(&root)
            .unwrap_or(key)
            .trim_start_matches('/')
    }

    pub fn uri(&self, key: &str) -> String {
        format!("s3://{}/{}", self.bucket, self.plain_key(key))
    }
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
    /// Name of an existing claim in the same namespace. Set either this or `size`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub claim_name: Option<String>,

    /// Size of the claim that the operator creates. The claim can grow, never shrinks, and outlives
    /// the StoreCluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "size_schema")]
    #[x_kube(validation = size_rule(">"))]
    pub size: Option<Quantity>,

    /// StorageClass of the claim that the operator creates. Defaults to the cluster's default
    /// class.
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
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = Rule::new("has(self.backupRef) != has(self.s3)").message("must set exactly one of backupRef and s3"),
    validation = Rule::new("has(self.key) == has(self.s3)").message("s3 and key must be set together")
)]
pub struct RestoreSpec {
    /// The backup, in the same namespace. Set either this, or `s3` and `key`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_ref: Option<BackupRef>,

    /// The bucket of a backup that has no StoreBackup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Target>,

    /// The whole key of the backup in that bucket. `s3.prefix` is not added to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024))]
    pub key: Option<String>,

    /// A restored store starts at a revision that follows the clock, so that no revision is served
    /// twice. Only if the backup is ahead of the clock is this amount added to its revision
    /// instead, and at least 1000000000.
    #[serde(default = "default_bump")]
    #[schemars(range(min = 1, max = 1_000_000_000_000_i64))]
    pub bump_revision: i64,
}

impl RestoreSpec {
    /// The name of the StoreBackup, or the URI of the object.
    pub fn source_name(&self) -> Option<String> {
        match &self.backup_ref {
            Some(backup) => Some(backup.name.clone()),
            None => Some(self.s3.as_ref()?.uri(self.key.as_ref()?)),
        }
    }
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
