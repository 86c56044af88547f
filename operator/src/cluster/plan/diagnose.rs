//! Explains why a store or a member does not serve, and what the user can do. It plans no action.

use ballast_api::supervision::exit;

use super::pods::DOWN_AFTER_SECS;
use super::questions::evidence_of_loss;
use super::{ReasonExt, Step, backups, blocker, grow};
use crate::cluster::desired::names::{Ordinal, ordinal_of};
use crate::cluster::view::{MemberPod, PodState, Presence, Response, Slot, View};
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
    match &view.group {
        Some(group) if group.alarms.iter().any(Alarm::is_fence) => {
            Some(Reason::FencedByMirror.wait(format!(
                "a mirror's cut-over makes the store refuse writes: to complete it, run \
                 `kubectl scale stc {store} --replicas=0`; if the new store has not started, \
                 aborting the move lifts the fence"
            )))
        }
        Some(group) if group.has_alarm(AlarmType::Corrupt) => Some(Reason::Corrupt.wait(format!(
            "the CORRUPT alarm is raised and writes are refused: \
             see which member it names with `kubectl ballast members {store}`"
        ))),
        Some(_) if view.desired.replicas > 1 && grow::cannot_replicate(view) => {
            Some(Reason::ReplicasNotSupported.wait(format!(
                "release 0.1 cannot add members to a restored store: \
             upgrade spec.version with `kubectl edit stc {store}`"
            )))
        }
        Some(group) => unknown_member(view, group),
        None if !view.has_run() => None,
        None if view.volumes().next().is_none() => Some(Reason::VolumeLost.wait(format!(
            "volume {} is missing and will not be replaced by an empty one: {}",
            view.desired.volume_name(Ordinal::FIRST, 1),
            restore_advice(view)
        ))),
        None => no_quorum(view),
    }
}

fn unknown_member(view: &View, group: &Group) -> Option<Step> {
    let mut members = group.members.iter();
    let unknown = members.find(|m| {
        view.slots
            .values()
            .all(|slot| slot.member.as_ref() != Some(m))
    })?;
    Some(Reason::UnknownMember.wait(format!(
        "the member at {} was not added by the operator: remove it with `etcdctl member remove {}`",
        unknown.peer_url, unknown.id
    )))
}

fn no_quorum(view: &View) -> Option<Step> {
    // A ready pod has a quorum, which only the operator cannot see.
    if !view.is_replicated() || view.slots.values().any(Slot::pod_is_ready) {
        let error = view.group_error.as_ref()?;
        return Some(Reason::StoreUnreachable.wait(format!("the store is unreachable: {error}")));
    }
    let known = view
        .last_status
        .members
        .iter()
        .filter(|member| member.id.is_some());
    let down: Vec<String> = known
        .filter_map(|member| {
            let slot = view
                .slots
                .get(&ordinal_of(&view.desired.name, &member.name)?);
            let Some(slot) = slot.filter(|slot| slot.usable_volume().is_some()) else {
                return Some(format!("{} has lost its volume", member.name));
            };
            // A member that was restarted without a quorum is sound, and silent.
            let is_down = slot.report().is_none()
                && slot.started_at().is_none()
                && slot.pod.as_ref().is_some_and(|pod| is_overdue(view, pod));
            is_down.then(|| format!("{} is down", member.name))
        })
        .collect();
    (!down.is_empty()).then(|| {
        Reason::QuorumLost.wait(format!(
            "no quorum: {}; bring a majority of the members back, or {}",
            down.join(", "),
            restore_advice(view)
        ))
    })
}

/// A problem of one member.
pub(super) fn member(view: &View, slot: &Slot) -> Option<Step> {
    if !view.has_member(slot) && (view.has_run() || slot.ordinal != Ordinal::FIRST) {
        return None;
    }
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
    let repairable =
        view.voters().count() > 1 && view.desired.replicas > 0 && !view.revisions_differ();
    if repairable && view.desired.repair.automatic {
        return None;
    }
    if let Some(why) = evidence_of_loss(view, slot).filter(|_| repairable) {
        let (name, store) = (view.name(slot), &view.desired.name);
        return Some(Reason::MemberLost.wait(format!(
            "{name} is lost because {why}: set spec.repair.mode to Automatic with `kubectl edit stc {store}`"
        )));
    }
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

fn pod_problem(view: &View, slot: &Slot, pod: &MemberPod) -> Option<Step> {
    if slot.report().is_some_and(|report| report.disk_full) {
        let why = "no space left for the write-ahead log";
        return Some(failing(view, slot, Some(exit::DISK_FULL), why));
    }
    if slot.healthy && (pod.state == PodState::Ready || slot.is_learner()) {
        return None;
    }
    // The pod will not become ready, and `mismatch.rs` says why.
    if slot.healthy && slot.refuses_clients() && view.is_wrong(slot) {
        return None;
    }
    let name = view.name(slot);
    let overdue = view.is_replicated() && is_overdue(view, pod);
    let down = |what: &str| {
        if view.group.is_none() {
            // The advice for a lost quorum is given once, for the store.
            return Reason::MemberDown.wait(format!("{name} {what}"));
        }
        let node = pod
            .node
            .as_ref()
            .map_or_else(String::new, |node| format!(" on node {node}"));
        let advice = replace_advice(view, slot);
        Reason::MemberDown.wait(format!(
            "{name}{node} {what}; see `kubectl describe pod {name}`; if it will not return, {advice}"
        ))
    };
    if pod.presence == Presence::Terminating && overdue {
        return Some(down("does not terminate, so its node may be lost"));
    }
    if let Some(wait) = blocker(pod.presence, "Pod", || name.clone()) {
        return Some(wait);
    }
    if let (PodState::Unschedulable(why), Some(volume)) = (&pod.state, &slot.volume)
        && why.contains("unbound immediate")
    {
        let class = volume.class.as_deref().unwrap_or("(no default)");
        let reason = if overdue {
            Reason::MemberDown
        } else {
            Reason::PodStarting
        };
        return Some(reason.wait(format!(
            "{name} waits for StorageClass {class} to provide volume {}; \
             if this lasts, see `kubectl get storageclass`",
            volume.name
        )));
    }
    Some(match (&pod.state, &slot.response) {
        (PodState::Terminated, _) => return None,
        (
            PodState::Failing {
                exit_status,
                message,
            },
            _,
        ) => failing(view, slot, *exit_status, message),
        (PodState::Unschedulable(why), _) if overdue => down(&format!("is pending: {why}")),
        (PodState::Unschedulable(why), _) => {
            Reason::PodStarting.wait(format!("{name}: {why}; see `kubectl describe pod {name}`"))
        }
        (PodState::Ready, Response::Failed(why)) => {
            Reason::StoreUnreachable.wait(format!("{name} is unreachable: {why}"))
        }
        _ if slot.is_learner() && (slot.report().is_some() || slot.progress.is_some()) => {
            return None;
        }
        (PodState::NotReady, Response::Report(report)) if overdue && report.leader.is_none() => {
            down("cannot reach a leader")
        }
        (PodState::NotReady, Response::NotAsked | Response::Failed(_)) if overdue => {
            down(match pod.started_at {
                Some(_) if view.group.is_none() => "runs, and waits for a leader",
                _ => "does not answer",
            })
        }
        _ => Reason::PodStarting.wait(format!("waiting for {name} to become ready")),
    })
}

fn failing(view: &View, slot: &Slot, exit_status: Option<u8>, message: &str) -> Step {
    let (name, store) = (view.name(slot), &view.desired.name);
    let is_updated = slot
        .usable_pod()
        .is_some_and(|pod| pod.inputs == view.inputs);
    let (reason, summary) = match exit_status {
        Some(exit::DISK_FULL) => (
            Reason::PodFailing,
            format!(
                "the disk of {name} is full: raise spec.storage.size with `kubectl edit stc {store}`"
            ),
        ),
        _ if is_updated && view.pods().any(|pod| pod.inputs != view.inputs) => (
            Reason::RollStopped,
            format!(
                "the update stopped because {name} fails: revert it with `kubectl edit stc {store}`"
            ),
        ),
        Some(exit::DAMAGED | exit::DATA_LOST) => (
            Reason::PodFailing,
            format!(
                "the data of {name} is damaged or gone: {}",
                replace_advice(view, slot)
            ),
        ),
        _ => (
            Reason::PodFailing,
            format!("{name} fails: see `kubectl describe pod {name}`"),
        ),
    };
    reason.wait(format!("{summary}; {message}"))
}

/// Whether the pod has had enough time to start or to stop.
fn is_overdue(view: &View, pod: &MemberPod) -> bool {
    match pod.deadline {
        Some(deadline) => view.now > deadline,
        None => {
            matches!(pod.state, PodState::Failing { .. }) || view.now - pod.since >= DOWN_AFTER_SECS
        }
    }
}

fn replace_advice(view: &View, slot: &Slot) -> String {
    if view.group.is_none() {
        return restore_advice(view);
    }
    if view.standing(slot) == Some(Standing::Higher) {
        return "keep its volume, which holds writes that other members lack".to_owned();
    }
    format!(
        "replace it with `kubectl ballast replace {} {}`",
        view.desired.name,
        view.name(slot)
    )
}

fn restore_advice(view: &View) -> String {
    let store = &view.desired.name;
    let may_hold_data = |slot: &Slot| {
        slot.usable_volume().is_some_and(|volume| !volume.lost)
            && !matches!(slot.exit_status(), Some(exit::DAMAGED | exit::DATA_LOST))
            && view.other_cluster(slot).is_none()
    };
    if view.slots.values().any(may_hold_data) {
        return format!("go on from the newest data with `kubectl ballast recover {store}`");
    }
    if let Some(advice) = backups::survivor_advice(view) {
        return advice;
    }
    let restore = format!("kubectl ballast restore {store} --in-place");
    let archive = view.last_status.archive.as_ref();
    if archive.is_some_and(|archive| archive.restorable_to.is_some()) {
        return format!("restore the archive with `{restore} --at latest`");
    }
    let backup = view
        .last_status
        .last_backup
        .as_ref()
        .map_or("BACKUP", |backup| &backup.name);
    format!("restore a backup with `{restore} --from {backup}`")
}
