//! Removes the file of a StoreBackup that is being deleted.
//!
//! The removal has a timeout, so a lost volume or node cannot block the deletion. A file that is
//! left behind is named in the event `FileRemains`.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;

use super::build::{REMOVE_CONTAINER, build_remove_pod, remove_pod_names, removes, run_pod_name};
use super::read_cluster;
use crate::cluster::build::settings::PodSettings;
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
    // The location is recorded before any pod is created, so without one there is no file.
    let Some(location) = backup.status.as_ref().and_then(|s| s.location.as_ref()) else {
        return Ok(Removal::Done);
    };
    let give_up = |why: &str| {
        let BackupLocation { claim_name, path } = location;
        Removal::Abandoned(format!("{path} on {claim_name} was not removed: {why}"))
    };
    let since = backup
        .metadata
        .deletion_timestamp
        .as_ref()
        .map_or(0, |t| t.0.as_second());
    let overdue = clock::now().0.as_second() > since + REMOVAL_TIMEOUT_SECS;

    // Stop the backup pod first, or it could write the file again.
    let writer = objects
        .get::<Pod>(&run_pod_name(&backup.name_any()))
        .await?;
    if let Some(pod) = writer.filter(|pod| is_owned_by(pod, &backup.uid().unwrap_or_default())) {
        objects.delete(&pod).await?;
        return Ok(if overdue {
            give_up("timed out waiting for the backup pod to terminate")
        } else {
            Removal::InProgress
        });
    }
    let claim = objects
        .get::<PersistentVolumeClaim>(&location.claim_name)
        .await?;
    let claim_gone = claim.is_none_or(|claim| is_terminating(&claim));
    let (name, remover) = find_remover(objects, backup, location).await?;
    let removal = match &remover {
        Some(pod) if pod_state::has_succeeded(pod, REMOVE_CONTAINER) => Removal::Done,
        _ if claim_gone => give_up("the claim was deleted"),
        Some(pod) if overdue => {
            give_up(&pod_state::problem(pod).unwrap_or("the removal pod timed out".to_owned()))
        }
        Some(pod) if pod_state::has_terminated(pod) => Removal::InProgress,
        Some(_) => return Ok(Removal::InProgress),
        None if overdue => give_up("timed out before a removal pod was created"),
        None => {
            let settings = pod_settings(objects, backup, ctx).await?;
            let pod = build_remove_pod(backup, name, location, &settings, &ctx.settings);
            match objects.create(&pod).await {
                // The claim is deleted with the namespace.
                Err(error) if error.is_namespace_terminating() => Removal::Done,
                created => created.map(|()| Removal::InProgress)?,
            }
        }
    };
    if let Some(pod) = &remover {
        objects.delete(pod).await?;
    }
    Ok(removal)
}

/// A name for a new removal pod, and the existing removal pod, if any.
async fn find_remover(
    objects: &Objects<'_>,
    backup: &StoreBackup,
    location: &BackupLocation,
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
            .find(|pod| removes(pod, location)),
    ))
}

/// The store's current backup settings or, if the store is gone, those recorded in the backup. Only
/// the user that wrote the file may remove it.
async fn pod_settings(
    objects: &Objects<'_>,
    backup: &StoreBackup,
    ctx: &Context,
) -> Result<PodSettings, RequestError> {
    let status = backup.status.clone().unwrap_or_default();
    let recorded = status
        .pod_settings
        .and_then(|value| serde_json::from_value(value).ok());
    Ok(match read_cluster(objects, backup, ctx).await? {
        Ok((cluster, _))
            if recorded.is_none() || status.cluster_uid.as_ref() == Some(&cluster.uid) =>
        {
            cluster.backup_pod()
        }
        _ => recorded.unwrap_or_default(),
    })
}
