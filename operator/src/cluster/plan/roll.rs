//! Plans the stop of a working member: to restart it with a changed spec, or to fence it.
//!
//! ```text
//! all others serve -> preflight.rs -> soak -> move the leadership -> delete the pod
//! ```
//!
//! Unhealthy members go first and the leader last. A member that does not come back stops the roll,
//! and reverting the spec makes that member the outdated one.

use super::{
    Next, Step, StopCause, backups, certificates, is_defragmenting, leader, preflight,
    step_or_wait, volumes,
};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::quorum;
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::{Reason, Wait};
use crate::store::Group;

/// Whether the member's pod must be replaced.
pub fn is_outdated(view: &View, slot: &Slot) -> bool {
    let Some(pod) = slot.usable_pod().filter(|_| slot.volume.is_some()) else {
        return false;
    };
    pod.inputs != view.inputs
        || pod.transport != view.transport
        || pod.requests.restart
        || pod.lacks_pull_secret
        || volumes::needs_remount(view, slot)
        || (pod.always_founds && view.desired.replicas > 1)
}

/// Whether each wanted ordinal has a member that serves with the spec's inputs.
pub fn is_rolled_out(view: &View) -> bool {
    let is_done = |slot: &Slot| {
        slot.is_serving()
            && slot
                .usable_pod()
                .is_some_and(|pod| pod.inputs == view.inputs)
    };
    view.desired.replicas > 0
        && Ordinal::below(view.desired.replicas).all(|n| view.slots.get(&n).is_some_and(is_done))
}

pub(super) fn plan(view: &View, group: &Group) -> Next {
    let Some(slot) = next_member(view) else {
        return Ok(None);
    };
    quorum::may_stop(view, group, slot)?;
    restart(view, slot)
}

/// A single member that the operator cannot query is still updated; there is no quorum to protect.
pub(super) fn unreachable_single(view: &View) -> Option<Step> {
    let desired = &view.desired;
    if view.group.is_some() || view.is_replicated() || desired.replicas != 1 || desired.update.surge
    {
        return None;
    }
    step_or_wait(restart(view, next_member(view)?))
}

/// The outdated member whose turn it is. The temporary members of a surge are not updated.
fn next_member(view: &View) -> Option<&Slot> {
    view.slots
        .values()
        .rev()
        .filter(|slot| {
            slot.ordinal.is_below(view.desired.replicas) && slot.usable_volume().is_some()
        })
        .filter(|slot| is_outdated(view, slot))
        .min_by_key(|slot| (slot.is_serving(), view.is_leader(slot)))
}

fn restart(view: &View, slot: &Slot) -> Next {
    if !certificates::are_ready(view, slot) {
        let name = view.name(slot);
        return Err(Reason::WaitingForCertificate.because(format!(
            "waiting for a certificate before restarting {name}"
        )));
    }
    if let Some(step) = preflight::plan(view, slot)? {
        return Ok(Some(step));
    }
    soak(view, slot)?;
    backups::none_running(view)?;
    if is_defragmenting(view) {
        let name = view.name(slot);
        return Err(Reason::WaitingForDefragmentation.because(format!(
            "waiting for a defragmentation before restarting {name}"
        )));
    }
    let stop = Step::DeletePod(slot.ordinal, StopCause::OutOfDate);
    Ok(Some(leader::hand_over_before(view, slot, stop)))
}

fn soak(view: &View, slot: &Slot) -> Result<(), Wait> {
    let secs = view.desired.update.soak_secs;
    let is_fresh = |other: &&Slot| {
        other.ordinal != slot.ordinal
            && other
                .usable_pod()
                .is_some_and(|pod| view.now - pod.since < secs)
    };
    view.voters().find(is_fresh).map_or(Ok(()), |fresh| {
        let (fresh, next) = (view.name(fresh), view.name(slot));
        Err(Reason::Soaking.because(format!(
            "waiting for {fresh} to stay ready for {secs}s before restarting {next}"
        )))
    })
}

pub(super) fn fence(view: &View, group: &Group) -> Next {
    let is_due = |slot: &&Slot| {
        view.is_fenced(slot) && slot.usable_pod().and(slot.usable_volume()).is_some()
    };
    let Some(slot) = view.voters().find(is_due) else {
        return Ok(None);
    };
    quorum::may_stop(view, group, slot)?;
    let stop = Step::DeletePod(slot.ordinal, StopCause::Fenced);
    Ok(Some(leader::hand_over_before(view, slot, stop)))
}
