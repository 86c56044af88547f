//! Computes the parts of the status that concern backups and the restore.

use kube::ResourceExt;

use crate::clock;
use crate::cluster::plan::{bucket_check, next_backup};
use crate::cluster::view::View;
use crate::crd::conditions::{self, ConditionState, Status, reason};
use crate::crd::{LastBackup, RestoreStatus, StoreBackup, StoreClusterStatus};

pub(super) fn record(status: &mut StoreClusterStatus, view: &View) {
    status.next_backup_time = next_backup(view).map(clock::at);
    status.bucket_check = bucket_check(view);
    if let Some(last) = newest_success(&view.backups.all) {
        status.last_backup = Some(last);
    }
    if status.restore.is_none()
        && view.group.is_some()
        && let Some(restore) = &view.desired.restore
    {
        let revision = view
            .volumes()
            .find_map(|volume| volume.restored_revision)
            .or_else(|| {
                view.backups
                    .restore_source
                    .as_ref()?
                    .status
                    .as_ref()?
                    .revision
            });
        status.restore = Some(RestoreStatus {
            backup_name: restore.source_name().unwrap_or_default(),
            backup_revision: revision.unwrap_or_default(),
            time: clock::at(view.now),
        });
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
        return ConditionState::new(Status::Unknown, reason::WAITING_FOR_FIRST_BACKUP, message);
    };
    let name = last.name_any();
    if condition.status == "False" {
        let message = format!(
            "backup {name} failed: {}; see `kubectl describe stb {name}`",
            condition.message
        );
        return ConditionState::new(Status::False, reason::LAST_BACKUP_FAILED, message);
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
    ConditionState::new(
        Status::True,
        reason::LAST_BACKUP_SUCCEEDED,
        format!("{name} succeeded"),
    )
}
