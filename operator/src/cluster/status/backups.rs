//! Computes the parts of the status that concern backups.

use kube::ResourceExt;

use crate::clock::{self, is_in_future};
use crate::cluster::plan::{archive_search, bucket_check, next_backup};
use crate::cluster::view::View;
use crate::crd::conditions::{self, ConditionState, Status, reason};
use crate::crd::{LastBackup, StoreBackup, StoreClusterStatus};
use crate::objects::is_terminating;

pub(super) fn record(status: &mut StoreClusterStatus, view: &View) {
    status.next_backup_time = next_backup(view).map(clock::at);
    status.bucket_check = bucket_check(view);
    status.archive_search = archive_search(view);

    // An object may come back without its status for a while. Without an object, nothing watches
    // the file, so the status must not vouch for it.
    let still_counts = |last: &LastBackup| {
        let may_be_good = |backup: &StoreBackup| {
            backup.name_any() == last.name && (backup.is_sound() || !backup.is_finished())
        };
        !is_in_future(&last.time, view.now) && view.backups.all.iter().any(may_be_good)
    };
    let earlier = status.last_backup.take().filter(still_counts);
    status.last_backup = newest_success(view).or(earlier);
}

fn newest_success(view: &View) -> Option<LastBackup> {
    let all = view.backups.all.iter();
    all.filter(|backup| backup.is_good(view.now))
        .filter_map(|backup| {
            let status = backup.status.as_ref()?;
            Some(LastBackup {
                name: backup.name_any(),
                time: status.completion_time.clone()?,
                revision: status.revision?,
            })
        })
        .max_by(|a, b| a.time.cmp(&b.time))
}

/// A time that was recorded while the operator's clock was ahead.
fn time_in_future(view: &View) -> Option<ConditionState> {
    let of_backup = view.backups.all.iter().find_map(|backup| {
        let time = backup.status.as_ref()?.completion_time.as_ref()?;
        let name = backup.name_any();
        let what = format!("the end of backup {name}");
        let advice = format!(", then run `kubectl delete stb {name}`");
        is_in_future(time, view.now).then_some((what, time, advice))
    });
    let (what, time, advice) = of_backup.or_else(|| {
        let time = view.last_status.last_schedule_time.as_ref()?;
        let is_used = next_backup(view).is_some();
        (is_used && is_in_future(time, view.now))
            .then(|| ("lastScheduleTime".to_owned(), time, String::new()))
    })?;
    let message = format!(
        "{what}, {}, is in the future and is ignored: check the operator's clock{advice}",
        time.0
    );
    Some(ConditionState::new(
        Status::False,
        reason::TIME_IN_FUTURE,
        message,
    ))
}

/// The newest backup with this `fault` for which no newer good backup stands in.
pub fn unreplaced(view: &View, fault: fn(&StoreBackup) -> bool) -> Option<&StoreBackup> {
    (view.backups.all.iter())
        .filter(|backup| backup.is_good(view.now) || (fault(backup) && !is_terminating(*backup)))
        .max_by_key(|backup| (backup.ended(view.now), backup.name_any()))
        .filter(|backup| fault(backup))
}

/// The condition BackupReady, if the newest backup does not count. `result` is its own message.
fn evidence_against(backup: &StoreBackup, result: &str) -> Option<ConditionState> {
    let (name, store) = (backup.name_any(), &backup.spec.cluster_ref.name);
    let another = format!("take another with `kubectl ballast backup {store}`");

    let (status, reason, message) = if backup.is_missing() {
        let message = format!("backup {name} is lost: {result}; {another}");
        (Status::False, reason::LAST_BACKUP_FAILED, message)
    } else if backup.outcome() == Some(false) {
        let message = format!("backup {name} failed: {result}; see `kubectl describe stb {name}`");
        (Status::False, reason::LAST_BACKUP_FAILED, message)
    } else if backup.is_disproved() {
        let message = format!("backup {name} has failed its restore test: {another}");
        (Status::False, reason::PROOF_FAILED, message)
    } else if backup.is_unconfirmed() {
        let message = format!(
            "backup {name} does not count until its file is found, because its claim was deleted \
             or replaced: {another}"
        );
        (Status::Unknown, reason::CHECKING_FILES, message)
    } else {
        return None;
    };
    Some(ConditionState::new(status, reason, message))
}

pub(super) fn backup_ready(view: &View) -> ConditionState {
    let Some(backup) = &view.desired.backup else {
        return ConditionState::new(
            Status::False,
            reason::NOT_CONFIGURED,
            "spec.backup is not set",
        );
    };
    if let Some(error) = &backup.schedule_error {
        return ConditionState::new(Status::False, reason::INVALID_SCHEDULE, error);
    }
    let check = bucket_check(view);
    if let Some(error) = check.as_ref().and_then(|check| check.error.as_ref()) {
        let message = format!(
            "the backup bucket failed its test: {error}; \
             correct the bucket or its Secret, or run `kubectl edit stc {}`",
            view.desired.name
        );
        return ConditionState::new(Status::False, reason::BUCKET_CHECK_FAILED, message);
    }
    let finished = view
        .backups
        .all
        .iter()
        .filter(|b| b.ended(view.now).is_some() && b.survivor().is_none())
        .filter_map(|b| {
            let status = b.status.as_ref()?;
            let c = conditions::get(&status.conditions, conditions::SUCCEEDED)?;
            (c.status != "Unknown").then(|| (status.completion_time.clone(), b, c))
        })
        .max_by(|a, b| a.0.cmp(&b.0));
    let Some((time, last, condition)) = finished else {
        let message = match check {
            Some(_) => "the bucket passed its test; no backup has finished yet",
            None => "no backup has finished yet",
        };
        return time_in_future(view).unwrap_or_else(|| {
            ConditionState::new(Status::Unknown, reason::WAITING_FOR_FIRST_BACKUP, message)
        });
    };
    let name = last.name_any();
    if let Some(state) = evidence_against(last, &condition.message) {
        return state;
    }
    if backup.suspend {
        let message = format!("scheduled backups are suspended; the last backup is {name}");
        return ConditionState::new(Status::False, reason::SUSPENDED, message);
    }
    let ended = time.map_or(0, |t| t.0.as_second());
    let overdue = backup.schedule.as_ref().and_then(|schedule| {
        let first = schedule.next_after(ended, view.desired.created)?;
        let second = schedule.next_after(first, view.desired.created)?;
        (view.now > second + backup.deadline_secs).then_some(second)
    });
    if overdue.is_some() {
        let message = format!(
            "at least two scheduled backups were missed since {name}; see `kubectl get stb`"
        );
        return ConditionState::new(Status::False, reason::BACKUP_OVERDUE, message);
    }
    let versions = match check.map(|check| (check.versioned, check.locked)) {
        Some((Some(true), _)) => {
            "; the bucket keeps versions, so deleted backups need a lifecycle rule"
        }
        Some((_, Some(true))) => "; the bucket is locked, so backups stay for its retention period",
        _ => "",
    };
    time_in_future(view).unwrap_or_else(|| {
        let message = format!("{name} succeeded{versions}");
        ConditionState::new(Status::True, reason::LAST_BACKUP_SUCCEEDED, message)
    })
}
