//! Gives every member a pod, replaces pods that do not work, and stops all pods for hibernation.
//!
//! None of this needs a quorum, because it is how a quorum comes back.

use ballast_api::supervision::exit;

use super::{Start, Step, StopCause, backups, certificates, is_outdated, repair};
use crate::cluster::view::{MemberPod, PodState, Slot, View, Volume};

/// A pod that has been unhealthy for this long is down, not starting.
pub(super) const DOWN_AFTER_SECS: i64 = 60;
/// How long a voter may fail without a known cause before its pod gets the current member list.
const STALE_FLAGS_SECS: i64 = 600;
/// The exit status of a failure that the server does not classify.
const EXIT_UNCLASSIFIED: u8 = 1;

pub(super) fn plan(view: &View, slot: &Slot) -> Option<Step> {
    // A pod needs its claim, and deleting the pod would let a terminating claim disappear.
    let volume = slot.usable_volume()?;
    if slot.pod.is_none() {
        return create(view, slot, volume);
    }
    let pod = slot.usable_pod()?;
    let cause = if view.desired.replicas == 0 {
        if let Err(wait) = backups::none_running(view) {
            return Some(Step::Wait(wait));
        }
        StopCause::Hibernation
    } else if pod.state == PodState::Terminated
        || has_room_again(pod, volume)
        || may_have_stale_flags(view, slot, pod)
    {
        StopCause::Terminated
    } else if slot.healthy || pod.state == PodState::Ready {
        return None;
    } else if view.is_fenced(slot) {
        StopCause::Fenced
    } else if pod.requests.restart || spec_may_fix(view, slot, pod) {
        StopCause::OutOfDate
    } else {
        return None;
    };
    Some(Step::DeletePod(slot.ordinal, cause))
}

fn create(view: &View, slot: &Slot, volume: &Volume) -> Option<Step> {
    let marks = &volume.marks;
    let wanted = view.desired.replicas > 0 && view.has_member(slot) && !view.is_fenced(slot);
    let marked = view.group.is_none() || marks.member_id.is_some();
    if !wanted || !marked || !certificates::are_ready(view, slot) {
        return None;
    }
    // An eviction must not spread a spec that has not been checked, or that has failed elsewhere.
    let stable = view.is_replicated()
        && marks.inputs == view.stable_inputs
        && marks
            .inputs
            .as_ref()
            .is_some_and(|inputs| *inputs != view.inputs);
    let start = if marks.learner {
        Start::Joining
    } else {
        Start::Existing
    };
    Some(Step::CreatePod {
        ordinal: slot.ordinal,
        start,
        stable,
    })
}

/// Whether the volume has grown since the disk ran full. The kubelet might wait five more minutes.
fn has_room_again(pod: &MemberPod, volume: &Volume) -> bool {
    matches!(
        pod.state,
        PodState::Failing {
            exit_status: Some(exit::DISK_FULL),
            ..
        }
    ) && pod
        .volume_bytes
        .is_some_and(|then| volume.capacity > Some(then))
}

/// A member on an empty disk reports its data as lost only if `--initial-cluster` leads it to its
/// entry in the member list. The URLs may have changed since the pod was created.
fn may_have_stale_flags(view: &View, slot: &Slot, pod: &MemberPod) -> bool {
    slot.is_voter()
        && slot.exit_status() == Some(EXIT_UNCLASSIFIED)
        && view.now - pod.since >= STALE_FLAGS_SECS
}

/// A member that is down gets a changed spec without a check, because the change may be the fix. It
/// keeps proven inputs while another member has that spec and has not come up with it.
fn spec_may_fix(view: &View, slot: &Slot, pod: &MemberPod) -> bool {
    let waits_for_quorum = view.group.is_none() && slot.report().is_some();
    let is_down = pod.state != PodState::NotReady
        || (view.now - pod.since >= DOWN_AFTER_SECS && !waits_for_quorum);
    let is_unproven = || {
        view.stable_inputs
            .as_ref()
            .is_some_and(|stable| *stable != view.inputs && *stable == pod.inputs)
            && view.slots.values().any(|other| {
                other.ordinal != slot.ordinal
                    && other.report().is_none()
                    && !view.is_fenced(other)
                    && repair::evidence(view, other).is_none()
                    && other
                        .volume
                        .as_ref()
                        .is_some_and(|v| v.marks.inputs.as_ref() == Some(&view.inputs))
            })
    };
    // Under a new image, damage would no longer count as evidence for a repair.
    let awaits_repair =
        slot.is_voter() && view.desired.repair.automatic && repair::evidence(view, slot).is_some();
    is_down
        && !awaits_repair
        && is_outdated(view, slot)
        && certificates::are_ready(view, slot)
        && !is_unproven()
}
