//! Defines the parts of a StoreCluster's status that describe its archive, or the one it came from.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::ProofOutcome;

/// What the archive can restore, as its archiver last reported it.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ArchiveStatus {
    /// URL of the archive's folder.
    pub uri: String,
    /// The timeline to which changes are added.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timeline: Option<String>,
    /// The oldest point that can be restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restorable_from: Option<Time>,
    /// The newest point that can be restored. While `Archiving` is true it is refreshed every five
    /// minutes, and the archive is seconds behind the store.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restorable_to: Option<Time>,
    /// The ten newest intervals that cannot be restored.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gaps: Vec<ArchiveGap>,
    /// The newest restore test, whatever its outcome.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_proof: Option<ArchiveProof>,
    /// When a restore test last passed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_passed_proof_time: Option<Time>,
}

/// An archive to which the store wrote before its spec was changed.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct FormerArchive {
    /// URL of the archive's folder.
    pub uri: String,
    /// Its oldest point.
    pub from: Time,
    /// When the store had stopped writing to it. Its newest point may be earlier.
    pub until: Time,
}

/// An interval that cannot be restored.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
pub struct ArchiveGap {
    /// The last point before the gap.
    pub from: Time,
    /// The first point after the gap.
    pub to: Time,
}

/// A restore of the archive that was compared with a member's hash.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct ArchiveProof {
    /// Time of the test.
    pub time: Time,
    /// `Failed` means that the archive is damaged or differs from the store. `CouldNotRun` says
    /// nothing about the archive.
    pub outcome: ProofOutcome,
    /// The revision that was restored.
    pub revision: i64,
    /// Seconds that the restore took, with its download.
    pub restore_seconds: i64,
    /// Why the test did not pass.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub message: Option<String>,
}

/// The point of an archive that was restored.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct RestoredPoint {
    /// URL of the archive's folder.
    pub uri: String,
    /// The timeline that held the point.
    pub timeline: String,
    /// The archived store's cluster ID, hexadecimal.
    #[serde(rename = "clusterID")]
    pub cluster_id: String,
    /// No write after this time is included.
    pub time: Time,
    /// The archived revision.
    pub revision: i64,
    /// What was restored besides keys, such as users and their old passwords.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub warnings: Vec<String>,
}
