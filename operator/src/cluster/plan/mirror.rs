//! Plans the move of a running store into a new one, before its first pod.
//!
//! ```text
//! a pod follows the source -> spec.cutover: another pod fences it and waits for its stop
//!     -> the claim is annotated -> (bootstrap.rs) -> a third pod watches for the source's return
//! ```
//!
//! The pods keep the cut-over's state on the claim. So one that replaces another lifts a fence that
//! is not decided, succeeds at once after the decision, and never fences twice for one request.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::questions::may_create;
use super::{ReasonExt, Step, blocker};
use crate::cluster::build::helper::Helper;
use crate::cluster::build::mirror::{Task, build_mirror, cuts_over};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::ownership::presence;
use crate::cluster::view::{View, Volume};
use crate::cluster::wait::Reason;
use crate::crd::labels::HASH_ANNOTATION;
use crate::objects::is_owned_by;
use crate::pod_state;
use crate::store::MirrorStage;

const DELETE_POD: Step = Step::DeleteHelper(Helper::Mirror);

pub(super) fn plan(view: &View) -> Option<Step> {
    let task = task(view);
    let Some(pod) = view.mirror.pod.as_deref() else {
        return task.map(Step::StartMirror);
    };
    let presence = presence(&view.desired, Some(pod), |_| true);
    if !presence.is_usable() {
        let matters = task.is_some() || !view.has_run();
        return blocker(presence, "Pod", || pod.name_any()).filter(|_| matters);
    }
    let Some((spec, task)) = view.desired.mirror.as_ref().zip(task) else {
        return Some(DELETE_POD);
    };
    let fills = |volume: &Volume| pod_state::claim(pod, "data") == Some(&volume.name);
    if !is_owned_by(pod, &view.desired.uid) {
        return Some(DELETE_POD);
    }
    if pod_state::outcome(pod, Helper::Mirror.name(), None).has_succeeded() {
        let is_new = unfilled(view).is_some_and(fills);
        return Some(if is_new {
            Step::RecordSwitch
        } else {
            DELETE_POD
        });
    }
    let hash = |pod: &Pod| pod.annotations().get(HASH_ANNOTATION).cloned();
    if pod_state::has_terminated(pod) || hash(pod) != hash(&build_mirror(view, spec, &task)) {
        return Some(DELETE_POD);
    }
    progress(view, pod, &task)
}

/// Says why `spec.bootstrap.mirror` or `spec.cutover` has no effect.
pub(super) fn refusal(view: &View) -> Option<Step> {
    if let Some(Volume { name, .. }) = earlier_store(view) {
        return Some(Reason::VolumeNotEmpty.wait(format!(
            "volume {name} holds an earlier store and nothing was copied: to go on with its data, \
             remove spec.bootstrap with `kubectl edit stc {}`; to copy the source instead, move \
             under another name, or delete that store's claims and lose their data",
            view.desired.name
        )));
    }
    unfilled(view)?;
    let why = check_request(view)?.err()?;
    Some(Reason::CutoverRefused.wait(why))
}

/// Whether the first member's claim has the source's data, and the source has stopped.
pub fn has_switched(view: &View) -> bool {
    let is_filled = || view.volumes().any(|it| it.restored_revision.is_some());
    view.has_run() || (is_filled() && earlier_store(view).is_none())
}

/// A claim of a store that has run under this name before.
fn earlier_store(view: &View) -> Option<&Volume> {
    let is_new = view.desired.mirror.is_some() && !view.has_run();
    let mut volumes = view.volumes().filter(|it| it.presence.is_usable());
    volumes.find(|it| is_new && it.inherited && it.marks.cluster_id.is_some())
}

/// The claim that is to get the source's data.
fn unfilled(view: &View) -> Option<&Volume> {
    let slot = view.slots.get(&Ordinal::FIRST)?;
    let is_waiting = view.desired.mirror.is_some() && !has_switched(view) && slot.pod.is_none();
    slot.usable_volume()
        .filter(|_| is_waiting && earlier_store(view).is_none())
}

fn task(view: &View) -> Option<Task> {
    let desired = &view.desired;
    desired.mirror.as_ref().filter(|_| desired.replicas > 0)?;
    if view.has_run() {
        let recorded = view.last_status.mirror.as_ref();
        let recorded = recorded.and_then(|it| it.source_cluster_id.clone());
        let requested = || Some(desired.cutover.as_ref()?.source_cluster_id.clone());
        return recorded
            .or_else(requested)
            .map(|source| Task::Watch { source });
    }
    let claim = unfilled(view)
        .filter(|_| may_create(view) || view.mirror.pod.is_some())?
        .name
        .clone();
    Some(match check_request(view) {
        Some(Ok(())) => Task::CutOver { claim },
        _ => Task::Follow { claim },
    })
}

/// None without `spec.cutover`. Only a person who has seen the copy may start a cut-over.
fn check_request(view: &View) -> Option<Result<(), String>> {
    let (desired, cutover) = (&view.desired, view.desired.cutover.as_ref()?);
    let pod = view.mirror.pod.as_deref();
    if pod.is_some_and(|pod| cuts_over(pod) && is_owned_by(pod, &desired.uid)) {
        return Some(Ok(()));
    }
    let status = view.last_status.mirror.as_ref();
    let Some(status) = status.filter(|it| it.accepts_cutover) else {
        return Some(Err(format!(
            "spec.cutover was set before the copy was complete, and has no effect: remove it with \
             `kubectl ballast move {} --abort`, and cut over once the mirror is shadowing",
            desired.name
        )));
    };
    if cutover.attempt.unwrap_or(0) != status.attempts {
        return Some(Err(format!(
            "spec.cutover has been withdrawn before, and has no effect when it is applied again: \
             to cut over once more, set spec.cutover.attempt to {}",
            status.attempts
        )));
    }
    let (given, found) = (
        &cutover.source_cluster_id,
        status.source_cluster_id.as_ref(),
    );
    Some((found == Some(given)).then_some(()).ok_or_else(|| {
        let found = found.map_or("not known yet", String::as_str);
        format!("spec.cutover.sourceClusterID is {given}, but the source's is {found}")
    }))
}

fn progress(view: &View, pod: &Pod, task: &Task) -> Option<Step> {
    let (store, name) = (&view.desired.name, pod.name_any());
    if let Task::Watch { .. } = task {
        let state = view.mirror.state().filter(|it| it.source_answers)?;
        return Some(Reason::OldStoreAnswers.wait(format!(
            "{}, and serves stale data: stop it, and do not disarm its alarm",
            state.problem.as_deref().unwrap_or("the old store answers")
        )));
    }
    let cuts_over = matches!(task, Task::CutOver { .. });
    let busy = if cuts_over {
        Reason::CuttingOver
    } else {
        Reason::Copying
    };
    let Some(state) = view.mirror.state() else {
        return Some(match (pod_state::failure(pod), &view.mirror.response) {
            (Some(why), _) => Reason::MirrorFailed.wait(why),
            (None, Some(Err(why))) => busy.wait(format!("waiting for pod {name} to answer: {why}")),
            _ => busy.wait(pod_state::unschedulable(pod).unwrap_or(format!(
                "waiting for pod {name} to start; if this lasts, see `kubectl describe pod {name}`"
            ))),
        });
    };
    Some(match (state.phase, &state.problem) {
        (MirrorStage::Failed, why) => {
            let advice = if cuts_over {
                format!("go on shadowing with `kubectl ballast move {store} --abort`")
            } else {
                format!("once that is cured, run `kubectl delete pod {name}`")
            };
            Reason::MirrorFailed.wait(format!("{}; {advice}", why.as_deref().unwrap_or_default()))
        }
        (_, Some(why)) => busy.wait(format!("cannot reach the source: {why}")),
        (MirrorStage::Copying, _) => busy.wait("copying the source"),
        (MirrorStage::Shadowing, _) if cuts_over => busy.wait("comparing the copy with the source"),
        (MirrorStage::Shadowing, _) => Reason::Shadowing.wait(format!(
            "the copy follows its source: cut over with `kubectl ballast move {store} --cutover`"
        )),
        (MirrorStage::Fenced | MirrorStage::Switched, _) => busy.wait(
            "the source refuses writes, and equals the copy: waiting for its members to stop",
        ),
    })
}
