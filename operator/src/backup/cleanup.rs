//! Removes the file of a StoreBackup that is being deleted.
//!
//! The removal has a timeout, so a lost volume or node cannot block the deletion. A file that is
//! left behind is named in the event `FileRemains`. However late the operator is, it tries once
//! before it gives up.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;

use super::build::{
    Inherited, REMOVE_CONTAINER, REMOVE_DEADLINE_SECS, build_remove_pod, remove_pod_names, removes,
    run_pod_name,
};
use super::read_cluster;
use crate::cluster::apply::create_helper;
use crate::cluster::build::backup_file::BackupFile;
use crate::context::Context;
use crate::crd::{BackupLocation, StoreBackup};
use crate::objects::{Objects, RequestError, is_owned_by, is_terminating};
use crate::{clock, pod_state};

/// Time from the deletion of the object until the removal of its file is abandoned.
const REMOVAL_TIMEOUT_SECS: i64 = 300;

/// The progress of a removal.
pub(super) enum Removal {
    InProgress,
    Done,
    /// The message names the file that remains, and the cause.
    Abandoned(String),
}

/// Takes the next step of the removal.
pub(super) async fn cleanup(
    objects: &Objects<'_>,
    backup: &StoreBackup,
    ctx: &Context,
) -> Result<Removal, RequestError> {
    // The file is recorded before any pod is created, so without a record there is none.
    let Some(file) = &backup.status.as_ref().and_then(BackupFile::recorded) else {
        return Ok(Removal::Done);
    };
    let give_up = |why: &str| {
        let file = match file {
            BackupFile::Claim(BackupLocation { claim_name, path }) => {
                format!("{path} on {claim_name}")
            }
            BackupFile::Object { .. } => file.uri(),
        };
        Removal::Abandoned(format!("{file} was not removed: {why}"))
    };
    let overdue = is_older(
        backup.metadata.deletion_timestamp.as_ref(),
        REMOVAL_TIMEOUT_SECS,
    );

    // Stop the backup pod first, or it could write the file again.
    let writer = objects
        .get::<Pod>(&run_pod_name(&backup.name_any()))
        .await?;
    if let Some(pod) = writer.filter(|pod| is_owned_by(pod, &backup.uid().unwrap_or_default())) {
        objects.delete(&pod).await?;
        let is_stuck = is_older(
            pod.metadata.deletion_timestamp.as_ref(),
            REMOVE_DEADLINE_SECS,
        );
        return Ok(if overdue && is_stuck {
            give_up("timed out waiting for the backup pod to terminate")
        } else {
            Removal::InProgress
        });
    }
    let claim_gone = match file {
        BackupFile::Claim(location) => objects
            .get::<PersistentVolumeClaim>(&location.claim_name)
            .await?
            .is_none_or(|claim| is_terminating(&claim)),
        BackupFile::Object { .. } => false,
    };
    let (name, remover) = find_remover(objects, backup, file).await?;
    let removal = match &remover {
        Some(pod) if pod_state::has_succeeded(pod, REMOVE_CONTAINER) => Removal::Done,
        _ if claim_gone => give_up("the claim was deleted"),
        Some(pod) if overdue && has_had_its_time(pod) => give_up(&failure(pod)),
        Some(pod) if pod_state::has_terminated(pod) => Removal::InProgress,
        Some(_) => return Ok(Removal::InProgress),
        None => {
            let pod = new_remover(objects, backup, name, file.clone(), ctx).await?;
            match create_helper(objects, &pod).await {
                Err(error) if error.is_namespace_terminating() => match file {
                    // The claim is deleted with the namespace.
                    BackupFile::Claim(_) => Removal::Done,
                    BackupFile::Object { .. } => give_up("the namespace is being deleted"),
                },
                Err(error) if overdue && error.is_refusal() => give_up(&error.to_string()),
                created => created.map(|()| Removal::InProgress)?,
            }
        }
    };
    if let Some(pod) = &remover {
        objects.delete(pod).await?;
    }
    Ok(removal)
}

fn is_older(time: Option<&Time>, secs: i64) -> bool {
    time.is_some_and(|time| clock::now().0.as_second() > time.0.as_second() + secs)
}

fn has_had_its_time(remover: &Pod) -> bool {
    pod_state::has_terminated(remover)
        || is_older(
            remover.metadata.creation_timestamp.as_ref(),
            REMOVE_DEADLINE_SECS,
        )
}

fn failure(remover: &Pod) -> String {
    pod_state::exit(remover, REMOVE_CONTAINER)
        .map(pod_state::termination_message)
        .or_else(|| pod_state::problem(remover))
        .unwrap_or_else(|| "the removal pod timed out".to_owned())
}

/// A name for a new removal pod, and the existing removal pod, if any.
async fn find_remover(
    objects: &Objects<'_>,
    backup: &StoreBackup,
    file: &BackupFile,
) -> Result<(String, Option<Pod>), RequestError> {
    let [usual, spare] = remove_pod_names(backup);
    let (first, second) = (
        objects.get::<Pod>(&usual).await?,
        objects.get::<Pod>(&spare).await?,
    );
    let name = if first.is_none() { usual } else { spare };
    Ok((
        name,
        first
            .into_iter()
            .chain(second)
            .find(|pod| removes(pod, file)),
    ))
}

/// A removal pod with the store's current settings or, if the store is gone, those recorded in the
/// backup. Only the user that wrote the file may remove it.
async fn new_remover(
    objects: &Objects<'_>,
    backup: &StoreBackup,
    name: String,
    file: BackupFile,
    ctx: &Context,
) -> Result<Pod, RequestError> {
    let status = backup.status.clone().unwrap_or_default();
    let recorded = status
        .pod_settings
        .and_then(|value| serde_json::from_value(value).ok());
    let (file, inherited) = match read_cluster(objects, backup, ctx).await? {
        Ok((cluster, _))
            if recorded.is_none() || status.cluster_uid.as_ref() == Some(&cluster.uid) =>
        {
            (file.with_access_of(&cluster), Inherited::of(&cluster))
        }
        _ => (file, recorded.unwrap_or_default()),
    };
    Ok(build_remove_pod(
        backup,
        name,
        &file,
        &inherited,
        &ctx.settings,
    ))
}
