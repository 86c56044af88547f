//! Decides whether the old members may be stopped, and whether they can no longer take a write.
//!
//! Only the end of its pod stops a member. Taking the pod out of the client Service would leave the
//! clients' connections open.

use kube::ResourceExt;

use super::{Halt, Restore};
use crate::cluster::ownership::is_ours;
use crate::cluster::plan::Step;
use crate::cluster::view::{Slot, View};
use crate::cluster::{lost_node, quorum};

/// A pod that is still there this long after the end of its grace period is named as unreachable.
const OVERDUE_SECS: i64 = 15;

/// Halts if stopping the members would destroy a claim. A deleted claim lasts only as long as its
/// pod, and an abort must find all data.
pub(super) fn check_no_claim_is_lost(restore: &Restore<'_>) -> Result<(), Halt> {
    let view = restore.view;
    let names: Vec<String> = view
        .slots
        .values()
        .filter(|slot| slot.volume_is_terminating() && slot.usable_pod().is_some())
        .filter(|slot| !restore.is_declared_stopped(slot))
        .map(|slot| view.name(slot))
        .collect();
    if names.is_empty() {
        return Ok(());
    }

    let why = format!(
        "the volume of {} is being deleted, and would be lost with the pod: wait for its \
         replacement or for a backup, or add it to spec.stoppedMembers to do without its data",
        names.join(" and ")
    );
    Err(Halt::needs_decision(why, names))
}

/// Halts until the old members cannot form a quorum. A member counts as stopped once its pod is
/// gone, or the user has declared it stopped.
pub(super) fn check_stopped(restore: &Restore<'_>) -> Result<(), Halt> {
    let view = restore.view;
    let unconfirmed: Vec<&Slot> = view
        .slots
        .values()
        .filter(|slot| slot.own_pod().is_some() && !restore.is_declared_stopped(slot))
        .collect();
    if unconfirmed.is_empty() {
        return Ok(());
    }

    // Once a majority of the voters has stopped, the others can commit nothing. If the store had no
    // quorum, no voters were recorded, because the claims and the StoreCluster's status may both be
    // stale. There is then no majority to find, and every member must be accounted for.
    let voters = &restore.status.old_voters;
    let stopped = voters
        .iter()
        .filter(|voter| unconfirmed.iter().all(|slot| view.name(slot) != **voter))
        .count();
    if quorum::is_majority(stopped, voters.len()) {
        return Ok(());
    }

    // The user is asked only about pods that have had the time to stop.
    let mut overdue = unconfirmed;
    overdue.retain(|slot| is_overdue(view, slot));
    if overdue.is_empty() {
        return Err(Halt::wait("stopping the old members"));
    }

    let names: Vec<String> = overdue.iter().map(|slot| view.name(slot)).collect();
    let why = format!(
        "no node confirms that {} has stopped: {}",
        names.join(" and "),
        choices(&overdue, "bring the node back")
    );
    Err(Halt::needs_decision(why, names))
}

/// The ways past members that do not stop or cannot be read. `remedy` is the one that keeps their
/// data, unless their nodes are known to be lost.
pub(super) fn choices(slots: &[&Slot], remedy: &str) -> String {
    let of_nodes = lost_node::advice(slots.iter().filter_map(|slot| slot.lost_node()));
    let volumes = slots.iter().filter_map(|slot| slot.volume.as_ref());
    let claims: Vec<&str> = volumes.map(|volume| volume.name.as_str()).collect();
    format!(
        "{}; or else make sure that the member is off, and add it to spec.stoppedMembers, which \
         gives up the data on {}",
        of_nodes.as_deref().unwrap_or(remedy),
        claims.join(" and ")
    )
}

/// Whether the member's pod should have stopped by now, or has no node that could confirm its stop.
pub(super) fn is_overdue(view: &View, slot: &Slot) -> bool {
    let deadline = slot.pod.as_ref().and_then(|pod| pod.deadline);
    deadline
        .is_some_and(|deadline| slot.lost_node().is_some() || view.now >= deadline + OVERDUE_SECS)
}

/// Stops the archiver after the members, so that it uploads the last writes that it got from them.
pub(super) fn archiver(view: &View) -> Option<Step> {
    let pod = view.archiver.pod.as_deref()?;
    let members_run = view.pods().next().is_some();
    if members_run || !is_ours(&view.desired, pod) {
        return None;
    }

    match &pod.metadata.deletion_timestamp {
        Some(deadline) => (view.now > deadline.0.as_second()).then_some(Step::AbandonArchiver),
        None => Some(Step::StopArchiver("the store is restored in place".into())),
    }
}

/// Halts until the archiver is gone. The archive can be compared with a survivor only once nothing
/// is added to it.
pub(super) fn check_archive_is_final(view: &View) -> Result<(), Halt> {
    match view.archiver.pod.as_deref() {
        Some(pod) if is_ours(&view.desired, pod) => Err(Halt::wait(format!(
            "waiting for the last upload of {}",
            pod.name_any()
        ))),
        _ => Ok(()),
    }
}
