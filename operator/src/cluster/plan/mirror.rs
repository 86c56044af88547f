//! Plans the move of a running store into a new one, before its first pod.
//!
//! ```text
//! a pod follows the source
//!     -> spec.cutover: another pod rehearses, blocks the source's writes and waits for its stop
//!     -> the claim is annotated -> (bootstrap.rs) -> a third pod watches for the source's return
//! ```
//!
//! The pods keep the cut-over's state on the claim, so one pod can replace another. The new pod
//! lifts the write block of a cut-over that is not decided, succeeds at once after the decision,
//! and never blocks the source's writes twice for one request.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::questions::{has_certificates, may_create};
use super::{ReasonExt, Step, blocker};
use crate::cluster::build::helper::Helper;
use crate::cluster::build::mirror::{Task, build_mirror, cuts_over};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::ownership::presence;
use crate::cluster::view::{View, Volume};
use crate::cluster::wait::Reason;
use crate::crd::labels::HASH_ANNOTATION;
use crate::crd::{CutoverSpec, MirrorPhase};
use crate::objects::is_owned_by;
use crate::pod_state;
use crate::store::{MirrorStage, MirrorState};

const DELETE_POD: Step = Step::DeleteHelper(Helper::Mirror);
/// A mirror opens its port within this time after its container has started.
const LISTENS_AFTER_SECS: i64 = 10;

/// Keeps a mirror pod with the task that the move needs now, and records the switch.
pub(super) fn plan(view: &View) -> Option<Step> {
    let task = wanted_task(view);
    let Some(pod) = view.mirror.pod.as_deref() else {
        return task.map(Step::StartMirror);
    };

    // A terminating or foreign pod is in the way of the next mirror pod, and of the first member.
    let presence = presence(&view.desired, Some(pod), |_| true);
    if !presence.is_usable() {
        let is_in_the_way = task.is_some() || !view.has_run();
        return blocker(presence, "Pod", || pod.name_any()).filter(|_| is_in_the_way);
    }

    let Some((spec, task)) = view.desired.mirror.as_ref().zip(task) else {
        return Some(DELETE_POD);
    };
    // The result of a pod that an earlier StoreCluster has left must not count for this one.
    if !is_owned_by(pod, &view.desired.uid) {
        return Some(DELETE_POD);
    }

    // Success means that the cut-over is complete, but only for the claim that the pod has mounted.
    if pod_state::outcome(pod, Helper::Mirror.name()).has_succeeded() {
        let has_filled_claim = claim_to_fill(view)
            .is_some_and(|volume| pod_state::claim(pod, "data") == Some(&volume.name));
        return Some(if has_filled_claim {
            Step::RecordSwitch
        } else {
            DELETE_POD
        });
    }

    // The hash covers the task, so this is also how a cut-over begins and how it is aborted.
    let wanted = build_mirror(view, spec, &task);
    let is_outdated =
        pod.annotations().get(HASH_ANNOTATION) != wanted.annotations().get(HASH_ANNOTATION);
    if pod_state::has_terminated(pod) || is_outdated {
        return Some(DELETE_POD);
    }

    progress(view, pod, &task)
}

/// Says why `spec.bootstrap.mirror` or `spec.cutover` has no effect.
pub(super) fn refusal(view: &View) -> Option<Step> {
    if let Some(Volume { name, .. }) = claim_of_earlier_store(view) {
        return Some(Reason::VolumeNotEmpty.wait(format!(
            "volume {name} holds an earlier store and nothing was copied: to go on with its data, \
             remove spec.bootstrap with `kubectl edit stc {}`; to copy the source instead, move \
             under another name, or delete that store's claims and lose their data",
            view.desired.name
        )));
    }

    // A request is judged only until the switch, and may stay in the manifest afterwards.
    claim_to_fill(view)?;
    let why = check_cutover(view, view.desired.cutover.as_ref()?).err()?;
    Some(Reason::CutoverRefused.wait(why))
}

/// Whether the first member's claim has the source's data, and the source has stopped.
pub fn has_switched(view: &View) -> bool {
    let is_filled = view
        .volumes()
        .any(|volume| volume.restored_revision.is_some());
    view.has_run() || (is_filled && claim_of_earlier_store(view).is_none())
}

/// Whether a cut-over is at work, and has not yet reported its source as fenced.
pub fn is_about_to_fence(view: &View) -> bool {
    let stage = view.mirror.state().map(|state| state.phase);
    view.mirror.pod.as_deref().is_some_and(cuts_over) && stage == Some(MirrorStage::Shadowing)
}

/// A claim of a store that has run under this name before, which a move must not overwrite.
fn claim_of_earlier_store(view: &View) -> Option<&Volume> {
    if view.desired.mirror.is_none() || view.has_run() {
        return None;
    }
    view.volumes().find(|volume| {
        volume.presence.is_usable() && volume.inherited && volume.marks.cluster_id.is_some()
    })
}

/// The claim that is to get the source's data, until the switch is recorded on it.
fn claim_to_fill(view: &View) -> Option<&Volume> {
    let slot = view.slots.get(&Ordinal::FIRST)?;
    let awaits_data = view.desired.mirror.is_some() && !has_switched(view);
    let is_free = slot.pod.is_none() && claim_of_earlier_store(view).is_none();
    slot.usable_volume().filter(|_| awaits_data && is_free)
}

/// What a mirror pod should be doing now. None if there should be no such pod.
fn wanted_task(view: &View) -> Option<Task> {
    let desired = &view.desired;
    if desired.mirror.is_none() || desired.replicas == 0 {
        return None;
    }

    // After the move the source could be started again, and would serve stale data. The request
    // still names the source if the status was lost.
    if view.has_run() {
        let status = view.last_status.mirror.as_ref();
        let recorded = status.and_then(|status| status.source_cluster_id.as_ref());
        let requested = (desired.cutover.as_ref()).map(|cutover| &cutover.source_cluster_id);
        let source = recorded.or(requested)?.clone();
        return Some(Task::Watch { source });
    }

    // A new pod waits for the store's Services, but a pod that exists is not stopped for them.
    if !may_create(view) && view.mirror.pod.is_none() {
        return None;
    }

    let claim = claim_to_fill(view)?.name.clone();
    Some(match &desired.cutover {
        Some(cutover) if check_cutover(view, cutover).is_ok() => Task::CutOver { claim },
        _ => Task::Follow { claim },
    })
}

/// Accepts `spec.cutover`, or says why not. A cut-over blocks the source's writes, so only a person
/// who has seen the copy may start it, and never a manifest that is merely applied again.
fn check_cutover(view: &View, cutover: &CutoverSpec) -> Result<(), String> {
    let desired = &view.desired;

    // A cut-over that is under way was accepted before, and goes on whatever the status says now.
    let pod = view.mirror.pod.as_deref();
    if pod.is_some_and(|pod| cuts_over(pod) && is_owned_by(pod, &desired.uid)) {
        return Ok(());
    }

    let status = view.last_status.mirror.as_ref();
    let Some(status) = status.filter(|status| status.accepts_cutover) else {
        return Err(format!(
            "spec.cutover was set before the copy was complete, and has no effect: remove it with \
             `kubectl ballast move {} --abort`, and cut over once the mirror is shadowing",
            desired.name
        ));
    };

    // The status counts each withdrawal of the request, so an old request has too low a number.
    if cutover.attempt.unwrap_or(0) != status.attempts {
        return Err(format!(
            "spec.cutover has been withdrawn before, and has no effect when it is applied again: \
             to cut over once more, set spec.cutover.attempt to {}",
            status.attempts
        ));
    }

    let given = cutover.source_cluster_id.as_str();
    let found = status.source_cluster_id.as_deref();
    if found != Some(given) {
        let found = found.unwrap_or("not known yet");
        return Err(format!(
            "spec.cutover.sourceClusterID is {given}, but the source's is {found}"
        ));
    }
    check_first_member(view)
}

/// Requires that the operator would create the first member's pod once the source has stopped.
fn check_first_member(view: &View) -> Result<(), String> {
    let Some(slot) = view.slots.get(&Ordinal::FIRST) else {
        return Ok(());
    };
    let (store, member) = (&view.desired.name, view.name(slot));

    let obstacle = if view.is_fenced(slot) {
        format!("spec.fenced lists it: run `kubectl ballast unfence {store} {member}`")
    } else if !has_certificates(view, slot) {
        format!("a certificate is missing: see `kubectl ballast status {store}`")
    } else {
        return Ok(());
    };
    Err(format!(
        "spec.cutover waits, because {member} could not start while {obstacle}"
    ))
}

/// The wait that says what a current mirror pod is doing. A pod that watches the old store causes
/// none, unless that store answers.
fn progress(view: &View, pod: &Pod, task: &Task) -> Option<Step> {
    if let Task::Watch { .. } = task {
        let state = view.mirror.state().filter(|state| state.source_answers)?;
        return Some(Reason::OldStoreAnswers.wait(format!(
            "{}, and serves stale data: stop it, and do not disarm its alarm",
            state.problem.as_deref().unwrap_or("the old store answers")
        )));
    }

    Some(match view.mirror.state() {
        Some(state) => reported_progress(view, pod, task, state),
        None => why_silent(view, pod, task),
    })
}

/// The reason of the waits for a pod that is at work on this task.
fn busy_reason(task: &Task) -> Reason {
    match task {
        Task::CutOver { .. } => Reason::CuttingOver,
        Task::Follow { .. } | Task::Watch { .. } => Reason::Copying,
    }
}

/// The wait for a mirror pod that has reported no state.
fn why_silent(view: &View, pod: &Pod, task: &Task) -> Step {
    if let Some(why) = pod_state::failure(pod) {
        return Reason::MirrorFailed.wait(why);
    }

    let name = pod.name_any();
    let message = if let Some(Err(why)) = &view.mirror.response {
        if is_starting_or_ending(view, pod, why) {
            format!("waiting for pod {name} to report")
        } else {
            format!("waiting for pod {name} to answer: {why}")
        }
    } else if let Some(why) = pod_state::unschedulable(pod) {
        why
    } else {
        format!("waiting for pod {name} to start; if this lasts, see `kubectl describe pod {name}`")
    };
    busy_reason(task).wait(message)
}

/// Whether the pod's port is closed for a normal reason. The kubelet reports a container as running
/// before its process listens, and for a moment after a cut-over has succeeded and exited.
fn is_starting_or_ending(view: &View, pod: &Pod, why_no_answer: &str) -> bool {
    let started_at = pod_state::started_at(pod, Helper::Mirror.name());
    let is_starting = started_at.is_none_or(|time| view.now - time < LISTENS_AFTER_SECS);

    let status = view.last_status.mirror.as_ref();
    let was_fenced = status.is_some_and(|status| status.phase == MirrorPhase::Fenced);
    let may_have_succeeded = was_fenced && cuts_over(pod);

    let is_closed = why_no_answer.to_lowercase().contains("connection refused");
    is_closed && (is_starting || may_have_succeeded)
}

/// The wait for the stage that the mirror pod reports, with the user's next command if one is due.
fn reported_progress(view: &View, pod: &Pod, task: &Task, state: &MirrorState) -> Step {
    let store = &view.desired.name;
    let is_cutover = matches!(task, Task::CutOver { .. });
    let busy = busy_reason(task);

    match (state.phase, &state.problem) {
        (MirrorStage::Failed, why) => {
            // A request for a cut-over is tried only once, so a new pod would not help with that.
            let advice = if is_cutover {
                format!("go on shadowing with `kubectl ballast move {store} --abort`")
            } else {
                let name = pod.name_any();
                format!("once that is cured, run `kubectl delete pod {name}`")
            };
            Reason::MirrorFailed.wait(format!("{}; {advice}", why.as_deref().unwrap_or_default()))
        }
        (_, Some(why)) => busy.wait(format!("cannot reach the source: {why}")),
        (MirrorStage::Copying, None) => busy.wait("copying the source"),
        (MirrorStage::Shadowing, None) if is_cutover => {
            busy.wait("checking the cut-over, and comparing the copy with the source")
        }
        (MirrorStage::Shadowing, None) => Reason::Shadowing.wait(format!(
            "the copy follows its source: cut over with `kubectl ballast move {store} --cutover`"
        )),
        (MirrorStage::Fenced | MirrorStage::Switched, None) => busy.wait(
            "the source refuses writes, and equals the copy: waiting for its members to stop",
        ),
    }
}
