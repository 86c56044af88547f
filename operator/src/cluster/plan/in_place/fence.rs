//! Decides whether the old members may be stopped, and whether they can no longer take a write.
//!
//! Only a stopped pod is a fence: a label closes no open connection.

use kube::ResourceExt;

use super::{Halt, Restore};
use crate::cluster::ownership::is_ours;
use crate::cluster::plan::Step;
use crate::cluster::quorum;
use crate::cluster::view::{Presence, Slot, View};
use crate::cluster::wait::Reason;

/// A pod that is still there this long before the end of its grace period is named as unreachable.
const OVERDUE_SECS: i64 = 15;

/// A deleted claim lasts only as long as its pod, and an abort must find all data.
pub(super) fn keeps_all_claims(restore: &Restore<'_>) -> Result<(), Halt> {
    let view = restore.view;
    let holds_claim = |slot: &&Slot| {
        slot.volume_is_terminating() && slot.usable_pod().is_some() && !restore.is_declared(slot)
    };
    let holders = view.slots.values().filter(holds_claim);
    let names: Vec<String> = holders.map(|slot| view.name(slot)).collect();
    if names.is_empty() {
        return Ok(());
    }
    let why = format!(
        "the volume of {} is being deleted, and would be lost with the pod: wait for its \
         replacement or for a backup, or add it to spec.stoppedMembers to do without its data",
        names.join(" and ")
    );
    Err(Halt::Wait(Reason::RestoreNeedsDecision, why, names))
}

/// Without a quorum nobody knows who votes, since the marks and the status may both be stale. Then
/// every member must be accounted for.
pub(super) fn is_closed(restore: &Restore<'_>) -> Result<(), Halt> {
    let (view, voters) = (restore.view, &restore.status.old_voters);
    let may_run = |slot: &&Slot| {
        (slot.pod.as_ref()).is_some_and(|pod| pod.presence != Presence::Foreign)
            && !restore.is_declared(slot)
    };
    let unseen: Vec<&Slot> = view.slots.values().filter(may_run).collect();
    let is_unseen = |voter: &&String| unseen.iter().any(|slot| view.name(slot) == **voter);
    let stopped = voters.len() - voters.iter().filter(is_unseen).count();
    if unseen.is_empty() || quorum::is_majority(stopped, voters.len()) {
        return Ok(());
    }
    let is_overdue = |slot: &&&Slot| {
        let deadline = slot.pod.as_ref().and_then(|pod| pod.deadline);
        deadline.is_some_and(|deadline| view.now >= deadline - OVERDUE_SECS)
    };
    let overdue = unseen.iter().filter(is_overdue);
    let names: Vec<String> = overdue.map(|slot| view.name(slot)).collect();
    if names.is_empty() {
        return Err(Halt::wait("stopping the old members"));
    }
    let why = format!(
        "no node confirms that {} has stopped: bring the node back, or make sure that it is off \
         and add the member to spec.stoppedMembers",
        names.join(" and ")
    );
    Err(Halt::Wait(Reason::RestoreNeedsDecision, why, names))
}

/// Stops the archiver after the members, so that it uploads the last that it got from them.
pub(super) fn archiver(view: &View) -> Option<Step> {
    let pod = view.archiver.pod.as_deref();
    let pod = pod.filter(|pod| is_ours(&view.desired, *pod) && view.pods().next().is_none())?;
    match &pod.metadata.deletion_timestamp {
        Some(deadline) => (view.now > deadline.0.as_second()).then_some(Step::AbandonArchiver),
        None => Some(Step::StopArchiver("the store is restored in place".into())),
    }
}

/// The archive is compared with a survivor only once nothing is added to it.
pub(super) fn archive_is_final(view: &View) -> Result<(), Halt> {
    match view.archiver.pod.as_deref() {
        Some(pod) if is_ours(&view.desired, pod) => Err(Halt::wait(format!(
            "waiting for the last upload of {}",
            pod.name_any()
        ))),
        _ => Ok(()),
    }
}
