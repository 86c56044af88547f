//! What a mirror reports at `/state`, and how its alarm on the source is recognised.

use serde::{Deserialize, Serialize};

/// The upper half of the member ID in the CORRUPT alarm that blocks the writes of a source.
pub const WRITE_BLOCK_PREFIX: u64 = 0xba11_a570;
/// The same for the second alarm, by which kubeadm machines learn that the move is decided.
pub const DECIDED_PREFIX: u64 = 0xba11_a571;

/// Whether an alarm that names this member ID was raised by a mirror.
pub fn is_of_mirror(member_id: u64) -> bool {
    [WRITE_BLOCK_PREFIX, DECIDED_PREFIX].contains(&(member_id >> 32))
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Phase {
    #[default]
    Copying,
    /// The copy follows its source.
    Shadowing,
    /// The source refuses writes and equals the copy, so it can be stopped.
    Fenced,
    /// The copy is a data directory, and the source must never serve again.
    Switched,
    Failed,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct State {
    pub phase: Phase,
    /// Hexadecimal; empty until the source has answered.
    #[serde(rename = "sourceClusterID")]
    pub source_cluster_id: String,
    /// The last revision in the copy.
    pub revision: i64,
    pub lag_revisions: i64,
    /// What the copy counts against a quota.
    pub bytes: u64,
    /// Comparisons of the hashes, and those that found a difference.
    pub checks: u64,
    pub mismatches: u64,
    pub last_check_time: Option<String>,
    /// When the copy was last known to be current.
    pub current_time: Option<String>,
    /// The source answers after the switch.
    pub source_answers: bool,
    pub problem: Option<String>,
    /// What the cut-over's rehearsal has shown, or why there was none. The operator's pod always
    /// has this.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub rehearsal: Option<String>,
}
