//! What the archive's commands print with `--json`, and what the archiver serves at `/state`.
//!
//! The operator reads these from stores of other releases, so a field is never removed or changed,
//! and an unknown one is ignored.

use jiff::Timestamp;
use serde::{Deserialize, Serialize};

/// Every second from `from` to `to` can be restored. Both are whole seconds that `--at` accepts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Interval {
    pub from: Timestamp,
    pub to: Timestamp,
    pub from_revision: i64,
    pub to_revision: i64,
}

/// No time strictly between `from` and `to` can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Gap {
    pub from: Timestamp,
    pub to: Timestamp,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Passed,
    /// The archive is damaged, or differs from the store.
    Failed,
    /// Says nothing about the archive: a key, disk space or the bucket was missing.
    CouldNotRun,
}

/// The result of restoring a base, and the changes before and after it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Proof {
    pub time: Timestamp,
    pub outcome: Outcome,
    /// The base's revision, and the hash of the restored keys there.
    pub revision: i64,
    pub hash: Option<u32>,
    /// The member whose hash was compared. Absent if no member could give one.
    pub witness: Option<String>,
    /// The keys at the end of the segments that were there.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub keys: Option<u64>,
    /// The duration of the slowest restore, with its download.
    pub restore_seconds: f64,
    /// The cause, unless the proof passed.
    pub message: Option<String>,
}

/// `ballast archive list`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct Listing {
    pub archives: Vec<Summary>,
    /// Snapshot files outside any archive.
    pub backups: Vec<PlainBackup>,
    /// One sentence for each folder that may not be read.
    #[serde(default)]
    pub unreadable: Vec<String>,
}

/// One archive.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Summary {
    pub uri: String,
    /// `--name` of the archiver that created it.
    pub store: String,
    /// Oldest first.
    pub timelines: Vec<TimelineSummary>,
    /// The timeline that `--at latest` restores.
    pub latest: Option<String>,
    /// The seconds for which an archiver that still runs could yet stay silent. 0 means that
    /// nothing writes to this archive any more.
    pub advancing_for_seconds: u64,
    pub restorable_from: Option<Timestamp>,
    pub restorable_to: Option<Timestamp>,
    pub gaps: Vec<Gap>,
    pub last_proof: Option<Proof>,
    /// The public keys that the bases are encrypted to, abbreviated if they are long.
    pub keys: Vec<String>,
    pub bytes: u64,
    /// Damaged objects, and why `latest` or the whole archive cannot be read.
    pub problems: Vec<String>,
}

/// One timeline of an archive.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TimelineSummary {
    pub name: String,
    /// Hexadecimal.
    pub cluster_id: String,
    pub reason: String,
    pub bases: usize,
    pub intervals: Vec<Interval>,
    /// `--note` of the archiver that took the newest base.
    pub note: Option<String>,
    /// The timeline that it has recorded as the one before it.
    pub follows: Option<String>,
    #[serde(default)]
    pub standing: Standing,
}

/// What people have said of a lineage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Standing {
    /// It may be the store's, so its last state never expires.
    #[default]
    Open,
    /// A successor was confirmed.
    Replaced,
    Released,
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PlainBackup {
    pub uri: String,
    pub time: Timestamp,
    pub bytes: u64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Role {
    #[default]
    Starting,
    Active,
    /// Another archiver of the same store is active.
    Standby,
    /// Another store still writes to this archive, so this archiver does not.
    Waiting,
}

/// The archiver's `/state`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct State {
    pub uri: String,
    pub role: Role,
    /// Whether the newest point in the bucket is recent. `/health` answers with this.
    pub healthy: bool,
    /// The last failure, until the work that it stopped succeeds. Or else what needs a person.
    pub problem: Option<String>,
    pub timeline: Option<String>,
    /// Hexadecimal.
    pub cluster_id: Option<String>,
    pub restorable_from: Option<Timestamp>,
    pub restorable_to: Option<Timestamp>,
    /// The newest revision that can be restored.
    pub revision: i64,
    /// The age of `restorable_to`. Up to a minute while the store does not change.
    pub lag_seconds: Option<f64>,
    pub gaps: Vec<Gap>,
    pub last_base: Option<Timestamp>,
    /// The newest proof, whatever its outcome.
    pub last_proof: Option<Proof>,
    pub last_passed_proof: Option<Timestamp>,
    /// The lineages and keys whose last state is kept until a person releases it.
    #[serde(default)]
    pub held: u64,
}

/// Where restored data came from.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Source {
    #[default]
    Archive,
    /// The data directory of a stopped member.
    Directory,
    /// A snapshot file.
    Snapshot,
}

/// `ballast restore` and `ballast archive export`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Restored {
    /// Empty for a directory or a snapshot.
    pub timeline: String,
    /// The archived cluster, hexadecimal. Empty for a snapshot.
    pub cluster_id: String,
    /// Of the last mark at or before the restored point, or of the last write to a log or a file.
    pub time: Timestamp,
    /// The archived revision.
    pub revision: i64,
    /// The revision at which the restored store starts.
    pub start_revision: i64,
    pub keys: u64,
    pub leases: u64,
    pub users: u64,
    pub auth_enabled: bool,
    pub warnings: Vec<String>,
    #[serde(default)]
    pub source: Source,
    /// If a directory and an archive competed, the revision of the one that lost.
    #[serde(default)]
    pub other_revision: Option<i64>,
    /// Of the restored store, hexadecimal. Empty for an export.
    #[serde(default)]
    pub new_cluster_id: String,
    /// The cluster IDs that confirm this store as the archived one's successor, as `--replaces`.
    #[serde(default)]
    pub replaces: Vec<String>,
    /// Whether `--take-over` has recorded that confirmation already.
    #[serde(default)]
    pub is_confirmed: bool,
}
