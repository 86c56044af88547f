//! Keeps the pod of a store's archiver, and says whether the archive is current.
//!
//! The archiver keeps no state, and resumes where the bucket ends. Replacing its pod therefore
//! leaves no gap and concerns no member. Nothing here deletes from the archive.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{Step, blocker};
use crate::clock::{self, is_in_future};
use crate::cluster::build::archive::build_archiver;
use crate::cluster::ownership::is_ours;
use crate::cluster::view::{Presence, View};
use crate::crd::ProofOutcome;
use crate::crd::labels::HASH_ANNOTATION;
use crate::pod_state;

/// Starts, replaces or stops the archiver's pod.
pub(super) fn plan(view: &View) -> Option<Step> {
    let is_wanted = view.desired.archive().is_some() && view.desired.replicas > 0;

    let Some(pod) = view.archiver.pod.as_deref() else {
        // The archiver must be told the store's ID and what the store was restored from. A member
        // serves only once the status has both.
        let serves = (view.voters()).any(|slot| slot.is_serving() && view.is_trusted(slot));
        return (is_wanted && serves).then_some(Step::StartArchiver);
    };

    // A pod that only occupies the name is worth a wait only if an archiver should run.
    let wait = |presence| blocker(presence, "Pod", || pod.name_any()).filter(|_| is_wanted);
    if !is_ours(&view.desired, pod) {
        return wait(Presence::Foreign);
    }
    match &pod.metadata.deletion_timestamp {
        // It is safe to abandon a pod that still runs, because an archive may have two writers.
        Some(deadline) if view.now > deadline.0.as_second() => Some(Step::AbandonArchiver),
        Some(_) => wait(Presence::Terminating),
        None => reason_to_stop(view, pod).map(Step::StopArchiver),
    }
}

/// Why the archiver's pod must go. If an archiver is still wanted, a later pass creates a new pod.
fn reason_to_stop(view: &View, pod: &Pod) -> Option<String> {
    let Some(archive) = view.desired.archive() else {
        return Some("the spec asks for no archive".to_owned());
    };
    if view.desired.replicas == 0 {
        // The archiver stops last, so that the archive has the members' last writes.
        let stopped = view.slots.values().all(|slot| slot.pod.is_none());
        return stopped.then(|| "the store hibernates".to_owned());
    }

    if pod_state::has_terminated(pod) {
        let cause = pod_state::failure(pod).map(|why| format!(": {why}"));
        return Some(format!("it has ended{}", cause.unwrap_or_default()));
    }
    let wanted = build_archiver(view, archive);
    let is_outdated =
        pod.annotations().get(HASH_ANNOTATION) != wanted.annotations().get(HASH_ANNOTATION);
    is_outdated.then(|| "its settings changed".to_owned())
}

/// Whether the archive can restore a point that is at most `max_age` seconds old, and no proof
/// speaks against it.
pub(super) fn is_current(view: &View, max_age: i64) -> bool {
    let recorded = view.last_status.archive.as_ref();
    let Some(recorded) = recorded.filter(|_| view.desired.archive().is_some()) else {
        return false;
    };

    let proof = recorded.last_proof.as_ref();
    if proof.is_some_and(|proof| proof.outcome == ProofOutcome::Failed) {
        return false;
    }

    // The archiver's own report is fresher than the status.
    let reported = view.archiver.state().and_then(|state| state.restorable_to);
    let newest_point = reported
        .map(|time| clock::at(time.as_second()))
        .or_else(|| recorded.restorable_to.clone());
    newest_point.is_some_and(|time| {
        // A time from a clock that was ahead would look recent for too long.
        view.now - time.0.as_second() <= max_age && !is_in_future(&time, view.now)
    })
}
