//! Plans the stop of a working member: to restart it with a changed spec, or to fence it.
//!
//! ```text
//! all others serve -> preflight.rs -> soak -> move the leadership -> delete the pod
//! ```
//!
//! Unhealthy members go first and the leader last. A member that does not come back stops the roll,
//! and reverting the spec makes that member the outdated one.

use super::questions::{has_certificates, is_outdated};
use super::{Next, Step, StopCause, backups, clients, defrag, leader, preflight, step_or_wait};
use crate::cluster::quorum;
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::{Reason, Wait};
use crate::store::Group;

/// Restarts the next outdated member, once the others can do without it.
pub(super) fn plan(view: &View, group: &Group) -> Next {
    let Some(slot) = next_member(view) else {
        return Ok(None);
    };
    quorum::may_stop(view, group, slot)?;
    restart(view, slot)
}

/// Updates a single member that the operator cannot query, since there is no quorum to protect.
/// Under `Surge` the user has asked for no outage, so the update waits until the store can grow.
pub(super) fn unreachable_single(view: &View) -> Option<Step> {
    let is_unreachable = view.group.is_none();
    let is_single = !view.is_replicated() && view.desired.replicas == 1;
    if !is_unreachable || !is_single || view.desired.update.surge {
        return None;
    }

    step_or_wait(restart(view, next_member(view)?))
}

/// The outdated member whose turn it is.
fn next_member(view: &View) -> Option<&Slot> {
    let writes_differ = view.writes_differ();
    let is_due = |slot: &Slot| {
        // The temporary members of a surge are not updated, because they leave afterwards.
        let stays = slot.ordinal.is_below(view.desired.replicas);
        // While writes differ, a member of the higher side that falls behind in a restart
        // refuses the lower side's snapshot, and then answers nobody. Only a person may risk that.
        let is_allowed =
            !writes_differ || slot.usable_pod().is_some_and(|pod| pod.requests.restart);
        // A terminating claim would disappear with its pod.
        let keeps_claim = slot.usable_volume().is_some();
        stays && is_allowed && keeps_claim && is_outdated(view, slot)
    };

    // A member that does not serve goes first, since no other may stop until it does. The leader
    // goes last, so that the leadership moves only once. Among equals the highest ordinal goes.
    view.slots
        .values()
        .rev()
        .filter(|slot| is_due(slot))
        .min_by_key(|slot| (slot.is_serving(), view.is_leader(slot)))
}

/// The next step towards the restart of a member that the quorum can spare.
fn restart(view: &View, slot: &Slot) -> Next {
    let name = view.name(slot);

    // The old pod goes only when the new one can be expected to start.
    if !has_certificates(view, slot) {
        return Err(Reason::WaitingForCertificate.because(format!(
            "waiting for a certificate before restarting {name}"
        )));
    }
    if let Some(step) = preflight::plan(view, slot)? {
        return Ok(Some(step));
    }

    // The restart also waits for a quiet moment.
    soak(view, slot)?;
    clients::are_rerouted(view, slot)?;
    backups::none_running(view)?;
    if defrag::is_defragmenting(view) {
        return Err(Reason::WaitingForDefragmentation.because(format!(
            "waiting for a defragmentation before restarting {name}"
        )));
    }

    let stop = Step::DeletePod(slot.ordinal, StopCause::OutOfDate);
    Ok(Some(leader::hand_over_before(view, slot, stop)))
}

/// Requires that the other voters have been ready for the soak time, in which clients reconnect to
/// the member that was restarted last.
fn soak(view: &View, slot: &Slot) -> Result<(), Wait> {
    let secs = view.desired.update.soak_secs;
    let is_fresh = |other: &&Slot| {
        other.ordinal != slot.ordinal
            && other
                .usable_pod()
                .is_some_and(|pod| view.now - pod.since < secs)
    };
    let Some(fresh_voter) = view.voters().find(is_fresh) else {
        return Ok(());
    };

    let fresh = view.name(fresh_voter);
    let next = view.name(slot);
    Err(Reason::Soaking.because(format!(
        "waiting for {fresh} to stay ready for {secs}s before restarting {next}"
    )))
}

/// Stops a voter that `spec.fenced` lists, once the others can do without it.
pub(super) fn fence(view: &View, group: &Group) -> Next {
    // A fence keeps the member's volume, and a terminating claim would disappear with its pod.
    let is_due = |slot: &&Slot| {
        view.is_fenced(slot) && slot.usable_pod().is_some() && slot.usable_volume().is_some()
    };
    let Some(slot) = view.voters().find(is_due) else {
        return Ok(None);
    };

    quorum::may_stop(view, group, slot)?;
    let stop = Step::DeletePod(slot.ordinal, StopCause::Fenced);
    Ok(Some(leader::hand_over_before(view, slot, stop)))
}
