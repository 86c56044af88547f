//! Computes `status.archive` and the condition Archiving from what the archiver reports.

use ballast_archive::report::{Gap, Outcome, Proof, Role, State};
use jiff::Timestamp;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use crate::clock;
use crate::cluster::build::archive::ARCHIVE_CONTAINER;
use crate::cluster::ownership::is_ours;
use crate::cluster::view::View;
use crate::cluster::wait::Reason;
use crate::crd::conditions::{ConditionState, Status, reason};
use crate::crd::{ArchiveGap, ArchiveProof, ArchiveStatus, ProofOutcome, StoreClusterStatus};
use crate::pod_state;

/// The newest point advances every few seconds, and each change would write the status.
pub(crate) const REFRESH_SECS: i64 = 300;
const GAPS_MAX: usize = 10;

pub(super) fn record(status: &mut StoreClusterStatus, view: &View) {
    if view.desired.archive().is_none() {
        status.archive = None;
    } else if let Some(state) = view.archiver.state() {
        let mut archive = status.archive.take().unwrap_or_default();
        if archive.uri != state.uri {
            archive = ArchiveStatus {
                uri: state.uri.clone(),
                ..ArchiveStatus::default()
            };
        }
        // An archive that stands still is described exactly.
        let is_advancing = state.healthy && view.desired.replicas > 0;
        update(&mut archive, state, is_advancing);
        status.archive = Some(archive);
    }
}

/// What a new archiver has not read from the bucket yet stays as it was recorded.
pub(crate) fn update(archive: &mut ArchiveStatus, state: &State, may_lag: bool) {
    if let Some(proof) = &state.last_proof {
        archive.last_proof = Some(recorded_proof(proof));
    }
    if let Some(time) = state.last_passed_proof {
        archive.last_passed_proof_time = Some(whole(time));
    }
    let Some(newest) = state.restorable_to else {
        return;
    };
    let timeline = state.timeline.clone().or_else(|| archive.timeline.clone());
    let is_recent = |time: &Time| (newest.as_second() - time.0.as_second()).abs() < REFRESH_SECS;
    let is_fresh =
        archive.restorable_to.as_ref().is_some_and(is_recent) && archive.restorable_from.is_some();
    if !(may_lag && is_fresh && timeline == archive.timeline) {
        let oldest = state.restorable_from.map(whole);
        archive.restorable_from = oldest.or(archive.restorable_from.take());
        archive.restorable_to = Some(whole(newest));
    }
    archive.timeline = timeline;
    let gap = |gap: &Gap| ArchiveGap {
        from: whole(gap.from),
        to: whole(gap.to),
    };
    let older = state.gaps.len().saturating_sub(GAPS_MAX);
    archive.gaps = state.gaps[older..].iter().map(gap).collect();
}

pub(crate) fn recorded_proof(proof: &Proof) -> ArchiveProof {
    ArchiveProof {
        time: whole(proof.time),
        outcome: match proof.outcome {
            Outcome::Passed => ProofOutcome::Passed,
            Outcome::Failed => ProofOutcome::Failed,
            Outcome::CouldNotRun => ProofOutcome::CouldNotRun,
        },
        revision: proof.revision,
        restore_seconds: proof.restore_seconds.ceil() as i64,
        message: proof.message.clone(),
    }
}

/// Kubernetes keeps whole seconds, so a fraction would differ on every pass.
fn whole(time: Timestamp) -> Time {
    clock::at(time.as_second())
}

pub(super) fn archiving(view: &View) -> Option<ConditionState> {
    view.desired.archive()?;
    if view.desired.replicas == 0 {
        let (reason, message) = (Reason::Hibernated.name(), "the store hibernates");
        return Some(ConditionState::new(Status::Unknown, reason, message));
    }
    let name = view.desired.archiver_pod();
    if let Some(state) = view.archiver.state() {
        return Some(of_state(state, &name));
    }
    let pod = view.archiver.pod.as_deref();
    let pod = pod.filter(|pod| is_ours(&view.desired, *pod));
    if let Some(why) = pod.and_then(pod_state::problem) {
        let message =
            format!("the archiver does not run: {why}; see `kubectl describe pod {name}`");
        let reason = reason::ARCHIVER_FAILING;
        return Some(ConditionState::new(Status::False, reason, message));
    }
    let has_started =
        pod.is_some_and(|pod| pod_state::started_at(pod, ARCHIVE_CONTAINER).is_some());
    Some(match &view.archiver.response {
        Some(Err(why)) if has_started => {
            let message = format!(
                "the operator cannot ask the archiver: {why}; a NetworkPolicy must admit it to the \
                 port `metrics`; the pod is ready while it archives: see `kubectl get pod {name}`"
            );
            ConditionState::new(Status::Unknown, reason::ARCHIVER_UNREACHABLE, message)
        }
        _ => starting(format!("waiting for pod {name} to start")),
    })
}

fn of_state(state: &State, pod: &str) -> ConditionState {
    let failing = |reason, why: &str| {
        let message = format!("{why}; see `kubectl logs {pod}`");
        ConditionState::new(Status::False, reason, message)
    };
    match (state.role, &state.problem) {
        (Role::Waiting, _) => failing(
            reason::ARCHIVE_IN_USE,
            &format!("another store still writes to {}", state.uri),
        ),
        (_, problem) if state.healthy => {
            let but = problem.as_ref().map(|why| format!("; last failure: {why}"));
            let message = format!("archiving to {}{}", state.uri, but.unwrap_or_default());
            ConditionState::new(Status::True, reason::ARCHIVE_CURRENT, message)
        }
        (_, Some(problem)) => failing(reason::ARCHIVE_BEHIND, problem),
        (Role::Starting | Role::Standby, None) => starting("the archiver is starting".to_owned()),
        (Role::Active, None) if state.restorable_to.is_none() => {
            starting("the archiver is taking its first base".to_owned())
        }
        (Role::Active, None) => failing(reason::ARCHIVE_BEHIND, "the newest point is not recent"),
    }
}

fn starting(message: String) -> ConditionState {
    ConditionState::new(Status::Unknown, reason::ARCHIVER_STARTING, message)
}
