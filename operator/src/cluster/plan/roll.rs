//! Plans the stop of a working member: to restart it with a changed spec, or to fence it.
//!
//! ```text
//! all others serve -> preflight.rs -> soak -> move the leadership -> delete the pod
//! ```
//!
//! Unhealthy members go first and the leader last. A member that does not come back stops the roll,
//! and reverting the spec makes that member the outdated one.

use super::questions::{has_certificates, is_outdated};
use super::{Next, Step, StopCause, backups, defrag, leader, preflight, step_or_wait};
use crate::cluster::quorum;
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::{Reason, Wait};
use crate::store::Group;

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
    // A higher member that falls behind in a restart refuses the lower side's snapshot, and then
    // answers nobody. Only a person may take that risk.
    let revisions_differ = view.revisions_differ();
    let is_requested = |slot: &Slot| slot.usable_pod().is_some_and(|pod| pod.requests.restart);

    view.slots
        .values()
        .rev()
        .filter(|slot| {
            slot.ordinal.is_below(view.desired.replicas) && slot.usable_volume().is_some()
        })
        .filter(|slot| is_outdated(view, slot) && (!revisions_differ || is_requested(slot)))
        .min_by_key(|slot| (slot.is_serving(), view.is_leader(slot)))
}

fn restart(view: &View, slot: &Slot) -> Next {
    if !has_certificates(view, slot) {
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
    if defrag::is_defragmenting(view) {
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
