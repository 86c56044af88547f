//! Defines the sections that name a bucket of S3, Google Cloud Storage or Azure Blob Storage.
//!
//! Pods get a section as JSON, and read it as `ballast_archive::bucket::Settings`.
#![expect(
    unreachable_pub,
    reason = "KubeSchema copies each struct into a function's body"
)]

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::SecretRef;
use super::backup_spec::exactly_one;

/// A bucket: exactly one of `s3`, `gcs` and `azure`.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = exactly_one(&["s3", "gcs", "azure"]))]
pub struct BucketStorage {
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

impl BucketStorage {
    pub fn bucket(&self) -> Option<BucketTarget> {
        BucketTarget::among(self.s3.as_ref(), self.gcs.as_ref(), self.azure.as_ref())
    }
}

fn credentials_rule() -> kube::core::Rule {
    kube::core::Rule::new("has(self.credentialsSecretRef) || has(self.serviceAccountName)")
        .message("must set credentialsSecretRef, or serviceAccountName to use the pod's identity")
}

/// A bucket of Amazon S3 or of a compatible service, and how to reach it.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = credentials_rule())]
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

/// A bucket of Google Cloud Storage, and how to reach it.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = credentials_rule())]
pub struct GcsTarget {
    /// Name of an existing bucket.
    #[schemars(length(min = 1, max = 222))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9][a-z0-9._-]*$')").message("must be a bucket's name in lower case, without gs:// or a path"))]
    pub bucket: String,

    /// Folder in the bucket for new backups. Stores may share one. Defaults to the bucket's root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    pub prefix: Option<String>,

    /// URL of the service, without the bucket. Defaults to `https://storage.googleapis.com`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')").message("must be an http:// or https:// URL, without credentials or a query"))]
    pub endpoint: Option<String>,

    /// A Secret whose GOOGLE_SERVICE_ACCOUNT_KEY is the JSON key of a service account. Required
    /// without `serviceAccountName`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,

    /// ServiceAccount of the pods that use the bucket. Without `credentialsSecretRef` they
    /// authenticate with its workload identity. Defaults to the namespace's `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub service_account_name: Option<String>,

    /// A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,

    /// The HTTP proxy through which the bucket is reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxySpec>,
}

/// A container of Azure Blob Storage, and how to reach it.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = credentials_rule())]
pub struct AzureTarget {
    /// Name of the storage account.
    #[schemars(length(min = 1, max = 64))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9]+$')").message("must be a storage account's name in lower case, without a domain"))]
    pub account: String,

    /// Name of an existing container.
    #[schemars(length(min = 1, max = 63))]
    #[x_kube(validation = Rule::new("self.matches('^[a-z0-9][a-z0-9-]*$')").message("must be a container's name in lower case, without az:// or a path"))]
    pub container: String,

    /// Folder in the container for new backups. Stores may share one. Defaults to the container's
    /// root.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    pub prefix: Option<String>,

    /// URL of the account, without the container. Defaults to
    /// `https://<account>.blob.core.windows.net`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 512))]
    #[x_kube(validation = Rule::new("self.matches('^https?://[^/@?#[:space:]][^@?#[:space:]]*$')").message("must be an http:// or https:// URL, without credentials or a query"))]
    pub endpoint: Option<String>,

    /// A Secret with AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN. Required without
    /// `serviceAccountName`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub credentials_secret_ref: Option<SecretRef>,

    /// ServiceAccount of the pods that use the container. Without `credentialsSecretRef` they
    /// authenticate with its workload identity. Defaults to the namespace's `default`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub service_account_name: Option<String>,

    /// A Secret whose `ca.crt` is trusted in addition to the public certificate authorities.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ca_secret_ref: Option<SecretRef>,

    /// The HTTP proxy through which the container is reached.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub proxy: Option<ProxySpec>,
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

/// A bucket of any kind. It serializes as its section does.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
#[serde(untagged)]
pub enum BucketTarget {
    S3(S3Target),
    Gcs(GcsTarget),
    Azure(AzureTarget),
}

/// Borrows a field that the sections of all kinds have.
macro_rules! shared {
    ($target:expr, $field:ident) => {
        match $target {
            BucketTarget::S3(section) => section.$field.as_ref(),
            BucketTarget::Gcs(section) => section.$field.as_ref(),
            BucketTarget::Azure(section) => section.$field.as_ref(),
        }
    };
}

impl BucketTarget {
    /// The section that is set.
    pub fn among(
        s3: Option<&S3Target>,
        gcs: Option<&GcsTarget>,
        azure: Option<&AzureTarget>,
    ) -> Option<Self> {
        (s3.cloned().map(Self::S3))
            .or_else(|| gcs.cloned().map(Self::Gcs))
            .or_else(|| azure.cloned().map(Self::Azure))
    }

    /// The name of its section.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::S3(_) => "s3",
            Self::Gcs(_) => "gcs",
            Self::Azure(_) => "azure",
        }
    }

    /// The URI of the bucket's root, with a final slash.
    pub fn root(&self) -> String {
        match self {
            Self::S3(s3) => format!("s3://{}/", s3.bucket),
            Self::Gcs(gcs) => format!("gs://{}/", gcs.bucket),
            Self::Azure(azure) => format!("az://{}/", azure.container),
        }
    }

    /// The key of `path` under the prefix.
    pub fn key(&self, path: &str) -> String {
        let prefix = shared!(self, prefix).map_or("", String::as_str);
        let parts: Vec<&str> = prefix
            .split('/')
            .filter(|part| !matches!(*part, "" | "."))
            .chain([path])
            .collect();
        parts.join("/")
    }

    /// A key that a user gave, who may have pasted the object's whole URI.
    pub fn plain_key<'a>(&self, key: &'a str) -> &'a str {
        let key = key.trim_end();
        key.strip_prefix(&self.root())
            .unwrap_or(key)
            .trim_start_matches('/')
    }

    /// The URI of a whole key. The prefix is not added.
    pub fn uri(&self, key: &str) -> String {
        self.root() + self.plain_key(key)
    }

    /// Whether both name the same bucket, whatever their credentials and folders.
    pub fn is_same_bucket(&self, other: &Self) -> bool {
        let account = |target: &Self| match target {
            Self::Azure(azure) => Some(azure.account.clone()),
            Self::S3(_) | Self::Gcs(_) => None,
        };
        self.root() == other.root()
            && shared!(self, endpoint) == shared!(other, endpoint)
            && account(self) == account(other)
    }

    pub fn service_account(&self) -> Option<&String> {
        shared!(self, service_account_name)
    }

    pub fn credentials(&self) -> Option<&SecretRef> {
        shared!(self, credentials_secret_ref)
    }

    pub fn authority(&self) -> Option<&SecretRef> {
        shared!(self, ca_secret_ref)
    }

    pub fn proxy(&self) -> Option<&ProxySpec> {
        shared!(self, proxy)
    }
}
