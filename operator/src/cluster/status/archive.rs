//! Computes `status.archive` and the condition Archiving from what the archiver reports.

use ballast_archive::report::{Role, State};

use crate::cluster::archive_status::update;
use crate::cluster::build::archive::ARCHIVE_CONTAINER;
use crate::cluster::ownership::is_ours;
use crate::cluster::view::{Awaited, View};
use crate::cluster::wait::Reason;
use crate::crd::conditions::{ConditionState, Status, reason};
use crate::crd::{ArchiveStatus, FormerArchive, StoreClusterStatus};
use crate::pod_state;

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

    // The archiver knows only its own tests. A user's counts until a later one of those passes.
    if let Some((archive, failed)) = status
        .archive
        .as_mut()
        .zip(view.desired.failed_proof.as_ref())
        && archive.last_passed_proof_time.as_ref() <= Some(&failed.time)
    {
        archive.last_proof = Some(failed.clone());
    }
    record_former(status, view);
}

/// Remembers an archive that the store has just left, because earlier times are only there.
fn record_former(status: &mut StoreClusterStatus, view: &View) {
    const FORMER_MAX: usize = 5;
    let present = status.archive.as_ref().map(|archive| &archive.uri);
    let former = &mut status.former_archives;

    former.retain(|archive| Some(&archive.uri) != present);
    if let Some(last) = &view.last_status.archive
        && Some(&last.uri) != present
        && let Some(from) = &last.restorable_from
    {
        former.push(FormerArchive {
            uri: last.uri.clone(),
            from: from.clone(),
            until: crate::clock::at(view.now),
        });
    }
    former.drain(..former.len().saturating_sub(FORMER_MAX));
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
    let holdup = view.holdup(&name, Awaited::PodStart);
    let never_started = holdup
        .filter(|holdup| holdup.is_overdue(view.now))
        .map(|holdup| holdup.words().to_owned());
    if let Some(why) = pod.and_then(pod_state::problem).or(never_started) {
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
            let but = problem.as_ref().map(|why| format!("; but {why}"));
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
