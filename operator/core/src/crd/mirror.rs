//! Defines the sections of a StoreCluster that move a running etcd or Ballast into it.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::SecretRef;

/// A running store that is copied with its revisions.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MirrorSpec {
    /// The client URL of every member, such as `https://etcd-0.etcd:2379`. Each must also resolve
    /// while its member is not ready.
    #[schemars(
        length(min = 1, max = 16),
        inner(length(max = 512), regex(pattern = "^https?://[^ ,$/]+:[0-9]+/?$"))
    )]
    pub endpoints: Vec<String>,

    /// A Secret with `ca.crt`, `tls.crt` and `tls.key`, with `user` and `password`, or with both.
    /// With authentication enabled, the user needs the root role.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_ref: Option<SecretRef>,

    /// Seconds between comparisons. Each makes one member of the source read its whole database.
    /// Defaults to `300`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 86_400))]
    pub check_interval_seconds: Option<i32>,
}

/// The request to replace the mirror's source by this store.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct CutoverSpec {
    /// Must equal `status.mirror.sourceClusterID`.
    #[serde(rename = "sourceClusterID")]
    #[schemars(length(min = 1, max = 16))]
    pub source_cluster_id: String,

    /// Must equal `status.mirror.attempts`, so that reapplying a manifest after an abort does not
    /// start a second cut-over. Defaults to `0`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 0))]
    pub attempt: Option<i32>,

    /// If the source has not stopped after refusing writes for this long, the cut-over fails and
    /// the source accepts writes again. Defaults to `120`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 86_400))]
    pub timeout_seconds: Option<i32>,

    /// Names of members of the source that do not answer, and have stopped for good.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(max = 16),
        inner(length(max = 253), regex(pattern = "^[^,$]+$"))
    )]
    pub stopped_members: Option<Vec<String>>,

    /// The URLs by which the source's clients will reach this store. The rehearsal reads with each
    /// scheme and name, and with the source's Secret. Defaults to reading from `status.endpoint`
    /// with this store's own client Secret.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(
        length(min = 1, max = 32),
        inner(length(max = 512), regex(pattern = "^https?://[^ ,$/]+:[0-9]+/?$"))
    )]
    pub client_endpoints: Option<Vec<String>>,

    /// For emergencies: blocks the source's writes without first testing the new member and a
    /// client. Defaults to `false`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub skip_rehearsal: Option<bool>,
}

impl CutoverSpec {
    pub fn is_rehearsed(&self) -> bool {
        self.skip_rehearsal != Some(true)
    }
}

/// How far a move has got.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
pub enum MirrorPhase {
    #[default]
    Copying,
    Shadowing,
    Fenced,
    Switched,
    Done,
    Failed,
}

impl MirrorPhase {
    /// Whether this store has replaced the source.
    pub fn has_switched(self) -> bool {
        matches!(self, Self::Switched | Self::Done)
    }
}

/// The state of `spec.bootstrap.mirror`. Its numbers are those of the last comparison or change of
/// phase.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "camelCase")]
pub struct MirrorStatus {
    /// Copying the source; Shadowing it; Fenced, while it refuses writes and waits to be stopped;
    /// Switched to this store's first member; Done, with all members; or Failed.
    pub phase: MirrorPhase,
    /// The source's cluster ID, hexadecimal.
    #[serde(
        default,
        rename = "sourceClusterID",
        skip_serializing_if = "Option::is_none"
    )]
    pub source_cluster_id: Option<String>,
    /// The last revision that was copied.
    pub revision: i64,
    /// Revisions of the source that the copy lacks.
    pub lag_revisions: i64,
    /// Comparisons of the copy with the source.
    pub checks: i64,
    /// Comparisons that found a difference.
    pub mismatches: i64,
    /// Time of the last comparison.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_check_time: Option<Time>,
    /// The result of the cut-over's rehearsal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<String>,
    /// False if `spec.cutover` was set before the copy was complete, as in a manifest that is
    /// applied again. `spec.cutover` then has no effect until it is removed and set again.
    pub accepts_cutover: bool,
    /// Whether the operator has seen `spec.cutover` set.
    pub cutover_requested: bool,
    /// How often `spec.cutover` was removed again.
    pub attempts: i32,
}
