//! Describes where a backup is stored, and gives a pod access to it.
//!
//! The kubelet mounts a bucket's Secrets into the pod. The operator never reads them.

use k8s_openapi::api::core::v1::{
    KeyToPath, PodSpec, ProjectedVolumeSource, SecretProjection, Volume, VolumeProjection,
};
use serde_json::json;

use super::hash;
use super::helper::empty_volume;
use super::pod::{claim_volume, mount};
use crate::agent::{CA_KEY, CREDENTIAL_KEYS, PROXY_KEYS, S3_SECRETS_MOUNT};
use crate::cluster::desired::Desired;
use crate::crd::{BackupArtifact, BackupLocation, S3Target, SecretRef, StoreBackupStatus};

/// Mount point of the backup claim, or of the volume for an object's working copy.
pub const BACKUP_MOUNT: &str = "/backup";

/// A backup on a claim or in a bucket.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupFile {
    Claim(BackupLocation),
    Object { s3: Box<S3Target>, key: String },
}

impl BackupFile {
    pub fn object(s3: &S3Target, key: String) -> Self {
        let s3 = Box::new(s3.clone());
        Self::Object { s3, key }
    }

    /// The file of a backup that has started. Release 0.1 recorded only a `location`.
    pub fn recorded(status: &StoreBackupStatus) -> Option<Self> {
        status.location.clone().map(Self::Claim).or_else(|| {
            let artifact = status.artifact.as_ref()?;
            Some(Self::object(artifact.s3.as_ref()?, artifact.key.clone()?))
        })
    }

    pub fn record(&self, status: &mut StoreBackupStatus) {
        let mut artifact = BackupArtifact {
            uri: self.uri(),
            s3: None,
            key: None,
        };
        match self.clone() {
            Self::Claim(location) => status.location = Some(location),
            Self::Object { s3, key } => (artifact.s3, artifact.key) = (Some(*s3), Some(key)),
        }
        status.artifact = Some(artifact);
    }

    /// Takes the store's current settings if it uses the same bucket. The recorded ones may name a
    /// Secret that has been replaced.
    #[must_use]
    pub fn with_access_of(self, desired: &Desired) -> Self {
        match (self, desired.bucket()) {
            (Self::Object { s3, key }, Some(current))
                if (&s3.endpoint, &s3.bucket) == (&current.endpoint, &current.bucket) =>
            {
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
            Self::Object { s3, key } => s3.uri(key),
        }
    }

    /// The path of the file, or of its working copy, in a pod. No other backup has it.
    pub fn path(&self) -> String {
        match self {
            Self::Claim(location) => format!("{BACKUP_MOUNT}/{}", location.path),
            Self::Object { .. } => format!("{BACKUP_MOUNT}/{}.db", hash(&self.uri())),
        }
    }

    /// The volume to mount at `BACKUP_MOUNT`.
    pub fn volume(&self, read_only: bool) -> Volume {
        match self {
            Self::Claim(location) => claim_volume("backup", &location.claim_name, read_only),
            Self::Object { .. } => empty_volume("backup"),
        }
    }

    /// Adds the flags, Secrets and identity that the pod's agent needs to reach a bucket.
    pub fn grant_access(&self, mut pod: PodSpec) -> PodSpec {
        let (Self::Object { s3, key }, [agent]) = (self, &mut pod.containers[..]) else {
            return pod;
        };
        pod.service_account_name
            .clone_from(&s3.service_account_name);
        let args = agent.args.get_or_insert_default();
        let end = args
            .iter()
            .position(|arg| arg == "--")
            .unwrap_or(args.len());
        let flags = [format!("--s3={}", json!(s3)), format!("--s3-key={key}")];
        // The kubelet would expand `$(NAME)`.
        args.splice(end..end, flags.map(|flag| flag.replace('$', "$$")));

        let credentials = s3
            .credentials_secret_ref
            .iter()
            .map(|s| project(s, &CREDENTIAL_KEYS));
        let authority = s3.ca_secret_ref.iter().map(|s| project(s, &[CA_KEY]));
        let proxy = s3.proxy.iter().flat_map(|p| &p.credentials_secret_ref);
        let proxy = proxy.map(|s| project(s, &PROXY_KEYS));
        let sources: Vec<_> = credentials.chain(authority).chain(proxy).collect();
        if !sources.is_empty() {
            agent
                .volume_mounts
                .get_or_insert_default()
                .push(mount("s3", S3_SECRETS_MOUNT, true));
            pod.volumes.get_or_insert_default().push(Volume {
                name: "s3".to_owned(),
                projected: Some(ProjectedVolumeSource {
                    sources: Some(sources),
                    ..Default::default()
                }),
                ..Volume::default()
            });
        }
        pod
    }
}

/// Optional, so that the agent can name a missing Secret or key. The pod would otherwise stay in
/// ContainerCreating, with no reason in its status.
fn project(secret: &SecretRef, keys: &[&str]) -> VolumeProjection {
    let items = keys.iter().map(|&key| KeyToPath {
        key: key.to_owned(),
        path: key.to_owned(),
        ..KeyToPath::default()
    });
    VolumeProjection {
        secret: Some(SecretProjection {
            name: secret.name.clone(),
            items: Some(items.collect()),
            optional: Some(true),
        }),
        ..VolumeProjection::default()
    }
}
