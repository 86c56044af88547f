//! Computes the status of a StoreBackup. Pure.

use kube::{Resource, ResourceExt};

use super::build::Inherited;
use super::check;
use super::step::{BackupStep, Finding};
use super::view::View;
use crate::clock;
use crate::cluster::backup_claim;
use crate::cluster::build::backup_file::BackupFile;
use crate::crd::conditions::{self, ConditionState, SUCCEEDED, Status, backup_reason};
use crate::crd::labels::SOURCE_MEMBER_ANNOTATION;
use crate::crd::{ProofOutcome, StoreBackupStatus};
use crate::quantity::human;

/// The previous status, updated with the result of `step`.
pub(crate) fn compute(view: &View, step: &BackupStep) -> StoreBackupStatus {
    let generation = view.backup.meta().generation;
    let mut status = view.backup.status.clone().unwrap_or_default();
    let state = if view.backup.is_finished() {
        after_the_end(view, step, &mut status)
    } else {
        progress(view, step, &mut status)
    };
    status.size = status.size_bytes.map(human);
    if status.location.is_some() && status.sha256.is_some() {
        let uid = if view.backup.is_finished() && *step != BackupStep::DoubtFile {
            backup_claim::known_uid(&status, view.claim.as_ref())
        } else {
            backup_claim::present_uid(view.claim.as_ref())
        };
        status.claim_uid = Some(uid.to_owned());
    }

    // Earlier releases recorded only the UID.
    if let Ok(store) = &view.cluster
        && status.cluster_id.is_none()
        && status.cluster_uid.as_ref() == Some(&store.uid)
    {
        status.cluster_id.clone_from(&view.store.cluster_id);
    }
    if let Some(state) = state {
        let now = clock::at(view.now);
        status.observed_generation = generation;
        status.message = Some(state.message.clone());
        conditions::set(&mut status.conditions, SUCCEEDED, state, generation, &now);
    }
    status
}

fn progress(
    view: &View,
    step: &BackupStep,
    status: &mut StoreBackupStatus,
) -> Option<ConditionState> {
    let now = clock::at(view.now);
    let running = |message: &str| {
        let reason = if view.backup.has_started() {
            backup_reason::RUNNING
        } else {
            backup_reason::PENDING
        };
        ConditionState::new(Status::Unknown, reason, message)
    };
    // Read from the pod, which may have been created by a pass that could not write the status.
    if let Some(pod) = view.pod.as_ref().filter(|_| view.backup.has_started()) {
        status.member = pod.annotations().get(SOURCE_MEMBER_ANNOTATION).cloned();
    }
    Some(match step {
        BackupStep::Done
        | BackupStep::DeletePod
        | BackupStep::Pause
        | BackupStep::ScheduleCheck
        | BackupStep::DoubtFile
        | BackupStep::Checked(_)
        | BackupStep::BeginProof
        | BackupStep::Proved(_) => return None,
        BackupStep::Wait { message } => running(message),
        BackupStep::Begin { cluster_uid, file } => {
            status.start_time = Some(now);
            status.cluster_uid = Some(cluster_uid.clone());
            file.record(status);
            let store = view.cluster.as_ref().ok();
            status.pod_settings = store.map(|c| serde_json::json!(Inherited::of(c)));
            status.encryption = store.and_then(|c| c.backup.as_ref()?.encryption.clone());
            let message = "the backup has started";
            ConditionState::new(Status::Unknown, backup_reason::RUNNING, message)
        }
        BackupStep::CreatePod(_) => {
            status.next_attempt_time = None;
            running("the backup pod was created")
        }
        BackupStep::Retry { message, at } => {
            status.failed_attempts += 1;
            status.next_attempt_time = Some(clock::at(*at));
            running(&format!(
                "attempt {} failed: {message}",
                status.failed_attempts
            ))
        }
        BackupStep::Complete(report) => {
            status.completion_time = Some(now);
            status.snapshot_time.clone_from(&report.snapshot_time);
            status.revision = Some(report.revision);
            status.total_keys = Some(report.total_keys);
            status.size_bytes = Some(report.size_bytes);
            status.sha256 = Some(report.sha256.clone());
            status.witness.clone_from(&report.witness);
            of_file(view, status, &Finding::Present)
        }
        BackupStep::Recover { record, finding } => {
            *status = StoreBackupStatus {
                handed_back: true,
                file_unconfirmed: record.location.is_some()
                    && matches!(finding, Finding::Unknown(_)),
                conditions: std::mem::take(&mut status.conditions),
                next_check_time: Some(clock::at(match finding {
                    Finding::Unknown(_) => view.now,
                    Finding::Present | Finding::Missing(_) => check::next_time(view),
                })),
                ..*record.clone()
            };
            of_file(view, status, finding)
        }
        BackupStep::Fail { reason, message } => {
            status.completion_time = Some(now);
            status.next_attempt_time = None;
            ConditionState::new(Status::False, reason, message)
        }
    })
}

/// Only a check or a proof of its file changes a finished backup.
fn after_the_end(
    view: &View,
    step: &BackupStep,
    status: &mut StoreBackupStatus,
) -> Option<ConditionState> {
    if matches!(step, BackupStep::ScheduleCheck | BackupStep::Checked(_)) {
        status.next_check_time = Some(clock::at(check::next_time(view)));
    }
    if let BackupStep::Checked(finding) = step {
        status.file_unconfirmed &= matches!(finding, Finding::Unknown(_));
        if status.file_unconfirmed {
            status.next_check_time = Some(clock::at(view.now + check::NEWEST_INTERVAL_SECS));
        }
    }

    match step {
        BackupStep::DoubtFile => {
            status.file_unconfirmed = true;
            status.next_check_time = Some(clock::at(view.now));

            let finding = Finding::Unknown("its claim was deleted or replaced".to_owned());
            (!view.backup.is_missing()).then(|| of_file(view, status, &finding))
        }
        BackupStep::BeginProof => {
            status.verify_start_time = Some(clock::at(view.now));
            None
        }
        BackupStep::Proved(proof) => {
            status.verify_start_time = None;
            status.verified = Some(proof.clone());

            // Somebody has put the file back.
            let is_back = view.backup.is_missing() && proof.outcome == ProofOutcome::Passed;
            is_back.then(|| of_file(view, status, &Finding::Present))
        }
        BackupStep::Checked(Finding::Unknown(_)) if view.backup.outcome() == Some(false) => None,
        BackupStep::Checked(finding) => Some(of_file(view, status, finding)),
        _ => None,
    }
}

/// The condition of a backup whose file was written.
fn of_file(view: &View, status: &StoreBackupStatus, finding: &Finding) -> ConditionState {
    let saved = format!(
        "saved revision {} ({}){}, hash verified",
        status.revision.unwrap_or_default(),
        human(status.size_bytes.unwrap_or_default()),
        (view.backup.survivor()).map_or("", |_| " without a quorum"),
    );
    let message = match finding {
        Finding::Present => saved,
        Finding::Unknown(why) => format!("{saved}; the file was not checked: {why}"),
        Finding::Missing(what) => {
            let uri = BackupFile::recorded(status).map(|file| file.uri());
            let message = format!("its file {} {what}", uri.unwrap_or_default());
            return ConditionState::new(Status::False, backup_reason::FILE_MISSING, message);
        }
    };
    ConditionState::new(Status::True, backup_reason::COMPLETED, message)
}
