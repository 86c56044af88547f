//! Plans the checks that a successful backup's file still exists. Pure.
//!
//! ```text
//! the check is due -> a pod looks for the file -> the status records it -> the pod is deleted
//! ```
//!
//! A check uses the store's current settings where they reach the file, and otherwise those with
//! which the operator wrote it. It never uses those of a record, which users can edit.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::build::{FIND_CONTAINER, build_find_pod};
use super::record;
use super::step::{BackupStep, Finding};
use super::view::View;
use crate::agent::MISSING;
use crate::cluster::backup_claim;
use crate::cluster::build::backup_file::BackupFile;
use crate::cluster::desired::{Desired, Destination};
use crate::crd::StoreBackupStatus;
use crate::objects::{is_owned_by, is_terminating};
use crate::pod_state;

/// Interval for a running store's newest backup in a bucket.
pub(crate) const NEWEST_INTERVAL_SECS: i64 = 900;
/// Longest interval for all other backups.
const INTERVAL_SECS: i64 = 86_400;
/// Time that a pod gets to look for a file.
pub(crate) const TIMEOUT_SECS: i64 = 300;

/// The step that a deleted or replaced claim calls for.
pub(super) fn follow_claim(view: &View, status: &StoreBackupStatus) -> Option<BackupStep> {
    // An older CRD drops this field. The daily check then notices the loss.
    status.claim_uid.as_ref()?;

    if backup_claim::has_changed(status, view.claim.as_ref()) {
        return Some(BackupStep::DoubtFile);
    }
    let is_news = status.file_unconfirmed || !view.backup.is_missing();
    lost_claim(view, status)
        .filter(|_| is_news)
        .map(BackupStep::Checked)
}

/// The finding for a file whose claim no pod can mount.
pub(super) fn lost_claim(view: &View, status: &StoreBackupStatus) -> Option<Finding> {
    let is_lost = status.location.is_some() && backup_claim::is_gone(view.claim.as_ref());
    is_lost.then(|| Finding::Missing("is gone with its claim".to_owned()))
}

/// The next step for a finished backup.
pub(super) fn plan(view: &View, status: &StoreBackupStatus) -> BackupStep {
    let file = BackupFile::recorded(status).filter(|_| status.sha256.is_some());
    let next = status.next_check_time.as_ref().map(|t| t.0.as_second());
    let is_due = next.is_some_and(|next| next <= view.now || next > view.now + interval(view));
    let is_finder = |pod: &Pod| pod_state::container(pod, FIND_CONTAINER).is_some();
    if own_pod(view).is_some_and(|pod| !(is_due && is_finder(pod))) {
        return BackupStep::DeletePod;
    }
    match file {
        Some(_) if next.is_none() => BackupStep::ScheduleCheck,
        Some(file) if is_due && (own_pod(view).is_some() || access(view, &file).is_some()) => {
            look(view, &file, status).map_or_else(|step| step, BackupStep::Checked)
        }
        _ => BackupStep::Done,
    }
}

/// The finding, or the step that leads to one.
#[expect(clippy::result_large_err, reason = "a pass calls it once")]
pub(super) fn look(
    view: &View,
    file: &BackupFile,
    status: &StoreBackupStatus,
) -> Result<Finding, BackupStep> {
    let waiting = || BackupStep::Wait {
        message: format!("looking for {}", file.uri()),
    };
    if let Some(finding) = lost_claim(view, status) {
        return Ok(finding);
    }
    if let Some(pod) = own_pod(view) {
        return finding(pod, status, view.now).ok_or_else(waiting);
    }
    match (access(view, file), &view.pod) {
        (None, _) => Ok(Finding::Unknown(
            "no active store of that name writes its backups there".to_owned(),
        )),
        (_, Some(pod)) if is_terminating(pod) => Err(waiting()),
        (_, Some(pod)) => Ok(Finding::Unknown(format!(
            "Pod {} belongs to another owner",
            pod.name_any()
        ))),
        (Some(store), None) => {
            let pod = build_find_pod(&view.backup, &file.clone().with_access_of(store), store);
            Err(BackupStep::CreatePod(Box::new(pod)))
        }
    }
}

/// The time of the check that follows one made now.
pub(super) fn next_time(view: &View) -> i64 {
    let interval = interval(view);
    view.now + interval - offset(view, 0, interval / 2)
}

/// When a check asks again for a claim that is in use. All files of a claim may be due at once, so
/// they ask ever more seldom, and a new backup soon gets its turn.
pub(crate) fn pause_for_claim(view: &View) -> Duration {
    let status = view.backup.status.as_ref();
    let due = status.and_then(|status| status.next_check_time.as_ref());
    let waited = due.map_or(0, |time| view.now - time.0.as_second());
    let longest = (waited / 2).clamp(5, TIMEOUT_SECS);
    Duration::from_secs(2 + offset(view, view.now, longest).unsigned_abs())
}

/// A number below `limit`. It spreads the checks of backups that were first seen together, as after
/// an upgrade.
fn offset(view: &View, seed: i64, limit: i64) -> i64 {
    let uid = view.backup.uid().unwrap_or_default();
    (uid.bytes()).fold(seed, |sum, byte| (sum * 31 + i64::from(byte)) % limit)
}

fn interval(view: &View) -> i64 {
    let status = view.backup.status.as_ref();
    let ended = status.and_then(|s| s.completion_time.as_ref());
    let last = view.store.last_backup.as_ref();
    // The store's status names a new backup a moment after it has succeeded.
    let is_newest = last.is_some_and(|last| last.name == view.backup.name_any())
        || ended.is_some_and(|time| (view.now - time.0.as_second()).abs() < NEWEST_INTERVAL_SECS);
    match &view.cluster {
        Ok(store) if is_newest && store.replicas > 0 && store.bucket().is_some() => {
            NEWEST_INTERVAL_SECS
        }
        _ => INTERVAL_SECS,
    }
}

fn own_pod(view: &View) -> Option<&Pod> {
    let uid = view.backup.uid().unwrap_or_default();
    view.pod
        .as_ref()
        .filter(|pod| is_owned_by(*pod, &uid) && !is_terminating(*pod))
}

/// The store, if its settings reach the file, or if the operator itself has recorded where that is.
pub(super) fn access<'a>(view: &'a View, file: &BackupFile) -> Option<&'a Desired> {
    let store = view.cluster.as_ref().ok().filter(|store| !store.paused)?;
    if record::is_writer(&view.backup, file) && view.backup.is_finished() {
        return Some(store);
    }

    let reaches = match (&store.backup.as_ref()?.destination, file) {
        (Destination::Claim(claim, _), BackupFile::Claim(location)) => {
            *claim == location.claim_name
        }
        (Destination::Bucket(current), BackupFile::Object { bucket, .. }) => {
            current.is_same_bucket(bucket)
        }
        _ => false,
    };
    reaches.then_some(store)
}

fn finding(pod: &Pod, status: &StoreBackupStatus, now: i64) -> Option<Finding> {
    let result = pod_state::outcome_within(pod, FIND_CONTAINER, TIMEOUT_SECS, now).result()?;
    Some(match result {
        Ok(report) if let Ok(length) = report.parse::<i64>() => match status.size_bytes {
            Some(written) if written != length => {
                Finding::Missing(format!("has {length} bytes instead of {written}"))
            }
            _ => Finding::Present,
        },
        Ok(report) if report == MISSING => Finding::Missing("does not exist".to_owned()),
        Ok(message) | Err(message) => Finding::Unknown(message),
    })
}
