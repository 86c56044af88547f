//! Plans what becomes of a learner: it is promoted when it has caught up, or removed when stuck.
//!
//! The leader has the last word on a promotion; its refusal is retried. `grow.rs` adds a removed
//! learner again, with a new ID and an empty volume.

use super::questions::{evidence_of_loss, is_unsuitable};
use super::{Next, Step, grow};
use crate::cluster::quorum;
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::Reason;
use crate::store::Group;

/// Removes a learner that is of no use, or promotes the first once all learners have caught up.
pub(super) fn plan(view: &View, group: &Group) -> Next {
    let learners = || view.slots.values().filter(|slot| slot.is_learner());
    let Some(first) = learners().next() else {
        return Ok(None);
    };

    // A learner does not vote, so its removal cannot cost the quorum.
    let size = grow::size(view);
    for slot in learners() {
        if let Some(why) = reason_to_remove(view, slot, size) {
            return Ok(Some(Step::RemoveMember(slot.ordinal, why)));
        }
    }

    // Two voters survive no failure, so a single voter gets two learners, and neither is promoted
    // before both have caught up. A wait here would keep `grow.rs` from adding the second.
    if group.learners() < quorum::learners_at_once(group, size) {
        return Ok(None);
    }
    if let Some(slot) = learners().find(|slot| !slot.healthy) {
        // With `LearnerCatchingUp` the operator looks again every second. That is of use only if
        // the learner runs, as its pod or its own answer shows.
        let reason = if slot.is_catching_up() || slot.report().is_some() {
            Reason::LearnerCatchingUp
        } else {
            Reason::WaitingForMembers
        };
        return Err(reason.because(format!(
            "waiting for learner {} to catch up",
            view.name(slot)
        )));
    }

    // A learner on the wrong side of a data mismatch must not get a vote.
    if let Some(slot) = learners().find(|slot| view.is_wrong(slot)) {
        return Err(Reason::WaitingForMembers.because(format!(
            "not promoting learner {}, because its data is wrong",
            view.name(slot)
        )));
    }

    quorum::may_promote(view, group, first)?;
    Ok(Some(Step::PromoteLearner(first.ordinal)))
}

/// Why the learner should be removed from a store that is meant to have `size` members.
fn reason_to_remove(view: &View, slot: &Slot, size: u32) -> Option<&'static str> {
    // While writes differ, a learner may hold the only copy of some of them.
    if view.writes_differ() && !slot.replace_requested() {
        return None;
    }

    if !slot.ordinal.is_below(size) {
        return Some("the learner is no longer needed");
    }

    let needs_another_volume = slot
        .usable_volume()
        .is_none_or(|volume| volume.replace_requested || is_unsuitable(view, volume));
    if needs_another_volume {
        return Some("the learner needs another volume");
    }

    if let Some(evidence) = evidence_of_loss(view, slot) {
        return Some(evidence);
    }

    let deadline_secs = view.desired.repair.learner_deadline_secs;
    let is_overdue = idle_secs(view, slot).is_some_and(|secs| secs >= deadline_secs);
    let is_stalled = is_overdue && !slot.healthy && !has_advanced(slot);
    is_stalled.then_some("the learner makes no progress")
}

/// Extends the deadline of a learner that is slow but advancing. Each record is a write to its
/// claim, so one is made only when half of the deadline has passed.
pub(super) fn progress(view: &View, slot: &Slot) -> Option<Step> {
    let is_due = slot.is_learner()
        && has_advanced(slot)
        && idle_secs(view, slot)? >= view.desired.repair.learner_deadline_secs / 2;
    is_due.then_some(Step::RecordProgress(slot.ordinal))
}

/// Whether the learner has got further than its claim records. Its applied index stands still while
/// a snapshot arrives, so that counts too.
fn has_advanced(slot: &Slot) -> bool {
    let Some(progress) = slot.progress else {
        return false;
    };

    let record = slot.volume.as_ref().and_then(|volume| volume.progress);
    let recorded_applied = record.map_or(0, |(_time, applied)| applied);
    progress.receives_snapshot || progress.applied > recorded_applied
}

/// Seconds since the learner's pod was created or its progress was last recorded. None without a
/// pod or a claim.
fn idle_secs(view: &View, slot: &Slot) -> Option<i64> {
    let record = slot.volume.as_ref()?.progress;
    let recorded_at = record.map_or(0, |(time, _applied)| time);
    let created_at = slot.pod.as_ref()?.created;
    Some(view.now - recorded_at.max(created_at))
}
