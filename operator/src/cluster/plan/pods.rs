//! Gives every member a pod, replaces pods that do not work, and stops all pods for hibernation.
//!
//! None of this needs a quorum, because it is how a quorum comes back. When a working member may
//! stop for an update or a fence is decided in `roll.rs`.
//!
//! A pod's *inputs* are the parts of the spec whose change replaces it. The *stable* inputs are
//! those that all members last ran, so they are known to work.

use ballast_api::supervision::exit;

use super::questions::{
    evidence_of_loss, has_certificates, is_outdated, is_version_refused, lacks_mark_of_closing,
    needs_remount,
};
use super::{ReasonExt, Step, StopCause, backups};
use crate::cluster::build::pod::Start;
use crate::cluster::quorum;
use crate::cluster::view::{Job, JobState, MemberPod, PodState, Presence, Slot, View, Volume};
use crate::cluster::wait::Reason;

/// A pod that has been unhealthy for this long is down, not starting.
pub(super) const DOWN_AFTER_SECS: i64 = 60;
/// How long a voter may fail without a known cause before its pod gets the current member list.
const STALE_FLAGS_SECS: i64 = 600;
/// The exit status of a failure that the server does not classify.
const EXIT_UNCLASSIFIED: u8 = 1;

/// Stops all members of a store that hibernates, in one step.
///
/// If they stopped one by one, a later pass would wait for its timeout on the members that have
/// just lost their quorum. During a move out of this store, the clients' writes pause meanwhile.
pub(super) fn hibernate(view: &View) -> Option<Step> {
    // Deleting a pod would let its terminating claim disappear.
    let may_stop = |slot: &&Slot| slot.usable_pod().is_some() && slot.usable_volume().is_some();
    let running = view.slots.values().filter(may_stop);
    let ordinals: Vec<_> = running.map(|slot| slot.ordinal).collect();
    if view.desired.replicas > 0 || ordinals.is_empty() {
        return None;
    }

    Some(match backups::none_running(view) {
        Ok(()) => Step::Hibernate(ordinals),
        Err(wait) => Step::Wait(wait),
    })
}

/// Creates or deletes the slot's pod. A replacement is a deletion, and a creation in a later pass.
pub(super) fn plan(view: &View, slot: &Slot) -> Option<Step> {
    // A pod needs its claim, and deleting the pod would let a terminating claim disappear.
    let volume = slot.usable_volume()?;
    if slot.pod.is_none() {
        return create(view, slot, volume);
    }
    let pod = slot.usable_pod().filter(|_| view.desired.replicas > 0)?;

    let cause = cause_to_stop(view, slot, pod, volume)?;
    Some(Step::DeletePod(slot.ordinal, cause))
}

/// Why the pod should be deleted now, whatever the state of the quorum.
fn cause_to_stop(view: &View, slot: &Slot, pod: &MemberPod, volume: &Volume) -> Option<StopCause> {
    if holds_other_cluster(view, slot, volume) {
        return Some(StopCause::WrongCluster);
    }
    if pod.state == PodState::Terminated
        || has_room_again(pod, volume)
        || may_have_stale_flags(view, slot, pod)
    {
        return Some(StopCause::Terminated);
    }

    // The quorum may depend on a member that works, so `roll.rs` decides when that one stops.
    if slot.healthy || pod.state == PodState::Ready {
        return None;
    }

    if view.is_fenced(slot) {
        Some(StopCause::Fenced)
    } else if pod.requests.restart || spec_may_fix(view, slot, pod) {
        Some(StopCause::OutOfDate)
    } else if is_due_for_remount(view, slot) {
        Some(StopCause::DiskFull)
    } else {
        None
    }
}

/// A pod of an aborted recovery that may still start a container on the claim. Under SELinux, that
/// would lock the member out.
fn last_reader<'a>(view: &'a View, volume: &Volume) -> Option<&'a Job> {
    view.in_place.jobs.iter().find(|job| {
        job.presence != Presence::Foreign
            && matches!(job.state, JobState::Pending(_) | JobState::Running)
            && (job.claim == volume.name || job.source_claim.as_ref() == Some(&volume.name))
    })
}

/// Creates the pod of an existing member. Only `bootstrap.rs` creates one that may found a cluster.
fn create(view: &View, slot: &Slot, volume: &Volume) -> Option<Step> {
    let should_run = view.desired.replicas > 0 && view.has_member(slot) && !view.is_fenced(slot);
    if !should_run || holds_other_cluster(view, slot, volume) || !has_certificates(view, slot) {
        return None;
    }

    // A claim gets its member's ID before the member writes to it, or it would later pass for an
    // empty one. Only a quorum can tell that ID, so without one the pod must not wait for it.
    let awaits_member_id = view.group.is_some() && volume.marks.member_id.is_none();
    if awaits_member_id || lacks_mark_of_closing(view) {
        return None;
    }

    if let Some(job) = last_reader(view, volume) {
        let message = format!(
            "waiting for pod {} to leave volume {}",
            job.name, volume.name
        );
        return Some(Reason::ObjectTerminating.wait(message));
    }

    let start = if volume.marks.learner {
        Start::Joining
    } else {
        Start::Existing
    };
    Some(Step::CreatePod {
        ordinal: slot.ordinal,
        start,
        stable: keeps_stable_inputs(view, volume),
    })
}

/// Whether the member's next pod gets the stable inputs although the spec has changed.
///
/// An eviction must not spread a spec that has not been checked, or that has failed elsewhere. When
/// the operator itself deletes a pod as out of date, it first writes the spec's inputs on the
/// claim. So a claim that still has the stable inputs is one that the update has not reached.
pub(super) fn keeps_stable_inputs(view: &View, volume: &Volume) -> bool {
    let Some(stable) = &view.stable_inputs else {
        return false;
    };
    let given = volume.marks.inputs.as_ref();
    let is_untouched = given == Some(stable) || view.is_relocated(volume);
    let is_held_back = view.is_replicated() || is_version_refused(view);
    is_held_back && is_untouched && given != Some(&view.inputs)
}

/// Whether the claim is annotated as holding another cluster's data. Its member must not run: a
/// client can reach it by its own name, whatever its labels are.
fn holds_other_cluster(view: &View, slot: &Slot, volume: &Volume) -> bool {
    volume.marks.other_cluster.is_some() && volume.marks.other_cluster == view.other_cluster(slot)
}

/// Whether a member with a full disk should be restarted now, so that its file system grows.
///
/// All members hold the same data, so their disks fill together, and a wait for the others to be
/// ready would never end. A full member still serves reads, so only one is restarted at a time.
fn is_due_for_remount(view: &View, slot: &Slot) -> bool {
    slot.disk_is_full()
        && needs_remount(view, slot)
        && !view.slots.values().any(|other| is_restarting(view, other))
}

/// Whether the slot's pod is about to be created, is stopping or is starting. A pod that takes too
/// long to stop or to start does not count, so that it cannot hold up the others for ever.
fn is_restarting(view: &View, slot: &Slot) -> bool {
    let Some(pod) = &slot.pod else {
        return view.has_member(slot) && !view.is_fenced(slot) && slot.usable_volume().is_some();
    };
    match pod.deadline {
        Some(grace_period_end) => view.now <= grace_period_end,
        None => pod.started_at.is_none() && view.now - pod.created < DOWN_AFTER_SECS,
    }
}

/// Whether the member exits because of a full disk, and its volume has grown since the pod was
/// created. The kubelet's backoff might delay the next start by five more minutes.
fn has_room_again(pod: &MemberPod, volume: &Volume) -> bool {
    let exits_with_full_disk = matches!(
        pod.state,
        PodState::Failing {
            exit_status: Some(exit::DISK_FULL),
            ..
        }
    );
    let has_grown = pod
        .volume_bytes
        .is_some_and(|bytes_at_creation| volume.capacity > Some(bytes_at_creation));
    exits_with_full_disk && has_grown
}

/// Whether a voter has long been failing for no known cause, which its pod's flags may explain.
///
/// A member on an empty disk reports its data as lost only if `--initial-cluster` leads it to its
/// entry in the member list. The URLs may have changed since the pod was created.
fn may_have_stale_flags(view: &View, slot: &Slot, pod: &MemberPod) -> bool {
    slot.is_voter()
        && slot.exit_status() == Some(EXIT_UNCLASSIFIED)
        && view.now - pod.since >= STALE_FLAGS_SECS
}

/// Whether a member that is neither healthy nor ready gets the changed spec now.
///
/// The change may be the fix, so it skips the checks of `roll.rs`. Those wait for all other members
/// to serve, which would never happen if the old spec had brought several of them down.
fn spec_may_fix(view: &View, slot: &Slot, pod: &MemberPod) -> bool {
    if !is_down(view, slot, pod) || !is_outdated(view, slot) || !has_certificates(view, slot) {
        return false;
    }

    // `repair.rs` is going to replace a voter that has lost its data. Damage counts as evidence of
    // that only under an image that a healthy member runs, so a new image would stop the repair.
    let awaits_repair =
        slot.is_voter() && view.desired.repair.automatic && evidence_of_loss(view, slot).is_some();
    if awaits_repair {
        return false;
    }

    // A member that already has the spec's placement only waits for its node.
    let is_relocated = view.relocated_inputs.as_ref() == Some(&pod.inputs);
    let is_new = view.now - pod.created < view.desired.settings.node_patience_secs;
    if is_relocated && is_new && matches!(pod.state, PodState::Unschedulable(_)) {
        return false;
    }

    // A member does not give up inputs that are known to work for a spec that fails elsewhere. If
    // its own inputs have never worked either, it has nothing to lose.
    let would_lose_stable_inputs =
        view.stable_inputs.as_ref() == Some(&pod.inputs) && pod.inputs != view.inputs;
    let spec_fails_elsewhere = view
        .slots
        .values()
        .any(|other| other.ordinal != slot.ordinal && casts_doubt_on_spec(view, other, pod));
    !(would_lose_stable_inputs && spec_fails_elsewhere)
}

/// Whether a member whose pod is not ready has failed, as opposed to starting or waiting.
fn is_down(view: &View, slot: &Slot, pod: &MemberPod) -> bool {
    // The other states name a failure, such as a crash. This one is also that of a normal start.
    if pod.state != PodState::NotReady {
        return true;
    }
    view.now - pod.since >= DOWN_AFTER_SECS && !is_only_waiting(view, slot)
}

/// Whether the pod has had enough time to start or to stop.
pub(super) fn is_overdue(view: &View, pod: &MemberPod) -> bool {
    match pod.deadline {
        Some(deadline) => view.now > deadline,
        None => {
            matches!(pod.state, PodState::Failing { .. }) || view.now - pod.since >= DOWN_AFTER_SECS
        }
    }
}

/// Whether the member is sound, and only waits for a quorum or for room on its disk.
fn is_only_waiting(view: &View, slot: &Slot) -> bool {
    let lacks_quorum = view.group.is_none();
    if let Some(report) = slot.report() {
        return lacks_quorum || report.disk_full;
    }

    // A member answers no call from its start until it has a leader, so its silence is normal while
    // too few others run. If a majority runs and stays silent, their settings may keep them apart.
    lacks_quorum
        && slot.started_at().is_some()
        && !quorum::majority_runs_since(view, view.now - DOWN_AFTER_SECS)
}

/// Whether `other` was given the spec's inputs and has not come up with them, so that they should
/// not replace the inputs of `outdated_pod` yet.
fn casts_doubt_on_spec(view: &View, other: &Slot, outdated_pod: &MemberPod) -> bool {
    // A member that is fenced or has lost its data would be down under any spec.
    if view.is_fenced(other) || evidence_of_loss(view, other).is_some() {
        return false;
    }

    // With a quorum, a member that works answers. Its claim tells whether it was given the spec's
    // inputs, even between the deletion of its old pod and the creation of the new one.
    if view.group.is_some() {
        let given = other
            .volume
            .as_ref()
            .and_then(|volume| volume.marks.inputs.as_ref());
        return given == Some(&view.inputs) && other.report().is_none();
    }

    // A learner needs a quorum to join, so it exits like this under any spec.
    let is_learner = other
        .volume
        .as_ref()
        .is_some_and(|volume| volume.marks.learner);
    if is_learner && other.exit_status() == Some(EXIT_UNCLASSIFIED) {
        return false;
    }

    // Without a quorum a restarted member cannot answer, and may need the others to be updated too.
    // Then only a crash speaks against the spec, and only if no member has started with that spec.
    let has_spec = |pod: &MemberPod| pod.inputs == view.inputs;
    let crashes_with_spec = other
        .usable_pod()
        .is_some_and(|pod| has_spec(pod) && may_crash_from_inputs(pod, outdated_pod));
    let spec_has_started = view
        .pods()
        .any(|pod| has_spec(pod) && pod.started_at.is_some());
    crashes_with_spec && !spec_has_started
}

/// Whether `updated_pod` fails in a way that its difference from `outdated_pod` could explain.
fn may_crash_from_inputs(updated_pod: &MemberPod, outdated_pod: &MemberPod) -> bool {
    let PodState::Failing { exit_status, .. } = updated_pod.state else {
        return false;
    };
    match exit_status {
        Some(exit::DISK_FULL | exit::REMOVED) => false,
        // Another image may take sound data for damaged.
        Some(exit::DAMAGED) => updated_pod.image != outdated_pod.image,
        _ => true,
    }
}
