//! Defines StoreBackup: one backup of one StoreCluster.
//!
//! The operator creates one for each scheduled time, and users create them for on-demand backups.
//! `controller/backup/cleanup.rs` decides whether the file goes with the object.
#![expect(
    unreachable_pub,
    reason = "KubeSchema copies each struct into a function's body"
)]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema, ResourceExt};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::labels::WITHOUT_QUORUM_REQUEST;
use super::{AzureTarget, BucketTarget, EncryptionSpec, GcsTarget, S3Target, conditions};
use crate::clock::is_in_future;

/// The store to back up. Immutable.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "ballast.dev",
    version = "v1alpha1",
    kind = "StoreBackup",
    plural = "storebackups",
    shortname = "stb",
    category = "ballast",
    namespaced,
    status = "StoreBackupStatus",
    derive = "PartialEq",
    doc = "One backup of a StoreCluster. Deleting the object deletes its file only if the store has a newer backup, or with the annotation ballast.dev/delete-file=true.",
    validation = Rule::new("self.metadata.name.size() <= 56").message("metadata.name must be no longer than 56 characters, since a pod is named after it"),
    validation = Rule::new("self.spec == oldSelf.spec").message("spec must not change after creation"),
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "Succeeded", type_ = "string", json_path = ".status.conditions[?(@.type=='Succeeded')].status"),
    printcolumn(name = "Reason", type_ = "string", json_path = ".status.conditions[?(@.type=='Succeeded')].reason"),
    printcolumn(name = "Revision", type_ = "integer", json_path = ".status.revision"),
    printcolumn(name = "Size", type_ = "string", json_path = ".status.size"),
    printcolumn(name = "Completed", type_ = "date", json_path = ".status.completionTime"),
    printcolumn(name = "Proof", type_ = "string", json_path = ".status.verified.outcome", priority = 1),
    printcolumn(name = "Path", type_ = "string", json_path = ".status.location.path", priority = 1),
    printcolumn(name = "URI", type_ = "string", json_path = ".status.artifact.uri", priority = 1),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = 1),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp")
)]
#[serde(rename_all = "camelCase")]
pub struct StoreBackupSpec {
    /// The StoreCluster to back up, in the same namespace. Its `spec.backup` sets the destination.
    pub cluster_ref: ClusterRef,
}

impl StoreBackup {
    /// Whether the backup succeeded, or None while it is pending or running.
    pub fn outcome(&self) -> Option<bool> {
        let succeeded = conditions::get(&self.status.as_ref()?.conditions, conditions::SUCCEEDED)?;
        (succeeded.status != "Unknown").then(|| succeeded.status == "True")
    }

    pub fn has_started(&self) -> bool {
        self.status.as_ref().is_some_and(|s| s.start_time.is_some())
    }

    pub fn is_finished(&self) -> bool {
        self.outcome().is_some()
    }

    pub fn is_pending(&self) -> bool {
        !self.has_started() && !self.is_finished()
    }

    /// When the backup finished, unless that time is in the future.
    pub fn ended(&self, now: i64) -> Option<i64> {
        let time = self.status.as_ref()?.completion_time.as_ref()?;
        (!is_in_future(time, now)).then_some(time.0.as_second())
    }

    /// The time of the data. Writes between it and the backup's end are not in the file.
    pub fn data_time(&self) -> Option<&Time> {
        let status = self.status.as_ref()?;
        let best_first = [
            &status.snapshot_time,
            &status.start_time,
            &status.completion_time,
        ];
        best_first.into_iter().flatten().next()
    }

    /// The member that this backup reads without a quorum.
    pub fn survivor(&self) -> Option<&String> {
        self.annotations().get(WITHOUT_QUORUM_REQUEST)
    }

    /// The latest proof.
    pub fn proof(&self) -> Option<&BackupProof> {
        self.status.as_ref()?.verified.as_ref()
    }

    pub fn is_being_proved(&self) -> bool {
        self.status.iter().any(|s| s.verify_start_time.is_some())
    }

    /// Whether the latest proof found the file damaged.
    pub fn is_disproved(&self) -> bool {
        self.proof()
            .is_some_and(|proof| proof.outcome == ProofOutcome::Failed)
    }

    /// Whether the backup has written its file, whatever has become of that since.
    pub fn has_written(&self) -> bool {
        self.outcome() == Some(true) || self.status.iter().any(|status| status.sha256.is_some())
    }

    /// Whether the file was written, and has been found to be gone.
    pub fn is_missing(&self) -> bool {
        self.has_written() && self.outcome() == Some(false)
    }

    /// Whether the file's claim was replaced, and the file has not been found on the new one yet.
    pub fn is_unconfirmed(&self) -> bool {
        self.status.iter().any(|status| status.file_unconfirmed)
    }

    /// Whether the backup has succeeded, and nothing suggests that its file is gone or damaged.
    pub fn is_sound(&self) -> bool {
        self.outcome() == Some(true) && !self.is_disproved() && !self.is_unconfirmed()
    }

    /// Whether the backup can be relied on to hold all that its store had at its time.
    pub fn is_good(&self, now: i64) -> bool {
        self.is_sound()
            && self.metadata.deletion_timestamp.is_none()
            && self.survivor().is_none()
            && self.ended(now).is_some()
    }

    /// Whether the backup was started for this store. A store that is applied again on its retained
    /// volumes has a new UID, but the same cluster ID.
    pub fn is_of(&self, uid: &str, cluster_id: Option<&str>) -> bool {
        self.status.as_ref().is_some_and(|status| {
            status.cluster_uid.as_deref() == Some(uid)
                || (cluster_id.is_some() && status.cluster_id.as_deref() == cluster_id)
        })
    }
}

/// A StoreCluster in the same namespace.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ClusterRef {
    /// Name of the StoreCluster.
    #[schemars(length(min = 1, max = 253))]
    pub name: String,
}

/// Progress and result of the backup.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct StoreBackupStatus {
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// The Succeeded condition: Unknown while pending or running, then True or False. It changes
    /// again only if the file disappears or reappears.
    #[serde(default)]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,

    /// UID of the StoreCluster that was backed up.
    #[serde(
        default,
        rename = "clusterUID",
        skip_serializing_if = "Option::is_none"
    )]
    pub cluster_uid: Option<String>,

    /// Cluster ID of the store that was backed up, hexadecimal.
    #[serde(default, rename = "clusterID", skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,

    /// True if this status was rebuilt from the annotation `ballast.dev/record`, as after a restore
    /// by Velero. Such a StoreBackup never deletes its file.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub handed_back: bool,

    /// End of the pause after a failed attempt.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_attempt_time: Option<Time>,

    /// Time of the next check that the file still exists.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next_check_time: Option<Time>,

    /// Number of backup pods that failed and were retried.
    #[serde(default, skip_serializing_if = "super::is_zero")]
    pub failed_attempts: i32,

    /// Time at which the backup started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_time: Option<Time>,

    /// Time of the backup's data. If it is absent, the data is no older than `startTime`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub snapshot_time: Option<Time>,

    /// Time at which the backup succeeded or failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub completion_time: Option<Time>,

    /// Revision of the backup, read from the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub revision: Option<i64>,

    /// Number of records in the file.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub total_keys: Option<i64>,

    /// Size of the file in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size_bytes: Option<i64>,

    /// Size of the file in human-readable form.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub size: Option<String>,

    /// SHA-256 of the whole file, hexadecimal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sha256: Option<String>,

    /// The keys that the file is encrypted to.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionSpec>,

    /// The reference hash for restore tests: `<member ID>:<hash>:<compact revision>`, from a second
    /// member if the store has one. Absent if no member returned a hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<String>,

    /// Time at which the running restore test started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verify_start_time: Option<Time>,

    /// The latest restore test.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub verified: Option<BackupProof>,

    /// The member that the latest attempt read from.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,

    /// Where the backup is stored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub artifact: Option<BackupArtifact>,

    /// Location of the file, if it is on a PVC.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub location: Option<BackupLocation>,

    /// UID of the PVC that has the name in `location`, or `none` while there is no usable one.
    #[serde(default, rename = "claimUID", skip_serializing_if = "Option::is_none")]
    pub claim_uid: Option<String>,

    /// True if the PVC was replaced, until a check has looked for the file. Meanwhile the backup
    /// does not count for its store.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub file_unconfirmed: bool,

    /// User, placement and resources of the pod that wrote the file. Used to remove the file after
    /// the StoreCluster is deleted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "super::record_schema")]
    pub pod_settings: Option<serde_json::Value>,

    /// Human-readable summary of the backup's progress or failure.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// The result of restoring a backup.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupProof {
    /// Time at which the test ended.
    pub time: Time,
    /// `Failed` means that the file is damaged or differs from the store. `CouldNotRun` says
    /// nothing about the file.
    pub outcome: ProofOutcome,
    /// Hash of the restored keys, as `etcdctl endpoint hashkv` prints it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hash: Option<i64>,
    /// ID of the member whose hash was compared. Absent if the backup has no reference hash.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub witness: Option<String>,
    /// Seconds that the download and the restore took, rounded up.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub duration_seconds: Option<i64>,
    /// Why the test did not pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
    /// The value of the annotation `ballast.dev/verify` when the test started.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub request: Option<String>,
}

impl BackupProof {
    /// A proof that ended before the backup was restored.
    pub fn stopped(time: Time, outcome: ProofOutcome, why: String) -> Self {
        Self {
            time,
            outcome,
            hash: None,
            witness: None,
            duration_seconds: None,
            message: Some(why),
            request: None,
        }
    }
}

/// The outcome of a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum ProofOutcome {
    Passed,
    Failed,
    CouldNotRun,
}

/// Where a backup is stored.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct BackupArtifact {
    /// `s3://<bucket>/<key>`, `gs://<bucket>/<key>`, `az://<container>/<key>` or
    /// `pvc://<claim>/<path>`.
    pub uri: String,
    /// The S3 bucket, as it was configured when the backup was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Target>,
    /// The Google Cloud Storage bucket, as it was configured when the backup was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gcs: Option<GcsTarget>,
    /// The Azure container, as it was configured when the backup was taken.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azure: Option<AzureTarget>,
    /// The object's key in that bucket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key: Option<String>,
}

impl BackupArtifact {
    pub fn bucket(&self) -> Option<BucketTarget> {
        BucketTarget::among(self.s3.as_ref(), self.gcs.as_ref(), self.azure.as_ref())
    }
}

/// A file on a claim.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct BackupLocation {
    /// Name of the PersistentVolumeClaim.
    pub claim_name: String,
    /// Path relative to the root of the volume.
    pub path: String,
}
