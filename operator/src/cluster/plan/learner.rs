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

pub(super) fn plan(view: &View, group: &Group) -> Next {
    let learners = || view.slots.values().filter(|slot| slot.is_learner());
    let Some(first) = learners().next() else {
        return Ok(None);
    };
    let size = grow::size(view);
    for slot in learners() {
        if let Some(why) = reason_to_evict(view, slot, size) {
            return Ok(Some(Step::RemoveMember(slot.ordinal, why)));
        }
    }
    if group.learners() < quorum::learners_at_once(view, group, size) {
        return Ok(None);
    }
    if let Some(slot) = learners().find(|slot| !slot.healthy) {
        // Only a running learner is worth asking every second.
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
    if let Some(slot) = learners().find(|slot| view.is_wrong(slot)) {
        return Err(Reason::WaitingForMembers.because(format!(
            "not promoting learner {}, because its data is wrong",
            view.name(slot)
        )));
    }
    quorum::may_promote(view, group, first)?;
    Ok(Some(Step::PromoteLearner(first.ordinal)))
}

fn reason_to_evict(view: &View, slot: &Slot, size: u32) -> Option<&'static str> {
    // A learner may have got the higher side's data, and be the last to hold it.
    if view.revisions_differ() && !slot.replace_requested() {
        return None;
    }

    if !slot.ordinal.is_below(size) {
        return Some("the learner is no longer needed");
    }
    if slot
        .usable_volume()
        .is_none_or(|v| v.replace_requested || is_unsuitable(view, v))
    {
        return Some("the learner needs another volume");
    }
    let stalled = !slot.healthy
        && !has_advanced(slot)
        && idle_secs(view, slot) >= Some(view.desired.repair.learner_deadline_secs);
    evidence_of_loss(view, slot).or(stalled.then_some("the learner makes no progress"))
}

/// Extends the deadline of a learner that is slow but advancing.
pub(super) fn progress(view: &View, slot: &Slot) -> Option<Step> {
    let due = slot.is_learner()
        && has_advanced(slot)
        && idle_secs(view, slot)? >= view.desired.repair.learner_deadline_secs / 2;
    due.then_some(Step::RecordProgress(slot.ordinal))
}

fn has_advanced(slot: &Slot) -> bool {
    let recorded = slot.volume.as_ref().and_then(|volume| volume.progress);
    slot.progress.is_some_and(|progress| {
        progress.receives_snapshot || progress.applied > recorded.map_or(0, |(_, applied)| applied)
    })
}

/// Seconds since the learner's pod was created or its progress was last recorded.
fn idle_secs(view: &View, slot: &Slot) -> Option<i64> {
    let advanced = slot.volume.as_ref()?.progress.map_or(0, |(time, _)| time);
    Some(view.now - advanced.max(slot.pod.as_ref()?.created))
}
