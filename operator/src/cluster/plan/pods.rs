//! Gives every member a pod, replaces pods that do not work, and stops all pods for hibernation.
//!
//! None of this needs a quorum, because it is how a quorum comes back.

use ballast_api::supervision::exit;

use super::questions::{evidence_of_loss, has_certificates, is_outdated, needs_remount};
use super::{Step, StopCause, backups};
use crate::cluster::build::pod::Start;
use crate::cluster::quorum;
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
    } else if is_marked_foreign(view, slot, volume) {
        StopCause::WrongCluster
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
    } else if is_due_for_remount(view, slot) {
        StopCause::DiskFull
    } else {
        return None;
    };
    Some(Step::DeletePod(slot.ordinal, cause))
}

fn create(view: &View, slot: &Slot, volume: &Volume) -> Option<Step> {
    let marks = &volume.marks;
    let wanted = view.desired.replicas > 0 && view.has_member(slot) && !view.is_fenced(slot);
    let marked = view.group.is_none() || marks.member_id.is_some();
    let is_foreign = is_marked_foreign(view, slot, volume);
    if !wanted || !marked || is_foreign || !has_certificates(view, slot) {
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

/// Whether the claim is marked as holding another cluster's data. Its member must not run: a client
/// that still has the `endpoints` of an earlier release reaches it by its own name, whatever its
/// labels are.
fn is_marked_foreign(view: &View, slot: &Slot, volume: &Volume) -> bool {
    volume.marks.other_cluster.is_some() && volume.marks.other_cluster == view.other_cluster(slot)
}

/// All members hold the same data, so their disks fill together and none is ready to cover for
/// another. A full member still serves reads, so it waits for one that is being restarted.
fn is_due_for_remount(view: &View, slot: &Slot) -> bool {
    let is_restarting = |other: &Slot| match &other.pod {
        None => view.has_member(other) && !view.is_fenced(other) && other.usable_volume().is_some(),
        Some(pod) => match pod.deadline {
            Some(deadline) => view.now <= deadline,
            None => pod.started_at.is_none() && view.now - pod.created < DOWN_AFTER_SECS,
        },
    };
    slot.disk_is_full() && needs_remount(view, slot) && !view.slots.values().any(is_restarting)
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
    let is_down = pod.state != PodState::NotReady
        || (view.now - pod.since >= DOWN_AFTER_SECS && !is_waiting(view, slot));
    let is_unproven = || {
        view.stable_inputs
            .as_ref()
            .is_some_and(|stable| *stable != view.inputs && *stable == pod.inputs)
            && (view.slots.values())
                .any(|other| other.ordinal != slot.ordinal && is_trying_spec(view, other, pod))
    };
    // Under a new image, damage would no longer count as evidence for a repair.
    let awaits_repair =
        slot.is_voter() && view.desired.repair.automatic && evidence_of_loss(view, slot).is_some();
    is_down
        && !awaits_repair
        && is_outdated(view, slot)
        && has_certificates(view, slot)
        && !is_unproven()
}

/// Whether the member is sound, and waits for other members or for room on its disk. If a majority
/// runs and stays silent, their settings may be what keeps them apart.
fn is_waiting(view: &View, slot: &Slot) -> bool {
    if let Some(report) = slot.report() {
        return view.group.is_none() || report.disk_full;
    }
    view.group.is_none()
        && slot.started_at().is_some()
        && !quorum::majority_runs_since(view, view.now - DOWN_AFTER_SECS)
}

/// Whether `other` was given the spec's inputs and has not come up with them, so that they should
/// not replace those of `pod` yet.
///
/// Without a quorum no member can answer, and each may need the others to come up. Then only a
/// crash that the new inputs may have caused speaks against them.
fn is_trying_spec(view: &View, other: &Slot, pod: &MemberPod) -> bool {
    if view.is_fenced(other) || evidence_of_loss(view, other).is_some() {
        return false;
    }
    if view.group.is_some() {
        let inputs = other.volume.as_ref().and_then(|v| v.marks.inputs.as_ref());
        return inputs == Some(&view.inputs) && other.report().is_none();
    }
    let Some(trial) = other.usable_pod().filter(|pod| pod.inputs == view.inputs) else {
        return false;
    };
    let is_proven = |pod: &MemberPod| pod.inputs == view.inputs && pod.started_at.is_some();
    let crashes = match trial.state {
        PodState::Failing { exit_status, .. } => match exit_status {
            Some(exit::DISK_FULL | exit::REMOVED) => false,
            Some(exit::DAMAGED) => trial.image != pod.image,
            _ => true,
        },
        _ => false,
    };
    crashes && !view.pods().any(is_proven)
}
