//! Decides whether the file of a deleted StoreBackup goes with it, and removes it if so.
//!
//! A file goes only through the object that wrote it, and only if that was requested or if its
//! store lives and has a newer good backup. No deletion of objects alone removes the last one.
//!
//! The removal has a timeout, so a lost volume or node cannot block the deletion. A file that is
//! left behind is named in the event `FileRemains`. However late the operator is, it tries once
//! before it gives up.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;

use super::{read_cluster, read_others};
use crate::backup::build::{
    Inherited, REMOVE_CONTAINER, REMOVE_DEADLINE_SECS, build_remove_pod, remove_pod_names, removes,
};
use crate::backup::record;
use crate::clock;
use crate::cluster::build::backup::run_pod_name;
use crate::cluster::build::backup_file::BackupFile;
use crate::controller::Context;
use crate::crd::labels::{BACKUP_FINALIZER, DELETE_FILE_REQUEST};
use crate::crd::{BackupLocation, StoreBackup};
use crate::objects::{Objects, RequestError, is_owned_by, is_terminating};
use crate::pod_state::{self, Outcome};

/// After this time from the deletion of the object, a failed removal is not repeated.
const REMOVAL_TIMEOUT_SECS: i64 = 300;
/// Time for a command that deletes many backups to reach the newer ones too.
const SETTLE_SECS: i64 = 10;
/// Longest wait for the earlier deletions on a claim. No backup's deadline is longer.
const QUEUE_SECS: i64 = 86_400;

/// The progress of a removal.
pub(super) enum Removal {
    InProgress,
    /// Another pod needs the claim first.
    Queued,
    Done,
    /// The file must stay. The message names it, and the reason.
    Kept(String),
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
    let overdue = was_deleted(backup, REMOVAL_TIMEOUT_SECS);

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
            give_up(file, "timed out waiting for the backup pod to terminate")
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
        Some(pod) if pod_state::outcome(pod, REMOVE_CONTAINER).has_succeeded() => Removal::Done,
        _ if claim_gone => give_up(file, "the claim was deleted"),
        _ if let Some(why) = reason_to_keep(objects, backup, file, ctx).await? => {
            Removal::Kept(format!("{} was kept: {why}", describe(file)))
        }
        Some(pod) if overdue && has_had_its_time(pod) => give_up(file, &failure(pod)),
        Some(pod) if pod_state::has_terminated(pod) => Removal::InProgress,
        Some(_) => return Ok(Removal::InProgress),
        None if !is_requested(backup) && !was_deleted(backup, SETTLE_SECS) => Removal::InProgress,
        None if is_collecting_dependents(backup) && !overdue => Removal::InProgress,
        None if is_queued(objects, backup, file).await? => Removal::Queued,
        None => {
            let pod = new_remover(objects, backup, name, file.clone(), ctx).await?;
            let creating = ctx.memory.claims.create(objects, &pod);
            match Box::pin(creating).await {
                Err(error) if error.is_namespace_terminating() => match file {
                    // The claim is deleted with the namespace.
                    BackupFile::Claim(_) => Removal::Done,
                    BackupFile::Object { .. } => give_up(file, "the namespace is being deleted"),
                },
                Err(error) if overdue && error.is_refusal() => give_up(file, &error.to_string()),
                created => created?.map_or(Removal::Queued, |()| Removal::InProgress),
            }
        }
    };
    if let Some(pod) = &remover {
        objects.delete(pod).await?;
    }
    Ok(removal)
}

fn describe(file: &BackupFile) -> String {
    match file {
        BackupFile::Claim(BackupLocation { claim_name, path }) => format!("{path} on {claim_name}"),
        BackupFile::Object { .. } => file.uri(),
    }
}

fn give_up(file: &BackupFile, why: &str) -> Removal {
    Removal::Abandoned(format!("{} was not removed: {why}", describe(file)))
}

/// Whether retention or a user has asked for the removal of this very file.
fn is_requested(backup: &StoreBackup) -> bool {
    backup
        .annotations()
        .get(DELETE_FILE_REQUEST)
        .is_some_and(|value| value == "true")
}

async fn reason_to_keep(
    objects: &Objects<'_>,
    backup: &StoreBackup,
    file: &BackupFile,
    ctx: &Context,
) -> Result<Option<&'static str>, RequestError> {
    if !record::is_writer(backup, file) {
        return Ok(Some(
            "this StoreBackup was handed back, and did not write it",
        ));
    }
    if is_requested(backup) {
        return Ok(None);
    }
    let store = read_cluster(objects, backup, ctx).await?.ok();
    let Some((store, status)) =
        store.filter(|(store, status)| backup.is_of(&store.uid, status.cluster_id.as_deref()))
    else {
        return Ok(Some("its store is gone, or is being deleted"));
    };
    let now = clock::now().0.as_second();
    let is_replaced = read_others(objects, backup).await?.iter().any(|other| {
        other.is_good(now)
            && other.is_of(&store.uid, status.cluster_id.as_deref())
            && (other.status.as_ref().zip(backup.status.as_ref())).is_some_and(|(new, old)| {
                new.start_time > old.start_time && new.revision >= old.revision
            })
    });
    Ok((!is_replaced).then_some("its store has no newer successful backup"))
}

/// Whether the garbage collector would delete a new pod of this object, or take its owner away.
fn is_collecting_dependents(backup: &StoreBackup) -> bool {
    let mut finalizers = backup.finalizers().iter();
    finalizers.any(|name| name == "foregroundDeletion" || name == "orphan")
}

/// Whether an earlier deletion is to get the claim first.
async fn is_queued(
    objects: &Objects<'_>,
    backup: &StoreBackup,
    file: &BackupFile,
) -> Result<bool, RequestError> {
    let BackupFile::Claim(BackupLocation { claim_name, .. }) = file else {
        return Ok(false);
    };
    if was_deleted(backup, QUEUE_SECS) {
        return Ok(false);
    }
    let place = |b: &StoreBackup| (b.metadata.deletion_timestamp.clone(), b.name_any());
    let is_ahead = |other: &StoreBackup| {
        let location = other.status.as_ref().and_then(|s| s.location.as_ref());
        is_terminating(other)
            && other
                .finalizers()
                .iter()
                .any(|name| name == BACKUP_FINALIZER)
            && location.is_some_and(|location| location.claim_name == *claim_name)
            && place(other) < place(backup)
    };
    Ok(read_others(objects, backup).await?.iter().any(is_ahead))
}

/// Whether the object was deleted more than `secs` ago.
fn was_deleted(backup: &StoreBackup, secs: i64) -> bool {
    is_older(backup.metadata.deletion_timestamp.as_ref(), secs)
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
    match pod_state::outcome(remover, REMOVE_CONTAINER) {
        Outcome::Succeeded(exit) | Outcome::Failed(exit) => pod_state::termination_message(exit),
        Outcome::NoResult(why) | Outcome::Blocked(why) | Outcome::Unschedulable(why) => why,
        Outcome::InProgress => "the removal pod timed out".to_owned(),
    }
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
