//! Computes the status of a StoreBackup. Pure.

use kube::{Resource, ResourceExt};

use super::build::{Inherited, MEMBER_ANNOTATION};
use super::plan::{BackupStep, View};
use crate::clock;
use crate::crd::StoreBackupStatus;
use crate::crd::conditions::{self, ConditionState, SUCCEEDED, Status, backup_reason};
use crate::quantity::human;

/// The previous status, updated with the result of `step`.
pub fn compute(view: &View, step: &BackupStep) -> StoreBackupStatus {
    let now = clock::at(view.now);
    let generation = view.backup.meta().generation;
    let mut status = view.backup.status.clone().unwrap_or_default();
    status.size = status.size_bytes.map(human);
    let state = match step {
        BackupStep::Done | BackupStep::DeletePod => return status,
        BackupStep::Wait { message } => {
            let started = status.start_time.is_some();
            let reason = if started {
                backup_reason::RUNNING
            } else {
                backup_reason::PENDING
            };
            ConditionState::new(Status::Unknown, reason, message)
        }
        BackupStep::Begin { cluster_uid, file } => {
            status.start_time = Some(now.clone());
            status.cluster_uid = Some(cluster_uid.clone());
            file.record(&mut status);
            status.pod_settings = view
                .cluster
                .as_ref()
                .ok()
                .map(|c| serde_json::json!(Inherited::of(c)));
            ConditionState::new(
                Status::Unknown,
                backup_reason::RUNNING,
                "the backup has started",
            )
        }
        BackupStep::CreatePod(_) => ConditionState::new(
            Status::Unknown,
            backup_reason::RUNNING,
            "the backup pod was created",
        ),
        BackupStep::Retry { message } => {
            status.failed_attempts += 1;
            let message = format!("attempt {} failed: {message}", status.failed_attempts);
            ConditionState::new(Status::Unknown, backup_reason::RUNNING, message)
        }
        BackupStep::Complete(report) => {
            status.completion_time = Some(now.clone());
            status.revision = Some(report.revision);
            status.total_keys = Some(report.total_keys);
            status.size_bytes = Some(report.size_bytes);
            status.sha256 = Some(report.sha256.clone());
            let size = human(report.size_bytes);
            let message = format!("saved revision {} ({size}), hash verified", report.revision);
            status.size = Some(size);
            ConditionState::new(Status::True, backup_reason::COMPLETED, message)
        }
        BackupStep::Fail { reason, message } => {
            status.completion_time = Some(now.clone());
            ConditionState::new(Status::False, reason, message)
        }
    };
    // Read from the pod, which may have been created by a pass that could not write the status.
    if let Some(pod) = view.pod.as_ref().filter(|_| view.backup.has_started()) {
        status.member = pod.annotations().get(MEMBER_ANNOTATION).cloned();
    }
    status.observed_generation = generation;
    status.message = Some(state.message.clone());
    conditions::set(&mut status.conditions, SUCCEEDED, state, generation, &now);
    status
}
