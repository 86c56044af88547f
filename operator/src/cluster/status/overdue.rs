//! Gives every step and every wait a deadline, and says what a store that has missed one waits for.
//!
//! The rule knows no single procedure, so a new wait is covered as well. The times come from the
//! objects and from `status.operations`, and outlast a restart of the operator.

use crate::cluster::plan::{Attempt, Decision, Step};
use crate::cluster::view::{Holdup, View};
use crate::cluster::wait::{DEADLINE_SECS, Reason};
use crate::crd::StoreClusterStatus;

/// Says what is overdue, or None if nothing is. What `told` says already is not repeated.
pub(super) fn message(
    status: &StoreClusterStatus,
    view: &View,
    decision: &Decision,
    attempts: &[Attempt],
    told: &str,
) -> Option<String> {
    let unapplied = || (decision.pending.iter()).filter(|step| !step.is_maintenance());
    let first = unapplied().next().filter(|_| !view.desired.paused)?;

    let mut waits = unapplied().filter_map(Step::as_wait);
    let awaits_backup = waits.any(|wait| wait.reason == Reason::WaitingForBackup);
    let holdups: Vec<&Holdup> = (view.holdups.iter())
        .filter(|holdup| holdup.is_overdue(view.now) && (awaits_backup || !holdup.is_for_backups))
        .filter(|holdup| !is_told(holdup, told))
        .collect();

    let mut parts: Vec<String> = unapplied()
        .filter_map(|step| {
            let minutes = missed_deadline_secs(status, view, step)? / 60;
            let what = describe(view, step, attempts);
            Some(format!("not done after {minutes} minutes: {what}"))
        })
        .collect();
    // A refused step is a problem from the start, and needs no second mention.
    let refusals = || {
        attempts
            .iter()
            .filter_map(|attempt| attempt.refusal.as_ref())
    };
    parts.retain(|part| refusals().all(|refusal| !part.contains(refusal)));
    if parts.is_empty() && holdups.is_empty() {
        return None;
    }

    // A holdup alone does not say what the operator was doing.
    if parts.is_empty() && told.is_empty() {
        parts.push(describe(view, first, attempts));
    }
    for holdup in holdups {
        if !parts.iter().any(|part| is_told(holdup, part)) {
            parts.push(holdup.describe());
        }
    }
    if view.is_updating() && told.is_empty() {
        let store = &view.desired.name;
        parts.push(format!(
            "if the update is the cause, revert it with `kubectl edit stc {store}`"
        ));
    }
    Some(parts.join("; "))
}

/// The step's message, and why its last attempt has failed.
pub(super) fn describe(view: &View, step: &Step, attempts: &[Attempt]) -> String {
    let message = step.message(&view.desired);
    let attempt = attempts.iter().find(|attempt| attempt.step == *step);
    match attempt.and_then(|attempt| attempt.failure.as_ref()) {
        Some(failure) => format!("{message}; {failure}"),
        None => message,
    }
}

fn is_told(holdup: &Holdup, text: &str) -> bool {
    text.contains(&holdup.name) && text.contains(holdup.words())
}

/// The step's deadline, if the step has been pending for longer.
fn missed_deadline_secs(status: &StoreClusterStatus, view: &View, step: &Step) -> Option<i64> {
    let deadline_secs = match step.as_wait() {
        // A file system grows only while it is mounted, and a hibernated store mounts none.
        Some(wait) if wait.reason == Reason::VolumeResizing && view.desired.replicas == 0 => {
            return None;
        }
        Some(wait) => wait.reason.deadline_secs()?,
        None => DEADLINE_SECS,
    };

    let mut operations = status.operations.iter();
    let operation = operations.find(|operation| operation.reason == step.name())?;
    let pending_secs = view.now - operation.since.as_ref()?.0.as_second();
    (pending_secs >= deadline_secs).then_some(deadline_secs)
}
