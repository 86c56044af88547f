//! Explains why a store or a member does not serve, and what the user can do. It plans no action.

use ballast_api::supervision::exit;

use super::pods::{DOWN_AFTER_SECS, is_overdue};
use super::preflight::relocation_advice;
use super::questions::evidence_of_loss;
use super::quorum_loss::{self, restore_advice};
use super::{ReasonExt, Step, blocker};
use crate::cluster::build::inputs::PodInputs;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::lost_node;
use crate::cluster::view::{Awaited, MemberPod, PodState, Presence, Response, Slot, View};
use crate::cluster::wait::Reason;
use crate::crd::Standing;
use crate::crd::labels::OTHER_CLUSTER_ANNOTATION;
use crate::store::{Alarm, AlarmType, Group};

/// A problem of the store as a whole.
pub(super) fn store(view: &View) -> Option<Step> {
    let store = &view.desired.name;
    if view.desired.replicas == 0 {
        let stopped = view.slots.values().all(|slot| slot.pod.is_none());
        let message = format!("hibernated: wake it with `kubectl scale stc {store} --replicas=N`");
        return stopped.then(|| Reason::Hibernated.wait(message));
    }

    if let Some(group) = &view.group {
        return problem_despite_quorum(view, group);
    }

    // A new store has no quorum yet, and `member` explains why its first pod does not start.
    if !view.has_run() {
        return None;
    }
    if view.volumes().next().is_none() {
        return Some(Reason::VolumeLost.wait(format!(
            "volume {} is missing and will not be replaced by an empty one: {}",
            view.desired.volume_name(Ordinal::FIRST, 1),
            restore_advice(view)
        )));
    }
    quorum_loss::explain(view)
}

fn problem_despite_quorum(view: &View, group: &Group) -> Option<Step> {
    let store = &view.desired.name;

    // A move's write block is a CORRUPT alarm too, so it must be recognised first.
    if group.alarms.iter().any(Alarm::is_write_block) {
        return Some(Reason::FencedByMirror.wait(format!(
            "a mirror's cut-over makes the store refuse writes: to complete it, run \
             `kubectl scale stc {store} --replicas=0`; if the new store has not started, \
             aborting the move lifts the fence"
        )));
    }
    if group.has_alarm(AlarmType::Corrupt) {
        return Some(Reason::Corrupt.wait(format!(
            "the CORRUPT alarm is raised and writes are refused: \
             see which member it names with `kubectl ballast members {store}`"
        )));
    }

    unknown_member(view, group)
}

/// Reports a member of the group that belongs to no slot.
fn unknown_member(view: &View, group: &Group) -> Option<Step> {
    let unknown = group.members.iter().find(|member| {
        let mut slots = view.slots.values();
        slots.all(|slot| slot.member.as_ref() != Some(member))
    })?;
    Some(Reason::UnknownMember.wait(format!(
        "the member at {} was not added by the operator: remove it with `etcdctl member remove {}`",
        unknown.peer_url, unknown.id
    )))
}

/// A problem of one member.
pub(super) fn member(view: &View, slot: &Slot) -> Option<Step> {
    let is_founder = !view.has_run() && slot.ordinal == Ordinal::FIRST;
    if !view.has_member(slot) && !is_founder {
        return None;
    }

    // A problem with the data comes first, because it is often why the pod fails.
    data_problem(view, slot).or_else(|| match &slot.pod {
        Some(pod) => pod_problem(view, slot, pod),
        None => view.is_fenced(slot).then(|| {
            Reason::Fenced.wait(format!(
                "{} is fenced: remove it from spec.fenced to start it",
                view.name(slot)
            ))
        }),
    })
}

/// A problem with the member's data or claim that the operator will not mend by itself.
fn data_problem(view: &View, slot: &Slot) -> Option<Step> {
    if let Some(other) = view.other_cluster(slot) {
        return Some(Reason::WrongCluster.wait(format!(
            "cluster ID mismatch: {} reports {other}, expected {}, and is kept stopped; \
             put its own data back and run \
             `kubectl annotate pvc {} {OTHER_CLUSTER_ANNOTATION}-`, or {}",
            view.name(slot),
            view.cluster_id()?,
            slot.volume.as_ref()?.name,
            replace_advice(view, slot)
        )));
    }

    // A repair fills a new member from the others, so they must exist, run and agree. If it is
    // automatic, `repair.rs` deals with a lost member and the user has nothing to do.
    let is_repairable =
        view.voters().count() > 1 && view.desired.replicas > 0 && !view.writes_differ();
    if is_repairable && view.desired.repair.automatic {
        return None;
    }
    if is_repairable && let Some(why) = evidence_of_loss(view, slot) {
        let name = view.name(slot);
        let store = &view.desired.name;
        return Some(Reason::MemberLost.wait(format!(
            "{name} is lost because {why}: set spec.repair.mode to Automatic with \
             `kubectl edit stc {store}`"
        )));
    }

    // Until the store has run, `bootstrap.rs` looks after the claim.
    let volume = slot.volume.as_ref().filter(|_| view.has_run())?;
    if volume.presence != Presence::Terminating {
        return blocker(volume.presence, "PersistentVolumeClaim", || {
            volume.name.clone()
        });
    }
    Some(Reason::VolumeTerminating.wait(format!(
        "volume {} is being deleted and will be lost with the pod: do not restart the pod; {}",
        volume.name,
        replace_advice(view, slot)
    )))
}

/// Why the member's pod does not serve. None if it does, or if another procedure deals with it.
fn pod_problem(view: &View, slot: &Slot, pod: &MemberPod) -> Option<Step> {
    // A member may report a full disk without exiting, and then needs the same advice.
    if slot.report().is_some_and(|report| report.disk_full) {
        let why = "no space left for the write-ahead log";
        return Some(failing(view, slot, Some(exit::DISK_FULL), why));
    }

    // A learner is never ready. Nor is a member that refuses clients because of its data, which may
    // have no leader either; `mismatch.rs` explains that.
    let is_ready = pod.state == PodState::Ready || slot.awaits_choice();
    let is_sound = slot.healthy && (is_ready || slot.is_learner());
    let is_withheld = slot.refuses_clients()
        && (view.may_hold_only_copy(slot) || (slot.healthy && view.is_wrong(slot)));
    if is_sound || is_withheld {
        return None;
    }

    // A store of one member has no quorum whose loss would be explained.
    if !view.is_replicated()
        && let Some(advice) = lost_node::advice(slot.lost_node())
    {
        let name = view.name(slot);
        return Some(Reason::PodStarting.wait(format!(
            "the node of {name} has stopped reporting; to lose nothing, {advice}"
        )));
    }

    if view.is_replicated() && is_stop_unconfirmed(view, slot, pod) {
        let symptom = "does not terminate, so its node may be lost";
        return Some(down(view, slot, pod, symptom));
    }
    if let Some(wait) = blocker(pod.presence, "Pod", || view.name(slot)) {
        return Some(wait);
    }

    match &pod.state {
        // `pods.rs` replaces a pod that has ended.
        PodState::Terminated => None,
        PodState::Failing {
            exit_status,
            message,
        } => Some(failing(view, slot, *exit_status, message)),
        PodState::Unschedulable(why) => Some(unschedulable(view, slot, pod, why)),
        PodState::Ready | PodState::NotReady => not_serving(view, slot, pod),
    }
}

/// Whether the pod's node should long have confirmed its stop. The end of the grace period alone
/// says nothing: the kubelet kills the container only then, and an eviction may have shortened it.
fn is_stop_unconfirmed(view: &View, slot: &Slot, pod: &MemberPod) -> bool {
    let is_late = (pod.deadline).is_some_and(|deadline| view.now - deadline >= DOWN_AFTER_SECS);
    is_late && view.holdup(&view.name(slot), Awaited::PodRemoval).is_none()
}

/// The wait for a pod that the scheduler cannot place, for the reason `why`.
fn unschedulable(view: &View, slot: &Slot, pod: &MemberPod, why: &str) -> Step {
    let name = view.name(slot);
    let is_down = counts_as_down(view, pod);

    // The scheduler's message about an unbound claim does not name the StorageClass behind it.
    if why.contains("unbound immediate")
        && let Some(volume) = &slot.volume
    {
        let class = volume.class.as_deref().unwrap_or("(no default)");
        let reason = if is_down {
            Reason::MemberDown
        } else {
            Reason::PodStarting
        };
        return reason.wait(format!(
            "{name} waits for StorageClass {class} to provide volume {}; \
             if this lasts, see `kubectl get storageclass`",
            volume.name
        ));
    }

    if is_overdue(view, pod)
        && let Some(wait) = never_started(view, slot, pod, why)
    {
        return wait;
    }
    Reason::PodStarting.wait(format!("{name}: {why}; see `kubectl describe pod {name}`"))
}

/// The problem of a pod that Kubernetes has not placed or started in time, for the reason `why`.
/// None for a single member that no update explains, which the status reports as overdue.
fn never_started(view: &View, slot: &Slot, pod: &MemberPod, why: &str) -> Option<Step> {
    let name = view.name(slot);
    let store = &view.desired.name;

    // A replacement would get the same settings, so it helps only against a volume in the way.
    if has_untried_pod_settings(view, pod) {
        let mut or_move = relocation_advice(view, slot);
        if !matches!(pod.state, PodState::Unschedulable(_)) {
            or_move.clear();
        }
        return Some(Reason::RollStopped.wait(format!(
            "the update stopped because {name} is pending: revert it with \
             `kubectl edit stc {store}`, or see `kubectl describe pod {name}`; {why}{or_move}"
        )));
    }
    if !view.is_replicated() {
        return None;
    }

    // The advice for a lost quorum is given once, for the store.
    let mut message = format!("{name} is pending: {why}");
    if view.group.is_some() {
        message += &format!(
            "; see `kubectl describe pod {name}`, and remove that cause or change the spec with \
             `kubectl edit stc {store}`"
        );
        // Only a volume that exists can tie the member to a node.
        if slot.volume.as_ref().is_some_and(|volume| !volume.pending) {
            let advice = replace_advice(view, slot);
            message += &format!("; if its volume or its node will not return, {advice}");
        }
    }
    Some(Reason::MemberDown.wait(message))
}

/// Whether an update has given the pod a placement, resources or a user that not all members have
/// run with. Other inputs cannot keep Kubernetes from placing a pod or creating its sandbox.
fn has_untried_pod_settings(view: &View, pod: &MemberPod) -> bool {
    if pod.inputs != view.inputs {
        return view.relocated_inputs.as_ref() == Some(&pod.inputs);
    }
    match PodInputs::stable(&view.last_status) {
        Some(stable) => stable.pod != PodInputs::of(&view.desired).pod,
        None => view.pods().any(|other| other.inputs != view.inputs),
    }
}

/// The wait for a pod that starts or runs without a failure, but whose member does not serve.
fn not_serving(view: &View, slot: &Slot, pod: &MemberPod) -> Option<Step> {
    let name = view.name(slot);

    // The kubelet's probe reaches the member, and the operator does not.
    if let (PodState::Ready, Response::Failed(why)) = (&pod.state, &slot.response) {
        return Some(Reason::StoreUnreachable.wait(format!("{name} is unreachable: {why}")));
    }

    // `learner.rs` follows a learner that shows any sign of life.
    if slot.is_learner() && (slot.report().is_some() || slot.progress.is_some()) {
        return None;
    }

    if let Some(holdup) = view.holdup(&name, Awaited::PodStart)
        && (holdup.is_overdue(view.now) || counts_as_down(view, pod))
        && let Some(wait) = never_started(view, slot, pod, holdup.words())
    {
        return Some(wait);
    }

    if pod.state == PodState::NotReady && counts_as_down(view, pod) {
        let symptom = match slot.report() {
            Some(report) => report.leader.is_none().then_some("cannot reach a leader"),
            // A member is silent from its start until it has caught up with a leader.
            None if pod.started_at.is_some() && view.group.is_none() => {
                Some("runs, and waits for a leader")
            }
            None => Some("does not answer"),
        };
        if let Some(symptom) = symptom {
            return Some(down(view, slot, pod, symptom));
        }
    }

    Some(Reason::PodStarting.wait(format!("waiting for {name} to become ready")))
}

/// The wait for a member that is down. `symptom` continues a sentence that begins with its name.
fn down(view: &View, slot: &Slot, pod: &MemberPod, symptom: &str) -> Step {
    let name = view.name(slot);

    // The advice for a lost quorum is given once, for the store.
    if view.group.is_none() {
        return Reason::MemberDown.wait(format!("{name} {symptom}"));
    }

    let on_node = (pod.node.as_ref()).map_or_else(String::new, |node| format!(" on node {node}"));
    let first = lost_node::advice(slot.lost_node())
        .unwrap_or_else(|| format!("see `kubectl describe pod {name}`"));
    let advice = replace_advice(view, slot);
    Reason::MemberDown.wait(format!(
        "{name}{on_node} {symptom}; {first}; if it will not return, {advice}"
    ))
}

/// The wait for a member that fails: the likeliest cause with its remedy, and then `message`.
fn failing(view: &View, slot: &Slot, exit_status: Option<u8>, message: &str) -> Step {
    let name = view.name(slot);
    let store = &view.desired.name;

    if exit_status == Some(exit::DISK_FULL) {
        return Reason::PodFailing.wait(format!(
            "the disk of {name} is full: raise spec.storage.size with \
             `kubectl edit stc {store}`; {message}"
        ));
    }

    // The member's own message is left out, because its commands are not for a pod.
    if slot.is_rolled_back() {
        let advice = replace_advice(view, slot);
        if view.group.is_some() && super::questions::evidence_of_loss(view, slot).is_some() {
            return Reason::PodFailing.wait(format!(
                "the volume of {name} was set back, and the other members hold all its writes: \
                 unless the operator repairs it, {advice}"
            ));
        }
        return Reason::PodFailing.wait(format!(
            "{name} has lost log entries that it acknowledged, as when a volume is set back, and \
             may hold writes that the others lack (see `kubectl logs {name}`): put its newest \
             volume back; or accept the loss, and {advice}"
        ));
    }

    // A member that fails in the middle of an update, with the new settings, is blamed on those
    // settings. That holds even if it reports damaged data, because a new image may be at fault.
    let is_updated = (slot.usable_pod()).is_some_and(|pod| pod.inputs == view.inputs);
    let others_are_not = view.pods().any(|pod| pod.inputs != view.inputs);
    if is_updated && others_are_not {
        return Reason::RollStopped.wait(format!(
            "the update stopped because {name} fails: revert it with \
             `kubectl edit stc {store}`; {message}"
        ));
    }

    if matches!(exit_status, Some(exit::DAMAGED | exit::DATA_LOST)) {
        let advice = replace_advice(view, slot);
        return Reason::PodFailing.wait(format!(
            "the data of {name} is damaged or gone: {advice}; {message}"
        ));
    }

    // No other member is left to compare with if the update has reached the last or the only one.
    let or_revert = if is_updated && view.is_updating() {
        format!(", or revert the update with `kubectl edit stc {store}`")
    } else {
        String::new()
    };
    Reason::PodFailing.wait(format!(
        "{name} fails: see `kubectl describe pod {name}`{or_revert}; {message}"
    ))
}

/// Whether a pod that does not serve is reported as `MemberDown`. That reason is used only in a
/// store of several members.
fn counts_as_down(view: &View, pod: &MemberPod) -> bool {
    view.is_replicated() && is_overdue(view, pod)
}

/// What to do about a member that will not return. Replacing it needs a quorum, and must not
/// destroy the only copy of some writes.
fn replace_advice(view: &View, slot: &Slot) -> String {
    if view.group.is_none() {
        return restore_advice(view);
    }
    if view.standing(slot) == Some(Standing::Higher) || view.may_hold_only_copy(slot) {
        return "keep its volume, which may hold writes that other members lack".to_owned();
    }
    format!(
        "replace it with `kubectl ballast replace {} {}`",
        view.desired.name,
        view.name(slot)
    )
}
