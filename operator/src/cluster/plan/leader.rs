//! Plans transfers of leadership: before the leader is disturbed, and on request.

use super::questions::{evidence_of_loss, is_outdated};
use super::{ReasonExt, Step};
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::Reason;

/// Returns `step`, which disturbs the slot's member, unless that member leads and can hand over
/// first. That spares clients an election, and a later pass comes back to `step`.
pub(super) fn hand_over_before(view: &View, slot: &Slot, step: Step) -> Step {
    // A leader that does not answer cannot hand over.
    if !view.is_leader(slot) || slot.report().is_none() {
        return step;
    }

    match successor(view, slot) {
        Some(successor) => Step::MoveLeader(successor.ordinal),
        None => step,
    }
}

/// The healthy voter with the right data that is least likely to be disturbed next.
pub(super) fn successor<'a>(view: &'a View, leader: &Slot) -> Option<&'a Slot> {
    view.voters()
        .filter(|voter| voter.ordinal != leader.ordinal && voter.healthy)
        .filter(|voter| evidence_of_loss(view, voter).is_none() && view.is_trusted(voter))
        .min_by_key(|voter| {
            let will_be_removed = !voter.ordinal.is_below(view.desired.replicas);
            let will_be_restarted = is_outdated(view, voter);
            (will_be_removed, will_be_restarted)
        })
}

/// Moves the leadership to the voter whose pod has the user's request, and then clears the request.
pub(super) fn requested(view: &View) -> Option<Step> {
    // Of several requests the leader's own goes first, because it is fulfilled already. A healthy
    // member's is next, because it need not wait.
    let slot = view
        .voters()
        .filter(|slot| slot.usable_pod().is_some_and(|pod| pod.requests.lead))
        .min_by_key(|slot| (!view.is_leader(slot), !slot.healthy))?;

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
