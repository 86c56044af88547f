//! Plans transfers of leadership: before the leader is disturbed, and on request.

use super::questions::{evidence_of_loss, is_outdated};
use super::{ReasonExt, Step};
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::Reason;

/// `step`, unless its member is the leader and another can take over first.
pub(super) fn hand_over_before(view: &View, slot: &Slot, step: Step) -> Step {
    if !view.is_leader(slot) || slot.report().is_none() {
        return step;
    }
    successor(view, slot).map_or(step, |successor| Step::MoveLeader(successor.ordinal))
}

/// The voter with the right data that is least likely to be disturbed next.
pub(super) fn successor<'a>(view: &'a View, slot: &Slot) -> Option<&'a Slot> {
    view.voters()
        .filter(|other| other.ordinal != slot.ordinal && other.healthy)
        .filter(|other| evidence_of_loss(view, other).is_none() && view.is_trusted(other))
        .min_by_key(|other| {
            (
                !other.ordinal.is_below(view.desired.replicas),
                is_outdated(view, other),
            )
        })
}

pub(super) fn requested(view: &View) -> Option<Step> {
    let requested = view
        .voters()
        .filter(|slot| slot.usable_pod().is_some_and(|pod| pod.requests.lead));
    let slot = requested.min_by_key(|slot| (!view.is_leader(slot), !slot.healthy))?;
    Some(if view.is_leader(slot) {
        Step::ConfirmLeader(slot.ordinal)
    } else if slot.healthy && !slot.refuses_clients() {
        Step::MoveLeader(slot.ordinal)
    } else {
        Reason::WaitingForMembers.wait(format!(
            "waiting for {} to be healthy, to make it the leader",
            view.name(slot)
        ))
    })
}
