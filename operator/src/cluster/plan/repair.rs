//! Plans the removal of a voter that has lost its data, or that must move to another volume.
//!
//! ```text
//! remove the ID -> (leftovers.rs: clear the slot) -> (grow.rs: add a learner of the same name)
//! ```
//!
//! A member counts as lost only with evidence that it cannot return. A full disk, a lack of memory,
//! a missing image and a node that is not ready are no such evidence.
//!
//! While revisions differ, only a request removes a member: even a damaged volume may hold the only
//! copy of some writes.

use super::questions::{evidence_of_loss, is_unsuitable};
use super::{Next, Step, backups, grow, leader};
use crate::cluster::quorum;
use crate::cluster::view::{Slot, View};
use crate::store::Group;

const REQUESTED: &str = "its replacement was requested";

/// Removes a voter that no longer works.
pub(super) fn lost(view: &View, group: &Group) -> Next {
    let revisions_differ = view.revisions_differ();
    let cause = |slot: &Slot| {
        // A request cannot wait for all others to serve, because the lower side never will.
        if revisions_differ {
            return slot.replace_requested().then_some(REQUESTED);
        }

        let evidence = evidence_of_loss(view, slot);
        if slot.replace_requested() && (!slot.healthy || evidence.is_some()) {
            return Some(REQUESTED);
        }
        evidence.filter(|_| view.desired.repair.automatic && !view.is_fenced(slot))
    };
    let lost = view.voters().filter_map(|slot| Some((slot, cause(slot)?)));
    let Some((slot, why)) = lost
        .min_by_key(|(slot, _)| slot.healthy)
        .filter(|_| group.voters() > 1)
    else {
        return Ok(None);
    };
    quorum::may_remove(view, group, slot)?;
    Ok(Some(leader::hand_over_before(
        view,
        slot,
        Step::RemoveMember(slot.ordinal, why),
    )))
}

/// Removes a working voter whose volume must go. It runs after growth, so one goes at a time.
pub(super) fn volumes(view: &View, group: &Group) -> Next {
    if view.revisions_differ() {
        return Ok(None);
    }

    let cause = |slot: &Slot| {
        if slot.replace_requested() {
            Some(REQUESTED)
        } else if slot.volume_is_terminating() {
            view.desired
                .repair
                .automatic
                .then_some("its volume is being deleted")
        } else {
            is_unsuitable(view, slot.usable_volume()?)
                .then_some("its volume does not match spec.storage")
        }
    };
    let due = view.voters().filter_map(|slot| Some((slot, cause(slot)?)));
    let next = due
        .filter(|(slot, _)| slot.ordinal.is_below(grow::size(view)))
        .min_by_key(|(slot, _)| (slot.healthy, view.is_leader(slot)));
    let Some((slot, why)) = next.filter(|_| group.voters() > 1) else {
        return Ok(None);
    };
    quorum::may_retire(view, group, slot)?;
    backups::none_running(view)?;
    Ok(Some(leader::hand_over_before(
        view,
        slot,
        Step::RemoveMember(slot.ordinal, why),
    )))
}
