//! Computes the status of a StoreCluster from the observed state and the plan. Pure.
//!
//! Conditions derive from all pending steps, not from the step of this pass, so an unrelated step
//! does not make them flap.
//!
//! The status is written only when it changes. Sizes change constantly, so they are refreshed only
//! after a significant change; otherwise every pass would write.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;
use serde_json::{Value, json};

use super::build::helper::REVISION_ANNOTATION;
use super::build::pod::STORE_CONTAINER;
use super::build::store_selector;
use super::observe::{Defragmentation, Observed, StoreView, is_ours};
use super::plan::{
    Attempt, Decision, Step, Wait, active_backup, integrity_problem, is_outdated,
    may_retry_defragmentation, next_backup,
};
use super::validate::Desired;
use crate::clock;
use crate::crd::conditions::{self, ConditionState, Status, reason};
use crate::crd::{Columns, LastBackup, RestoreStatus, StoreBackup, StoreClusterStatus, StoreSizes};
use crate::pod_state::{self, is_ready};
use crate::quantity::human;
use crate::store_client::StoreReport;

/// Number of consecutive failed defragmentations that makes the store Degraded.
const DEFRAGMENTATION_FAILURES_DEGRADED: i32 = 3;
/// A size is refreshed when it has changed by at least this much, and by at least 5%.
const SIZE_CHANGE_BYTES_MIN: i64 = 1 << 20;

/// The status of an object that this release cannot parse. Unrelated fields are preserved.
pub fn unreadable(old: &Value, generation: Option<i64>, error: &str, now: i64) -> Value {
    let message = format!("this release of the operator cannot read the object: {error}");
    let mut all = serde_json::from_value(old["conditions"].clone()).unwrap_or_default();
    for (type_, value) in [
        (conditions::READY, Status::Unknown),
        (conditions::PROGRESSING, Status::False),
        (conditions::DEGRADED, Status::True),
    ] {
        let state = ConditionState::new(value, reason::INVALID_SPEC, &message);
        conditions::set(&mut all, type_, state, generation, &clock::at(now));
    }
    let mut status = old.clone();
    status["conditions"] = json!(all);
    status["observedGeneration"] = json!(generation);
    status["message"] = json!(message);
    status
}

/// The status after a pass. `done` is whether the decision's step was applied.
pub fn compute(
    desired: &Desired,
    observed: &Observed,
    decision: &Decision,
    done: bool,
    attempts: &[Attempt],
) -> StoreClusterStatus {
    let now = clock::at(observed.now);
    let mut status = observed.last_status.clone();
    status.observed_generation = desired.generation;
    status.endpoint = Some(desired.endpoint());
    if let StoreView::Up(report) = &observed.store {
        record_report(&mut status, desired, observed, report, &now);
    }
    record_history(&mut status, observed, done.then_some(&decision.step), &now);
    if !may_retry_defragmentation(desired, observed) {
        // No successful run will come to reset the count and end `DefragmentationFailing`.
        status.defragmentation_failures = 0;
    }
    status.next_backup_time = next_backup(desired, observed).map(clock::at);

    let pod = observed.pod.as_ref().filter(|pod| is_ours(desired, *pod));
    let ready = ready(desired, observed, decision, done);
    status.replicas = Some(i32::from(pod.is_some()));
    status.ready_replicas = i32::from(ready.status == Status::True);
    status.selector =
        Some(kube::core::Selector::from_iter(store_selector(&desired.name)).to_string());
    status.columns = Some(columns(&status, desired));
    let degraded = degraded(&status, decision, attempts);
    let progressing = progressing(decision, attempts);
    let no_space = no_space(observed);
    status.message = Some(message(
        &ready,
        &progressing,
        &degraded,
        &no_space,
        observed,
    ));

    // While an outdated pod serves, Ready keeps its old generation, so `kubectl wait` still waits.
    let generation = match conditions::get(&status.conditions, conditions::READY) {
        Some(old)
            if pod.is_some_and(|pod| is_outdated(desired, pod)) && ready.status == Status::True =>
        {
            old.observed_generation
        }
        _ => desired.generation,
    };
    conditions::set(
        &mut status.conditions,
        conditions::READY,
        ready,
        generation,
        &now,
    );
    let states = [
        (conditions::PROGRESSING, progressing),
        (conditions::BACKUP_READY, backup_ready(desired, observed)),
        (conditions::NO_SPACE, no_space),
        (conditions::DEGRADED, degraded),
    ];
    for (type_, state) in states {
        conditions::set(
            &mut status.conditions,
            type_,
            state,
            desired.generation,
            &now,
        );
    }
    status
}

fn columns(status: &StoreClusterStatus, desired: &Desired) -> Columns {
    let tag = |image: &str| {
        let name = image.split('@').next()?.rsplit('/').next()?;
        Some(name.split_once(':')?.1.to_owned())
    };
    Columns {
        members: Some(format!("{}/{}", status.ready_replicas, desired.replicas)),
        release: status.image.as_deref().and_then(tag),
        db_size: status.sizes.as_ref().map(|sizes| human(sizes.db_size)),
        quota: status.sizes.as_ref().map(|sizes| human(sizes.quota)),
    }
}

fn record_report(
    status: &mut StoreClusterStatus,
    desired: &Desired,
    observed: &Observed,
    report: &StoreReport,
    now: &Time,
) {
    // Recorded once. From then on a missing volume is `VolumeLost`, and another ID `WrongCluster`.
    status
        .cluster_id
        .get_or_insert_with(|| format!("{:x}", report.cluster_id));
    status.member_id = Some(format!("{:x}", report.member_id));
    status.leader = report.leader_name().map(str::to_owned);
    status.version = Some(report.version.clone());
    status.image = observed
        .pod
        .as_ref()
        .and_then(|p| pod_state::container(p, STORE_CONTAINER)?.image.clone());
    let alarms = [(report.no_space(), "NOSPACE"), (report.corrupt, "CORRUPT")];
    status.alarms = alarms
        .into_iter()
        .filter(|(raised, _)| *raised)
        .map(|(_, n)| n.to_owned())
        .collect();
    let sizes = StoreSizes {
        db_size: report.db_size,
        db_size_in_use: report.db_size_in_use,
        quota: report.quota,
    };
    if status.sizes.as_ref().is_none_or(|old| differs(old, &sizes)) {
        status.sizes = Some(sizes);
    }
    if status.restore.is_none()
        && let Some(restore) = &desired.restore
    {
        let backup = observed.restore_backup.as_ref();
        let revision = observed
            .volume
            .as_ref()
            .and_then(|claim| claim.annotations().get(REVISION_ANNOTATION)?.parse().ok())
            .or_else(|| backup?.status.as_ref()?.revision);
        status.restore = Some(RestoreStatus {
            backup_name: restore.backup_ref.name.clone(),
            backup_revision: revision.unwrap_or_default(),
            time: now.clone(),
        });
    }
}

fn differs(old: &StoreSizes, new: &StoreSizes) -> bool {
    let far = |a: i64, b: i64| (a - b).abs() >= SIZE_CHANGE_BYTES_MIN.max(a.abs() / 20);
    old.quota != new.quota
        || far(old.db_size, new.db_size)
        || far(old.db_size_in_use, new.db_size_in_use)
}

fn record_history(
    status: &mut StoreClusterStatus,
    observed: &Observed,
    done: Option<&Step>,
    now: &Time,
) {
    match done {
        Some(Step::Defragment(_)) => status.last_defragmentation_attempt_time = Some(now.clone()),
        Some(Step::CreateBackup { due, .. }) => status.last_schedule_time = Some(clock::at(*due)),
        _ => {}
    }
    match &observed.defragmentation {
        Some(Defragmentation::Ended(run)) => {
            status.defragmentation_failures = 0;
            status.last_defragmentation = Some(run.clone());
        }
        Some(Defragmentation::Failed(_)) => {
            status.defragmentation_failures = status.defragmentation_failures.saturating_add(1);
            // The backoff starts at the failure.
            status.last_defragmentation_attempt_time = Some(now.clone());
        }
        Some(Defragmentation::Running) | None => {}
    }
    if let Some(last) = newest_success(&observed.backups) {
        status.last_backup = Some(last);
    }
}

fn newest_success(backups: &[StoreBackup]) -> Option<LastBackup> {
    backups
        .iter()
        .filter_map(|backup| {
            let status = backup.status.as_ref()?;
            if !conditions::is_true(&status.conditions, conditions::SUCCEEDED) {
                return None;
            }
            Some(LastBackup {
                name: backup.name_any(),
                time: status.completion_time.clone()?,
                revision: status.revision?,
            })
        })
        .max_by(|a, b| a.time.cmp(&b.time))
}

/// The Ready condition: the expected store serves a linearizable read, and the Service has its pod.
fn ready(
    desired: &Desired,
    observed: &Observed,
    decision: &Decision,
    done: bool,
) -> ConditionState {
    if done && matches!(decision.step, Step::DeletePod(_)) {
        return from_step(Status::False, &decision.step);
    }
    if let Some(wait) = integrity_problem(observed) {
        return from_step(Status::False, &Step::Wait(wait));
    }
    let serving = observed.pod.as_ref().is_some_and(is_ready)
        && observed
            .client_service
            .as_ref()
            .is_some_and(|service| is_ours(desired, service));
    match &observed.store {
        StoreView::Up(_) if serving => {
            let message = format!("{} serves linearizable reads", desired.member_name());
            ConditionState::new(Status::True, reason::STORE_READY, message)
        }
        StoreView::Unreachable(detail) if serving => {
            let message = format!("the store is unreachable: {detail}");
            ConditionState::new(Status::Unknown, reason::STORE_UNREACHABLE, message)
        }
        _ => from_step(
            Status::False,
            decision.pending.first().unwrap_or(&decision.step),
        ),
    }
}

/// The Progressing condition: the first part of the spec that is not applied yet.
fn progressing(decision: &Decision, attempts: &[Attempt]) -> ConditionState {
    let Some(step) = decision.pending.iter().find(|step| !step.is_maintenance()) else {
        return ConditionState::new(
            Status::False,
            reason::UP_TO_DATE,
            "the spec is fully applied",
        );
    };
    match step {
        Step::Wait(wait) if wait.needs_intervention() || *wait == Wait::Paused => {
            from_step(Status::False, step)
        }
        _ => {
            refused(Status::False, step, attempts).unwrap_or_else(|| from_step(Status::True, step))
        }
    }
}

fn from_step(status: Status, step: &Step) -> ConditionState {
    let message = match step {
        Step::Wait(wait) => wait.message(),
        _ => format!("{} in progress", step.name()),
    };
    ConditionState::new(status, step.name(), message)
}

fn refused(status: Status, step: &Step, attempts: &[Attempt]) -> Option<ConditionState> {
    let refusal = attempts
        .iter()
        .find(|a| a.step == *step)?
        .refusal
        .as_ref()?;
    Some(ConditionState::new(
        status,
        &format!("{}Refused", step.name()),
        refusal,
    ))
}

fn backup_ready(desired: &Desired, observed: &Observed) -> ConditionState {
    let Some(backup) = &desired.backup else {
        return ConditionState::new(
            Status::False,
            reason::NOT_CONFIGURED,
            "spec.backup is not set",
        );
    };
    if let Some(error) = &backup.schedule_error {
        return ConditionState::new(Status::False, reason::INVALID_SCHEDULE, error);
    }
    let finished = observed
        .backups
        .iter()
        .filter_map(|b| {
            let status = b.status.as_ref()?;
            let c = conditions::get(&status.conditions, conditions::SUCCEEDED)?;
            (c.status != "Unknown").then(|| (status.completion_time.clone(), b, c))
        })
        .max_by(|a, b| a.0.cmp(&b.0));
    let Some((time, last, condition)) = finished else {
        let waiting = reason::WAITING_FOR_FIRST_BACKUP;
        return ConditionState::new(Status::Unknown, waiting, "no backup has finished yet");
    };
    let name = last.name_any();
    if condition.status == "False" {
        let message = format!("{name} failed: {}", condition.message);
        return ConditionState::new(Status::False, reason::LAST_BACKUP_FAILED, message);
    }
    if backup.suspend {
        let message = format!("scheduled backups are suspended; the last backup is {name}");
        return ConditionState::new(Status::False, reason::SUSPENDED, message);
    }
    let ended = time.map_or(0, |t| t.0.as_second());
    let overdue = backup.schedule.as_ref().and_then(|schedule| {
        let first = schedule.next_after(ended, desired.created)?;
        let second = schedule.next_after(first, desired.created)?;
        (observed.now > second + backup.deadline_secs).then_some(second)
    });
    if overdue.is_some() {
        let message = format!("at least two scheduled backups were missed since {name}");
        return ConditionState::new(Status::False, reason::BACKUP_OVERDUE, message);
    }
    ConditionState::new(
        Status::True,
        reason::LAST_BACKUP_SUCCEEDED,
        format!("{name} succeeded"),
    )
}

fn no_space(observed: &Observed) -> ConditionState {
    let Some(report) = observed.store.report() else {
        let message = "the store is not running or is unreachable";
        return ConditionState::new(Status::Unknown, reason::STORE_UNREACHABLE, message);
    };
    let usage = format!("{} of {}", human(report.db_size), human(report.quota));
    if report.no_space() {
        let message = format!("the store refuses writes (NOSPACE): {usage} used");
        return ConditionState::new(Status::True, reason::ALARM_RAISED, message);
    }
    if report.quota > 0 && report.db_size >= report.quota {
        let message = format!("the next write raises NOSPACE: {usage} used");
        return ConditionState::new(Status::True, reason::QUOTA_REACHED, message);
    }
    // No sizes in this message: each change of them would rewrite the status.
    ConditionState::new(
        Status::False,
        reason::SPACE_AVAILABLE,
        "the database is below its quota",
    )
}

/// The Degraded condition. Its reason is that of the first problem, and its message lists the
/// others. Failing defragmentations are reported only when there is no other problem.
fn degraded(
    status: &StoreClusterStatus,
    decision: &Decision,
    attempts: &[Attempt],
) -> ConditionState {
    let mut problems = decision.pending.iter().filter_map(|step| match step {
        Step::Wait(wait) => wait
            .needs_intervention()
            .then(|| from_step(Status::True, step)),
        _ => refused(Status::True, step, attempts),
    });
    if let Some(mut first) = problems.next() {
        first
            .message
            .extend(problems.map(|next| format!("; {}", next.message)));
        return first;
    }
    if status.defragmentation_failures >= DEFRAGMENTATION_FAILURES_DEGRADED {
        let message = format!(
            "{} consecutive defragmentations failed: see the DefragmentFailed events",
            status.defragmentation_failures
        );
        return ConditionState::new(Status::True, reason::DEFRAGMENTATION_FAILING, message);
    }
    ConditionState::new(
        Status::False,
        reason::AS_EXPECTED,
        "no intervention is needed",
    )
}

/// The summary that `kubectl get` prints.
fn message(
    ready: &ConditionState,
    progressing: &ConditionState,
    degraded: &ConditionState,
    no_space: &ConditionState,
    observed: &Observed,
) -> String {
    let by_priority = [
        (degraded, degraded.status == Status::True),
        (ready, ready.status != Status::True),
        (no_space, no_space.status == Status::True),
        (progressing, progressing.reason != reason::UP_TO_DATE),
    ];
    if let Some((state, _)) = by_priority.iter().find(|(_, notable)| *notable) {
        return state.message.clone();
    }
    match active_backup(observed) {
        Some(backup) => format!("ready, taking backup {}", backup.name_any()),
        None if observed.defragmentation == Some(Defragmentation::Running) => {
            "ready, defragmenting".to_owned()
        }
        None => "ready".to_owned(),
    }
}
