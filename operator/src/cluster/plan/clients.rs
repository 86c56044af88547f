//! Spares clients a failed reconnection when the operator stops or removes a working member.
//!
//! The clients of a one-member store have a single connection, through the Service's main port.
//! While that store has further members, the port could lead a client to one that has just stopped,
//! because kube-proxy learns of a stop up to seconds later. The client would then back off, or hang
//! for 20 seconds if the pod's address is gone. So the port first leads only to a member that
//! stays. The clients of a larger store are connected to every member, and need none of this.

use super::grow;
use super::questions::why_volume_must_go;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::{Reason, Wait};

/// How long kube-proxy gets to follow a change of the Service. It syncs at most once a second.
const REROUTE_SECS: i64 = 5;

/// The one member to which the main port should lead. None if any ready voter will do.
pub fn main_member(view: &View) -> Option<Ordinal> {
    // A removed member counts until its pod is deleted, because that pod still looks ready.
    if view.desired.replicas != 1 || view.pods().count() <= 1 {
        return None;
    }

    // While the first member is away, no other one is stopped.
    let first = view.slots.get(&Ordinal::FIRST)?;
    first.usable_pod().filter(|pod| pod.marks.serving)?;

    // Either the first member stays and the temporary ones leave, or those cover for it.
    let keeps_volume = |slot: &Slot| why_volume_must_go(view, slot).is_none();
    let first_stays = first.is_voter() && grow::size(view) == 1 && keeps_volume(first);
    let stays = |slot: &Slot| {
        (slot.ordinal == Ordinal::FIRST) == first_stays
            && !view.is_fenced(slot)
            && keeps_volume(slot)
    };
    view.voters()
        .find(|slot| stays(slot) && slot.is_serving() && view.is_trusted(slot))
        .map(|slot| slot.ordinal)
}

/// Requires that new connections no longer reach this member, which is about to stop.
pub(super) fn are_rerouted(view: &View, slot: &Slot) -> Result<(), Wait> {
    if view.desired.replicas != 1 || view.voters().count() <= 1 || !slot.is_serving() {
        return Ok(());
    }

    // A user who has turned the soak down has asked for speed.
    let secs = REROUTE_SECS.min(view.desired.update.soak_secs);
    let is_settled = |since: i64| view.now - since >= secs;
    if view.main_port_current_since.is_some_and(is_settled) {
        return Ok(());
    }

    Err(Reason::Soaking.because(format!(
        "waiting for Service {} to lead clients away from {}",
        view.desired.client_service(),
        view.name(slot)
    )))
}
