//! Clears a slot after its member was removed: first the pod, then the volume by policy.
//!
//! Only a quorum can confirm a removal, so nothing is deleted without one.

use super::questions::is_unsuitable;
use super::{ReasonExt, Step, StopCause, grow};
use crate::cluster::view::{Presence, Slot, View};
use crate::cluster::wait::Reason;
use crate::crd::WhenScaled;

pub(super) fn pod(view: &View, slot: &Slot) -> Option<Step> {
    view.group.as_ref()?;
    let pod = slot
        .pod
        .as_ref()
        .filter(|pod| pod.presence != Presence::Foreign)?;
    if slot.member.is_some() && slot.former.iter().all(|volume| volume.name != pod.claim) {
        return None;
    }
    Some(match pod.deadline {
        None => Step::DeletePod(slot.ordinal, StopCause::Removed),
        // Safe even if the pod still runs: its peers reject it, and its volume is never used again.
        Some(deadline) if view.now > deadline => {
            Step::DeletePod(slot.ordinal, StopCause::Abandoned)
        }
        Some(_) => Reason::ObjectTerminating
            .wait(format!("waiting for Pod {} to be deleted", view.name(slot))),
    })
}

pub(super) fn volume(view: &View, slot: &Slot) -> Option<Step> {
    let group = view.group.as_ref()?;
    let former = slot.former.iter().find(|volume| {
        volume.presence.is_usable()
            && !volume.retired
            && volume
                .marks
                .member_id
                .is_none_or(|id| group.member(id).is_none())
    });
    if let Some(volume) = former {
        // The data of another cluster is not ours to delete.
        let keep = view.desired.storage.when_scaled == Some(WhenScaled::Retain)
            && !volume.marks.learner
            || volume.marks.cluster_id != Some(group.cluster_id)
            || volume.marks.other_cluster.is_some();
        // The claim may be of the higher side. A new member gets another one meanwhile.
        if !keep && view.revisions_differ() {
            return None;
        }
        let step = if keep {
            Step::RetainVolume
        } else {
            Step::DeleteVolume
        };
        return Some(step(volume.name.clone()));
    }
    // An empty claim, created for a member that is no longer wanted or needs another volume.
    let empty = slot
        .usable_volume()
        .filter(|v| slot.member.is_none() && !v.inherited)?;
    let unwanted = !slot.ordinal.is_below(grow::size(view)) || is_unsuitable(view, empty);
    unwanted.then(|| Step::DeleteVolume(empty.name.clone()))
}
