//! Clears a slot after its member was removed: first the pod, then the volume by policy.
//!
//! Only a quorum can confirm a removal, so nothing is deleted without one.

use super::questions::is_unsuitable;
use super::{ReasonExt, Step, StopCause, grow};
use crate::cluster::view::{Slot, View, Volume};
use crate::cluster::wait::Reason;
use crate::crd::WhenScaled;
use crate::store::Group;

/// Deletes the pod of a removed member.
pub(super) fn pod(view: &View, slot: &Slot) -> Option<Step> {
    view.group.as_ref()?;
    let pod = slot.own_pod()?;

    // A successor's pod has the same name, so only the claim tells the two apart.
    let mounts_former_claim = slot.former.iter().any(|volume| volume.name == pod.claim);
    if slot.member.is_some() && !mounts_former_claim {
        return None;
    }

    Some(match pod.deadline {
        None => Step::DeletePod(slot.ordinal, StopCause::Removed),
        // The node has not confirmed the stop. A deletion by force is safe even if the member still
        // runs: its peers reject it, and its volume is never used again.
        Some(grace_period_end) if view.now > grace_period_end => {
            Step::DeletePod(slot.ordinal, StopCause::Abandoned)
        }
        Some(_) => Reason::ObjectTerminating
            .wait(format!("waiting for Pod {} to be deleted", view.name(slot))),
    })
}

/// Deletes or retains a claim that no member needs.
pub(super) fn volume(view: &View, slot: &Slot) -> Option<Step> {
    let group = view.group.as_ref()?;
    let left_over = slot
        .former
        .iter()
        .find(|volume| is_left_over(group, volume));
    let Some(volume) = left_over else {
        return unwanted_empty_volume(view, slot);
    };

    if must_retain(view, group, volume) {
        return Some(Step::RetainVolume(volume.name.clone()));
    }

    // While writes differ, the claim may hold the only copy of some. It blocks nothing, because
    // a new member gets another claim.
    if view.writes_differ() {
        return None;
    }
    Some(Step::DeleteVolume(volume.name.clone()))
}

/// Whether the claim belongs to no listed member, and has been neither deleted nor retained yet.
fn is_left_over(group: &Group, volume: &Volume) -> bool {
    let member_id = volume.marks.member_id;
    let has_listed_member = member_id.is_some_and(|id| group.member(id).is_some());
    volume.presence.is_usable() && !volume.retired && !has_listed_member
}

/// Whether a left-over claim is kept: a voter's if the spec asks for that, and always one that may
/// hold the data of another cluster, which is not this store's to delete.
fn must_retain(view: &View, group: &Group, volume: &Volume) -> bool {
    let spec_retains = view.desired.storage.when_scaled == Some(WhenScaled::Retain);
    let was_voter = !volume.marks.learner;
    let is_of_this_cluster =
        volume.marks.cluster_id == Some(group.cluster_id) && volume.marks.other_cluster.is_none();
    (spec_retains && was_voter) || !is_of_this_cluster
}

/// Deletes a claim that was created for a new member, if the spec has since ceased to want that
/// member or that kind of volume.
fn unwanted_empty_volume(view: &View, slot: &Slot) -> Option<Step> {
    let volume = slot.usable_volume()?;
    // A claim that this StoreCluster did not create may hold anything.
    if slot.member.is_some() || volume.inherited {
        return None;
    }

    let is_unwanted = !slot.ordinal.is_below(grow::size(view)) || is_unsuitable(view, volume);
    is_unwanted.then(|| Step::DeleteVolume(volume.name.clone()))
}
