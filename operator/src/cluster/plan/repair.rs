//! Plans the removal of a voter that has lost its data, or that must move to another volume.
//!
//! ```text
//! remove the ID -> (leftovers.rs: clear the slot) -> (grow.rs: add a learner of the same name)
//! ```
//!
//! A member counts as lost only with evidence that it cannot return. A full disk, a lack of memory,
//! a missing image and a node that is not ready are no such evidence.
//!
//! While writes differ, only a request removes a member: even a damaged volume may hold the only
//! copy of some writes. The last voter is never removed, since no member could fill its successor.

use super::questions::{REQUESTED, evidence_of_loss, is_relocating, why_volume_must_go};
use super::{Next, Step, backups, clients, grow, leader, preflight};
use crate::cluster::quorum;
use crate::cluster::view::{Slot, View};
use crate::store::Group;

/// A voter that should be replaced, with the reason that the user is given.
struct Removal<'a> {
    slot: &'a Slot,
    why: &'static str,
}

impl Removal<'_> {
    fn next_step(&self, view: &View) -> Step {
        let remove = Step::RemoveMember(self.slot.ordinal, self.why);
        leader::hand_over_before(view, self.slot, remove)
    }
}

/// Removes a voter that no longer works. This is urgent, so a healthy majority is enough for it.
pub(super) fn lost(view: &View, group: &Group) -> Next {
    if group.voters() <= 1 {
        return Ok(None);
    }

    // A member with wrong data may still be healthy and vote, so one that does not goes before it.
    let next = view
        .voters()
        .filter_map(|slot| why_lost(view, slot).map(|why| Removal { slot, why }))
        .min_by_key(|removal| removal.slot.healthy);
    let Some(removal) = next else {
        return Ok(None);
    };

    quorum::may_remove(view, group, removal.slot)?;
    Ok(Some(removal.next_step(view)))
}

/// Why the voter should be removed without waiting for all others to serve.
fn why_lost(view: &View, slot: &Slot) -> Option<&'static str> {
    // While writes differ, one side never serves, so no request can wait for that.
    if view.writes_differ() {
        return slot.replace_requested().then_some(REQUESTED);
    }

    // A request to replace a member that works is not urgent, and is left to `volumes`. That
    // includes a member that only a new placement keeps from running.
    let evidence = evidence_of_loss(view, slot);
    let works = slot.healthy && evidence.is_none();
    if slot.replace_requested() && !works && !is_relocating(view, slot) {
        return Some(REQUESTED);
    }

    // A fence asks to keep the member's volume and its place, so it is not repaired automatically.
    if view.desired.repair.automatic && !view.is_fenced(slot) {
        evidence
    } else {
        None
    }
}

/// Removes a working voter whose volume must go, once all others serve.
///
/// Growth takes precedence, so each removed member has a successor before the next one goes.
pub(super) fn volumes(view: &View, group: &Group) -> Next {
    if view.writes_differ() || group.voters() <= 1 {
        return Ok(None);
    }

    // A surplus voter needs no successor, and is left to `shrink.rs`. Of the others, an unhealthy
    // one goes first, since no other may go until it serves, and the leader goes last.
    let size = grow::size(view);
    let next = view
        .voters()
        .filter(|slot| slot.ordinal.is_below(size))
        .filter_map(|slot| why_volume_must_go(view, slot).map(|why| Removal { slot, why }))
        .min_by_key(|removal| (removal.slot.healthy, view.is_leader(removal.slot)));
    let Some(removal) = next else {
        return Ok(None);
    };

    quorum::may_retire(view, group, removal.slot)?;
    if let Some(step) = preflight::placement(view, removal.slot)? {
        return Ok(Some(step));
    }
    clients::are_rerouted(view, removal.slot)?;
    backups::none_running(view)?;
    Ok(Some(removal.next_step(view)))
}
