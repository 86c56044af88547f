//! Chooses the revision at which a store starts that is restored from a backup.
//!
//! `ballast_archive::floor` explains the floor. The agent applies it itself if `bumpRevision` asks
//! for more than `ballast restore` would add.

use ballast_archive::floor::{self, AHEAD_BUMP_MIN};
use k8s_openapi::jiff::Timestamp;

/// The revision at which a store starts if it is restored at `time`.
pub fn revision_floor(time: Timestamp) -> i64 {
    // k8s-openapi needs jiff 0.2, and croner and the archive need jiff 1.
    let time = jiff::Timestamp::from_microsecond(time.as_microsecond());
    floor::revision_floor(time.expect("both releases have the same range"))
}

/// What to add to a snapshot's revision. `requested` never lifts a store above the floor, because
/// a store that is ahead of the clock makes the next restore unsafe.
pub(super) fn bump(snapshot: i64, floor: i64, requested: i64) -> i64 {
    if snapshot < floor {
        floor - snapshot
    } else {
        requested.max(AHEAD_BUMP_MIN)
    }
}
