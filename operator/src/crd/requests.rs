//! Defines the annotations by which a user requests an action on one member or one backup.
//!
//! `kubectl ballast` sets those for members; their values are ignored. The operator acts when that
//! is safe for the quorum, and the annotation then disappears.

/// On a member's pod: replace the pod.
pub const RESTART: &str = "ballast.dev/restart";
/// On a member's pod: make this member the leader.
pub const LEAD: &str = "ballast.dev/lead";
/// On a member's pod: defragment this member, whatever the thresholds.
pub const DEFRAGMENT: &str = "ballast.dev/defragment";
/// On a member's claim: remove this member, and add a new one with an empty volume.
pub const REPLACE: &str = "ballast.dev/replace";

/// On a StoreBackup, with the value `true`: remove its file when the object is deleted.
pub const DELETE_FILE: &str = "ballast.dev/delete-file";
/// On a new StoreBackup: read the member that the value names, even if it has no quorum.
pub const WITHOUT_QUORUM: &str = "ballast.dev/without-quorum";
