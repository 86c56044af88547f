//! Deletes the StoreBackups, Secrets and claims of a deleted store, once its folders are erased.

use anyhow::{Result, ensure};
use ballast_operator_core::cluster::build::backup_file::BackupFile;
use ballast_operator_core::crd::StoreBackup;
use ballast_operator_core::crd::labels::{BACKUP_FINALIZER, DELETE_FILE_REQUEST};
use ballast_operator_core::objects::{Kind, RequestError, is_terminating};
use ballast_text::counted;
use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use serde_json::json;

use super::leftovers::{Leftovers, file_of, to_erase};
use crate::session::{Progress, Session};

/// Goes on after an object that cannot be deleted, and then fails with all such objects.
pub(super) async fn remove(session: &Session<'_>, left: &Leftovers) -> Result<()> {
    let mut failures = Vec::new();

    let mut backups = Vec::new();
    for backup in to_erase(&left.backups) {
        match delete_with_file(session, backup).await {
            Ok(()) => backups.push(backup),
            Err(error) => failures.push(error.to_string()),
        }
    }
    delete_all(session, to_erase(&left.secrets), &mut failures).await;
    let claims = delete_all(session, to_erase(&left.claims), &mut failures).await;

    // The operator has to remove a file only from a claim that stays.
    let mut staying = session.objects.list::<PersistentVolumeClaim>("").await?;
    staying.retain(|claim| !is_terminating(claim));
    let needs_operator = |backup: &StoreBackup| match file_of(backup) {
        Some(BackupFile::Claim(file)) => staying
            .iter()
            .any(|claim| claim.name_any() == file.claim_name),
        _ => false,
    };
    let progress = async || {
        let backups = remaining(session, &backups).await?;
        for backup in backups.iter().filter(|backup| !needs_operator(backup)) {
            let (objects, read) = (&session.objects, &backup.metadata);
            (objects.set_finalizer::<StoreBackup>(read, BACKUP_FINALIZER, false)).await?;
        }

        let claims = remaining(session, &claims).await?;
        Ok(match (backups.len(), claims.len()) {
            (0, 0) => Progress::Done(String::new()),
            (backups, claims) => Progress::Waiting(format!(
                "waiting for the deletion of {} and {}",
                counted(backups, "StoreBackup"),
                counted(claims, "PVC")
            )),
        })
    };
    if let Err(error) = session.wait(progress).await {
        failures.push(error.to_string());
    }

    for backup in backups.iter().filter(|backup| needs_operator(backup)) {
        failures.extend(remaining_file(session, backup).await);
    }
    ensure!(
        failures.is_empty(),
        "a part of {} was not erased:\n  {}",
        left.store,
        failures.join("\n  ")
    );
    Ok(())
}

async fn delete_with_file(session: &Session<'_>, backup: &StoreBackup) -> Result<(), RequestError> {
    // With its UID, the request cannot reach a later object of the same name.
    let annotations = json!({ DELETE_FILE_REQUEST: "true" });
    let request = json!({ "metadata": { "uid": backup.uid(), "annotations": annotations } });
    match session
        .patch::<StoreBackup>(&backup.name_any(), request)
        .await
    {
        Ok(annotated) => session.objects.delete(&annotated).await,
        Err(error) if error.is_stale() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns the objects whose deletion was accepted.
async fn delete_all<'a, K: Kind + 'a>(
    session: &Session<'_>,
    objects: impl Iterator<Item = &'a K>,
    failures: &mut Vec<String>,
) -> Vec<&'a K> {
    let mut deleted = Vec::new();
    for object in objects {
        match session.objects.delete(object).await {
            Ok(()) => deleted.push(object),
            Err(error) => failures.push(error.to_string()),
        }
    }
    deleted
}

/// The deleted objects that still exist, as they are now.
async fn remaining<K: Kind>(session: &Session<'_>, deleted: &[&K]) -> Result<Vec<K>> {
    if deleted.is_empty() {
        return Ok(Vec::new());
    }
    let mut live = session.objects.list::<K>("").await?;
    live.retain(|live| deleted.iter().any(|object| object.uid() == live.uid()));
    Ok(live)
}

/// The operator gives up on a file after a while, and says so only in an event.
async fn remaining_file(session: &Session<'_>, backup: &StoreBackup) -> Option<String> {
    let events = match session.objects.events(&backup.uid()?).await {
        Ok(events) => events,
        Err(error) => {
            let uri = file_of(backup)?.uri();
            return Some(format!("{uri} may remain: {error}"));
        }
    };
    let mut events = events.into_iter();
    events
        .find(|event| event.reason.as_deref() == Some("FileRemains"))?
        .message
}
