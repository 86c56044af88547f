//! Defines StoreRestore: replaces the data of a StoreCluster, which keeps its name and Secrets.
#![expect(
    unreachable_pub,
    reason = "KubeSchema copies each struct into a function's body"
)]

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, Time};
use kube::{CustomResource, KubeSchema};
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::backup_spec::exactly_one;
use super::conditions::{self, ConditionState, SUCCEEDED, Status};
use super::restore_spec::default_bump;
use super::{
    ArchiveSource, AzureTarget, BackupRef, ClusterRef, GcsTarget, RestoreSpec, S3Target, SecretRef,
};

/// The default of `spec.keepOldVolumesSeconds`.
pub const KEEP_OLD_VOLUMES_SECS: i64 = 86_400;

/// The operator writes the phase `Switched` only if the object is as it was read. With this rule,
/// an abort that the API server accepts is therefore always honoured.
const ABORT_RULE: &str = "!has(self.spec.abort) || !self.spec.abort || \
    (has(oldSelf.spec.abort) && oldSelf.spec.abort) || !has(oldSelf.status) || \
    !has(oldSelf.status.phase) || !(oldSelf.status.phase in ['Switched', 'Growing', 'Done'])";

const IMMUTABLE_RULE: &str = "self.clusterRef == oldSelf.clusterRef && \
    self.replacesClusterID == oldSelf.replacesClusterID && self.source == oldSelf.source && \
    (has(self.keepOldVolumesSeconds) ? self.keepOldVolumesSeconds : -1) == \
    (has(oldSelf.keepOldVolumesSeconds) ? oldSelf.keepOldVolumesSeconds : -1)";

/// The store, and the data that replaces its own.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "ballast.dev",
    version = "v1alpha1",
    kind = "StoreRestore",
    plural = "storerestores",
    shortname = "str",
    category = "ballast",
    namespaced,
    status = "StoreRestoreStatus",
    derive = "PartialEq",
    doc = "Replaces the data of a StoreCluster, which keeps its name, its Secrets and its endpoints. Deleting the object before the switch aborts the restore.",
    validation = Rule::new(ABORT_RULE).message("spec.abort must be set before the store switches, and comes too late; to go back, restore from the first of status.oldVolumes"),
    printcolumn(name = "Cluster", type_ = "string", json_path = ".spec.clusterRef.name"),
    printcolumn(name = "Phase", type_ = "string", json_path = ".status.phase"),
    printcolumn(name = "Revision", type_ = "integer", json_path = ".status.restored.revision"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    printcolumn(name = "Message", type_ = "string", json_path = ".status.message", priority = 1)
)]
#[serde(rename_all = "camelCase")]
#[x_kube(validation = Rule::new(IMMUTABLE_RULE).message("must not change after creation, except for abort and stoppedMembers"))]
pub struct StoreRestoreSpec {
    /// The StoreCluster whose data is replaced, in the same namespace.
    pub cluster_ref: ClusterRef,

    /// Must equal the store's `status.clusterID`. A restore changes that ID, so a manifest that is
    /// applied again is rejected.
    #[serde(rename = "replacesClusterID")]
    #[schemars(length(min = 1, max = 16))]
    #[x_kube(validation = Rule::new("self.matches('^[0-9a-fA-F]+$')").message("must be the store's status.clusterID, such as 8e9e05c52164694d"))]
    pub replaces_cluster_id: String,

    /// Where the data comes from.
    pub source: DataSource,

    /// Members on unreachable nodes, such as `sample-1`, that you know to be stopped. The restore
    /// does not wait for them, or for their volumes. If a majority of the members still runs, two
    /// stores accept writes.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    #[schemars(length(max = 10), inner(length(max = 63)))]
    pub stopped_members: Vec<String>,

    /// Ends the restore and brings the old members back, with all their data. It is refused once
    /// the store has switched. Defaults to `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abort: Option<bool>,

    /// How long the old members' volumes are kept. If the store takes backups, they are also kept
    /// until a backup of the restored store has succeeded. Defaults to 86400.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0, max = 315_360_000))]
    pub keep_old_volumes_seconds: Option<i64>,
}

/// The data of a restore in place.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
#[x_kube(
    validation = exactly_one(&["archive", "backupRef", "s3", "gcs", "azure", "survivor", "volume"]),
    validation = Rule::new("has(self.key) == (has(self.s3) || has(self.gcs) || has(self.azure))").message("a bucket (s3, gcs or azure) and key must be set together"),
    validation = Rule::new("!has(self.archive) || !has(self.archive.ifExists)").message("must not set archive.ifExists, which is for a new store")
)]
pub struct DataSource {
    /// A point of an archive. Defaults to the newest point of the store's own archive.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub archive: Option<ArchiveSource>,

    /// A backup in the same namespace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backup_ref: Option<BackupRef>,

    /// The S3 bucket of a backup that has no StoreBackup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub s3: Option<S3Target>,

    /// The Google Cloud Storage bucket of a backup that has no StoreBackup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gcs: Option<GcsTarget>,

    /// The Azure container of a backup that has no StoreBackup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub azure: Option<AzureTarget>,

    /// The whole key of the backup in that bucket. The bucket's `prefix` is not added to it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 1024))]
    pub key: Option<String>,

    /// After a lost quorum: the newest data on the members' volumes or in the archive. If the
    /// members' data differs: that of an outvoted member, or of the one in `keep`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survivor: Option<SurvivorSource>,

    /// A volume that an earlier restore in place has left, to undo that restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub volume: Option<VolumeSource>,

    /// A Secret whose `identity` decrypts the backup or the archive. Defaults to the Secret that
    /// the StoreBackup was encrypted with, or else `backup.encryption.identitySecretRef`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub identity_secret_ref: Option<SecretRef>,
}

impl DataSource {
    /// The same source as a new store would name it. None for a survivor or a volume.
    pub fn as_bootstrap(&self) -> Option<RestoreSpec> {
        (self.survivor.is_none() && self.volume.is_none()).then(|| RestoreSpec {
            backup_ref: self.backup_ref.clone(),
            s3: self.s3.clone(),
            gcs: self.gcs.clone(),
            azure: self.azure.clone(),
            key: self.key.clone(),
            archive: self.archive.clone(),
            identity_secret_ref: self.identity_secret_ref.clone(),
            bump_revision: default_bump(),
        })
    }
}

/// A recovery from a lost quorum, or from members whose data differs.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SurvivorSource {
    /// Uses only the members' volumes, although the archive or a backup may be newer. For a bucket
    /// that cannot be reached. Defaults to `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ignore_archive: Option<bool>,

    /// The member, such as `sample-1`, whose side is kept. Writes that only other sides or the
    /// archive hold are lost.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub keep: Option<String>,
}

/// The volume of a former member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct VolumeSource {
    /// Name of the volume's PVC.
    #[schemars(length(min = 1, max = 253))]
    pub claim_name: String,
}

/// How far a restore in place has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum RestorePhase {
    Preparing,
    Stopping,
    Switched,
    Growing,
    Done,
    Rejected,
    Failed,
    Aborted,
}

impl RestorePhase {
    /// Whether the phase never changes again.
    pub fn is_final(self) -> bool {
        matches!(
            self,
            Self::Done | Self::Rejected | Self::Failed | Self::Aborted
        )
    }
}

/// Progress and result of the restore.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct StoreRestoreStatus {
    /// Generation of the spec that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,

    /// `Preparing` fills a new volume while the store serves. In `Stopping` the store is closed,
    /// and `Switched` can no longer be aborted. In `Growing` the restored store gets its members.
    /// After `Rejected`, `Failed` and `Aborted` the store has its old data.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub phase: Option<RestorePhase>,

    /// What the restore is doing or waiting for, or how it ended.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,

    /// Succeeded, whose reason is the phase.
    #[serde(default)]
    #[schemars(extend("x-kubernetes-list-type" = "map", "x-kubernetes-list-map-keys" = ["type"]))]
    pub conditions: Vec<Condition>,

    /// The members that the restore waits for, and that `spec.stoppedMembers` could name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreachable_members: Vec<String>,

    /// The old store's voters, if it had a quorum when it was stopped.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_voters: Vec<String>,

    /// Since when the old members have been known to be stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub closed_time: Option<Time>,

    /// The PVCs of the side that a recovery keeps. Absent if it takes the newest of all data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub side_volumes: Vec<String>,

    /// What a recovery found on the members' volumes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub survey: Option<SurveyStatus>,

    /// How often a kubelet has evicted the pod that fills the new volume. The fifth time fails the
    /// restore.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub evictions: Option<Evictions>,

    /// What the new volume holds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored: Option<RestoredData>,

    /// The highest revision that the old store is known to have reached. It may have reached more.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub known_revision: Option<i64>,

    /// When the old store was closed, or was found down. It may have stopped earlier.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub served_until: Option<Time>,

    /// The PVCs of the old voters, the best one to go back to first. They are kept for
    /// `spec.keepOldVolumesSeconds`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub old_volumes: Vec<String>,
}

/// The evictions of a restore's pods.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub struct Evictions {
    /// Number of evictions.
    pub count: i32,
    /// UID of the last evicted pod.
    #[serde(rename = "podUID")]
    pub pod_uid: String,
    /// The kubelet's message for the last eviction.
    pub message: String,
}

/// The comparison of the members' volumes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct SurveyStatus {
    /// The PVC with the newest log. Absent if no volume can be used.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub best_volume: Option<String>,
    /// One line for each volume.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub findings: Vec<String>,
}

/// The data with which the store goes on.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoredData {
    /// URI of the archive or the backup, or `pvc://CLAIM`.
    pub source: String,
    /// The revision of the data in its source.
    pub revision: i64,
    /// No write after this time is included. Absent for a backup.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub time: Option<Time>,
    /// The revision at which the restored store starts.
    pub start_revision: i64,
    /// The restored store's cluster ID, hexadecimal.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// What was restored besides keys, such as users and their old passwords.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}

impl StoreRestore {
    /// None until the operator has seen the object.
    pub fn phase(&self) -> Option<RestorePhase> {
        self.status.as_ref()?.phase
    }

    pub fn is_finished(&self) -> bool {
        self.phase().is_some_and(RestorePhase::is_final)
    }
}

// Kubernetes' `Condition` lacks `Eq`, although it holds no float.
impl Eq for StoreRestoreStatus {}

impl StoreRestoreStatus {
    /// Sets the phase, and all that follows from it.
    pub fn enter(
        &mut self,
        phase: RestorePhase,
        message: impl Into<String>,
        restore: &StoreRestore,
        now: &Time,
    ) {
        let namespace = restore.metadata.namespace.as_deref().unwrap_or("default");
        let message = crate::advice::in_namespace(&message.into(), namespace);

        let generation = restore.metadata.generation;
        let succeeded = match phase {
            RestorePhase::Done => Status::True,
            _ if phase.is_final() => Status::False,
            _ => Status::Unknown,
        };
        let state = ConditionState::new(succeeded, &format!("{phase:?}"), &message);
        conditions::set(&mut self.conditions, SUCCEEDED, state, generation, now);
        (self.phase, self.message) = (Some(phase), Some(message));
        self.observed_generation = generation;
        self.unreachable_members.clear();
    }
}
