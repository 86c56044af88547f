//! Describes where a backup is stored, and gives a pod access to it.
//!
//! The kubelet mounts a bucket's Secrets and the age identity into the pod. The operator never
//! reads them.

use ballast_archive::bucket::{AZURE_KEYS, CA_KEY, GCS_KEYS, PROXY_KEYS, S3_KEYS};
use k8s_openapi::api::core::v1::{
    KeyToPath, Pod, PodSpec, ProjectedVolumeSource, SecretProjection, Volume, VolumeProjection,
};
use kube::ResourceExt;
use serde_json::json;

use super::hash;
use super::helper::empty_volume;
use super::pod::{add_volume, claim_volume};
use crate::agent::secrets_mount;
use crate::cluster::desired::Desired;
use crate::crd::{BackupArtifact, BackupLocation, BucketTarget, SecretRef, StoreBackupStatus};
use crate::pod_state::IDENTITY_VOLUME;

/// Mount point of the backup claim, or of the volume for an object's working copy.
pub const BACKUP_MOUNT: &str = "/backup";
/// Mount point of the volume for a packed backup's plain copy, and for a proof.
pub const SCRATCH_MOUNT: &str = "/scratch";
/// The ends of the names of a compressed file, and of one that is encrypted too.
pub const COMPRESSED_SUFFIX: &str = ".zst";
pub const ENCRYPTED_SUFFIX: &str = ".zst.age";
/// The key of `identitySecretRef`.
pub const IDENTITY_KEY: &str = "identity";
const IDENTITY_MOUNT: &str = "/etc/ballast/age";
const OTHER_IDENTITY_MOUNT: &str = "/etc/ballast/other-age";
/// Azure's webhook gives a workload identity only to pods with this label.
const AZURE_IDENTITY_LABEL: &str = "azure.workload.identity/use";

/// A backup on a claim or in a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupFile {
    Claim(BackupLocation),
    Object {
        bucket: Box<BucketTarget>,
        key: String,
    },
}

impl BackupFile {
    pub fn object(bucket: &BucketTarget, key: String) -> Self {
        let bucket = Box::new(bucket.clone());
        Self::Object { bucket, key }
    }

    /// The file of a backup that has started. Release 0.1 recorded only a `location`.
    pub fn recorded(status: &StoreBackupStatus) -> Option<Self> {
        status.location.clone().map(Self::Claim).or_else(|| {
            let artifact = status.artifact.as_ref()?;
            Some(Self::object(&artifact.bucket()?, artifact.key.clone()?))
        })
    }

    pub fn record(&self, status: &mut StoreBackupStatus) {
        let mut artifact = BackupArtifact {
            uri: self.uri(),
            ..BackupArtifact::default()
        };
        match self.clone() {
            Self::Claim(location) => status.location = Some(location),
            Self::Object { bucket, key } => {
                artifact.key = Some(key);
                match *bucket {
                    BucketTarget::S3(s3) => artifact.s3 = Some(s3),
                    BucketTarget::Gcs(gcs) => artifact.gcs = Some(gcs),
                    BucketTarget::Azure(azure) => artifact.azure = Some(azure),
                }
            }
        }
        status.artifact = Some(artifact);
    }

    /// Takes the store's current settings if it uses the same bucket. The recorded ones may name a
    /// Secret that has been replaced.
    #[must_use]
    pub fn with_access_of(self, desired: &Desired) -> Self {
        match (self, desired.bucket()) {
            (Self::Object { bucket, key }, Some(current)) if bucket.is_same_bucket(current) => {
                Self::object(current, key)
            }
            (file, _) => file,
        }
    }

    pub fn uri(&self) -> String {
        match self {
            Self::Claim(BackupLocation { claim_name, path }) => {
                format!("pvc://{claim_name}/{path}")
            }
            Self::Object { bucket, key } => bucket.uri(key),
        }
    }

    /// Whether the name says that the file is encrypted.
    pub fn is_encrypted(&self) -> bool {
        self.uri().ends_with(ENCRYPTED_SUFFIX)
    }

    /// Whether the name says that the file is compressed, and perhaps encrypted.
    pub fn is_packed(&self) -> bool {
        self.is_encrypted() || self.uri().ends_with(COMPRESSED_SUFFIX)
    }

    /// The path of the file, or of its working copy, in a pod. No other backup has it.
    pub fn path(&self) -> String {
        match self {
            Self::Claim(location) => format!("{BACKUP_MOUNT}/{}", location.path),
            Self::Object { .. } => format!("{BACKUP_MOUNT}/{}.db", hash(&self.uri())),
        }
    }

    /// The volume to mount at `BACKUP_MOUNT`.
    pub fn volume(&self) -> Volume {
        match self {
            Self::Claim(location) => claim_volume("backup", &location.claim_name),
            Self::Object { .. } => empty_volume("backup"),
        }
    }

    /// Adds the flags, Secrets and identity that the pod's agent needs to reach a bucket.
    #[must_use]
    pub fn grant_access(&self, mut pod: Pod) -> Pod {
        if let Self::Object { bucket, key } = self {
            let kind = bucket.kind();
            let settings = format!("--{kind}={}", json!(bucket));
            add_flags(&mut pod, [settings, format!("--{kind}-key={key}")]);
            mount_bucket(&mut pod, bucket);
        }
        pod
    }
}

/// The hash of a bucket's settings. That of an S3 bucket is the same in every release.
pub fn bucket_hash(bucket: &BucketTarget) -> String {
    match bucket {
        BucketTarget::S3(s3) => hash(s3),
        other => hash(&(other.kind(), other)),
    }
}

/// The flags with which `ballast archive` and `ballast restore` reach a mounted bucket.
pub fn bucket_flags(bucket: &BucketTarget) -> [String; 2] {
    [
        format!("--bucket-settings={}", json!(bucket)),
        format!("--bucket-secrets={}", secrets_mount(bucket)),
    ]
}

/// Adds flags to the pod's first container, before any `--`. The kubelet leaves them as they are.
pub fn add_flags(pod: &mut Pod, flags: impl IntoIterator<Item = String>) {
    let Some(container) = spec(pod).containers.first_mut() else {
        return;
    };
    let args = container.args.get_or_insert_default();
    let end = args.iter().position(|arg| arg == "--");
    let end = end.unwrap_or(args.len());
    // The kubelet would expand `$(NAME)`.
    let escaped = flags.into_iter().map(|flag| flag.replace('$', "$$"));
    args.splice(end..end, escaped);
}

/// Gives the pod the bucket's ServiceAccount, and its first container the bucket's Secrets.
pub fn mount_bucket(pod: &mut Pod, bucket: &BucketTarget) {
    if let Some(account) = bucket.service_account() {
        spec(pod).service_account_name = Some(account.clone());
    }

    let keys: &[&str] = match bucket {
        BucketTarget::S3(_) => &S3_KEYS,
        BucketTarget::Gcs(_) => &GCS_KEYS,
        BucketTarget::Azure(_) => &AZURE_KEYS,
    };
    if matches!(bucket, BucketTarget::Azure(_)) && bucket.credentials().is_none() {
        pod.labels_mut()
            .insert(AZURE_IDENTITY_LABEL.to_owned(), "true".to_owned());
    }
    let proxy = bucket
        .proxy()
        .and_then(|p| p.credentials_secret_ref.as_ref());
    let secrets = [
        (bucket.credentials(), keys),
        (bucket.authority(), &[CA_KEY]),
        (proxy, &PROXY_KEYS),
    ];
    let sources: Vec<_> = secrets
        .into_iter()
        .filter_map(|(secret, keys)| Some(project(&secret?.name, keys)))
        .collect();
    if !sources.is_empty() {
        mount_secrets(pod, bucket.kind(), &secrets_mount(bucket), sources);
    }
}

/// Mounts an age identity in the pod's first container. Returns the flag `--identity`, whose file
/// is missing if the Secret or its key is.
pub fn mount_identity(pod: &mut Pod, secret: &SecretRef) -> String {
    let sources = vec![project(&secret.name, &[IDENTITY_KEY])];
    mount_secrets(pod, IDENTITY_VOLUME, IDENTITY_MOUNT, sources);
    format!("--identity={IDENTITY_MOUNT}/{IDENTITY_KEY}")
}

/// Gives the pod's agent an age identity, and the Secret's name for its errors.
pub fn grant_identity(pod: &mut Pod, secret: &SecretRef) {
    let file = mount_identity(pod, secret);
    add_flags(pod, [file, format!("--identity-secret={}", secret.name)]);
}

/// Lets the pod's agent decrypt with `secret`, or else with the store's present keys. A backup's
/// Secret may have been renamed since, or may hold an older key that the present one lacks.
pub fn grant_identities(pod: &mut Pod, secret: &SecretRef, desired: &Desired) {
    grant_identity(pod, secret);

    let encryption = (desired.backup.as_ref()).and_then(|backup| backup.encryption.as_ref());
    let present = encryption.map(|keys| &keys.identity_secret_ref);
    if let Some(present) = present.filter(|present| *present != secret) {
        let sources = vec![project(&present.name, &[IDENTITY_KEY])];
        mount_secrets(pod, "other-age", OTHER_IDENTITY_MOUNT, sources);
        let flag = format!("--other-identity={OTHER_IDENTITY_MOUNT}/{IDENTITY_KEY}");
        add_flags(pod, [flag]);
    }
}

/// Mounts an empty volume at `SCRATCH_MOUNT` in the pod's first container.
pub fn mount_scratch(pod: &mut Pod) {
    add_volume(pod, empty_volume("scratch"), SCRATCH_MOUNT, false);
}

/// Mounts keys of Secrets in one folder of the pod's first container.
pub(super) fn mount_secrets(pod: &mut Pod, name: &str, path: &str, sources: Vec<VolumeProjection>) {
    let volume = Volume {
        name: name.to_owned(),
        projected: Some(ProjectedVolumeSource {
            sources: Some(sources),
            ..Default::default()
        }),
        ..Volume::default()
    };
    add_volume(pod, volume, path, true);
}

fn spec(pod: &mut Pod) -> &mut PodSpec {
    pod.spec.get_or_insert_default()
}

/// Those of `keys` that the Secret has. They are optional, so that the pod's program can name what
/// is missing. The pod would otherwise stay in ContainerCreating, with no reason in its status.
pub(super) fn project(secret: &str, keys: &[&str]) -> VolumeProjection {
    let items = keys.iter().map(|&key| KeyToPath {
        key: key.to_owned(),
        path: key.to_owned(),
        ..KeyToPath::default()
    });
    VolumeProjection {
        secret: Some(SecretProjection {
            name: secret.to_owned(),
            items: Some(items.collect()),
            optional: Some(true),
        }),
        ..VolumeProjection::default()
    }
}
