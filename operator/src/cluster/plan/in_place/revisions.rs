//! Checks that the restored store starts above every revision that the old store has served.
//!
//! A restored store starts at a floor that follows the clock, faster than any store can write
//! (`ballast_archive::floor`). But the floor is that of the fill, and the old store goes on writing
//! afterwards. If that store was itself restored not long ago, it is close to the floor and can
//! overtake the staged data. The two stores would then serve different data under one revision.

use super::Restore;
use super::fill::FilledVolume;
use crate::agent::revision_floor;
use crate::clock;
use crate::cluster::view::Filled;

/// This margin allows for the age of the last report, and for times in whole seconds.
const REPORT_AGE_SECS: i64 = 5;

/// Whether an old store at the `known` revision stays below the staged data's first revision, even
/// if it writes for another `secs`.
pub(super) fn stays_below(known: Option<i64>, secs: i64, filled: &Filled) -> bool {
    let most_writes = most_writes_in(secs.max(0) + REPORT_AGE_SECS);
    known.unwrap_or(0).saturating_add(most_writes) < filled.data.start_revision
}

/// How far the floor rises in that time, which no store can exceed.
fn most_writes_in(secs: i64) -> i64 {
    let floor_at = |second| revision_floor(clock::at(second).0);
    floor_at(secs) - floor_at(0)
}

/// Whether the staged data starts above every revision that the old store can have served until it
/// was closed at `closed_at`.
pub(super) fn starts_above_old_store(
    restore: &Restore<'_>,
    staged: &FilledVolume<'_>,
    closed_at: i64,
) -> bool {
    // A claim that was staged after the closing has a floor from after the last write.
    if staged.volume.staged_after == Some(closed_at) {
        return true;
    }

    // The known revision was current only if the old store had a quorum when it was recorded.
    let status = &restore.status;
    let had_quorum = !status.old_voters.is_empty();
    had_quorum
        && status.served_until.as_ref().is_some_and(|last_seen| {
            let unseen_secs = closed_at - last_seen.0.as_second();
            stays_below(status.known_revision, unseen_secs, staged.filled)
        })
}
