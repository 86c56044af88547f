//! Plans the restore of a backup or an archive onto a new store's volume, before its first pod.
//!
//! ```text
//! backup succeeded -> a pod restores the volume -> the claim is annotated -> the pod is deleted
//! ```

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::questions::may_create;
use super::{ReasonExt, Step, blocker};
use crate::agent::EXIT_NOT_EMPTY;
use crate::cluster::build::archive::{ArchiveRestore, build_archive_restore_pod};
use crate::cluster::build::backup_file::BackupFile;
use crate::cluster::build::helper::{Helper, RestoreSource, build_restore_pod};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::ownership::presence;
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::Reason;
use crate::crd::labels::HASH_ANNOTATION;
use crate::crd::{ArchiveSource, BackupRef, BucketStorage, RestoreSpec, StoreBackup, conditions};
use crate::objects::{is_owned_by, is_terminating};
use crate::pod_state::{self, Outcome};

const DELETE_POD: Step = Step::DeleteHelper(Helper::Restore);

pub(super) fn plan(view: &View) -> Option<Step> {
    let pod = view.backups.restore_pod.as_deref();
    let pod_presence = presence(&view.desired, pod, |_| true);

    // Nothing is restored once the store has run, or the user has removed `bootstrap` to keep what
    // the volume holds.
    let Some(spec) = view.desired.restore.as_ref().filter(|_| !view.has_run()) else {
        return pod_presence.is_usable().then_some(DELETE_POD);
    };

    // A restore must not write to a volume that a member's pod uses.
    let slot = view.slots.get(&Ordinal::FIRST);
    if slot.is_some_and(|slot| slot.pod.is_some()) {
        return None;
    }

    let unrestored = slot
        .and_then(Slot::usable_volume)
        .filter(|volume| volume.restored_revision.is_none());
    let start = start_or_wait(view, spec);

    let Some(pod) = pod else {
        let volume = unrestored?;
        // This store has never run, so a cluster ID on the claim is that of an earlier store.
        if volume.marks.cluster_id.is_some() {
            return Some(not_empty(view, &volume.name));
        }
        return may_create(view).then_some(start);
    };

    if let Some(wait) = blocker(pod_presence, "Pod", || pod.name_any()) {
        return Some(wait);
    }
    match unrestored {
        Some(volume) if is_owned_by(pod, &view.desired.uid) => {
            Some(track_pod(view, &volume.name, pod, &start))
        }
        // The pod's work is recorded, or an earlier StoreCluster has left the pod, or the claim is
        // being deleted and the pod would hold that up.
        _ => Some(DELETE_POD),
    }
}

/// The step that creates the restore pod, or the wait for its source.
fn start_or_wait(view: &View, spec: &RestoreSpec) -> Step {
    match &spec.archive {
        Some(source) => match locate(view, source) {
            Ok(restore) => Step::RestoreArchive(Box::new(restore)),
            Err(why) => Reason::InvalidSpec.wait(format!("bootstrap.restore.archive: {why}")),
        },
        None => match resolve(view, spec, view.backups.restore_source.as_deref()) {
            Ok(source) => Step::RestorePod(Box::new(source)),
            Err(why) => Reason::RestoreSourceNotReady.wait(format!("{why}; see `kubectl get stb`")),
        },
    }
}

/// The bucket and the folder in which to look for the archive, or why `source` names none.
pub(super) fn locate(view: &View, source: &ArchiveSource) -> Result<ArchiveRestore, String> {
    let desired = &view.desired;

    let bucket = match &source.storage {
        Some(storage) => BucketStorage::bucket(storage),
        None => (desired.backup.as_ref()).and_then(|backup| backup.archive_bucket.clone()),
    };
    let bucket = bucket.ok_or("it has no storage, and spec.backup names no bucket")?;

    let folder = if let Some(named) = &source.folder {
        // The folder may be given as a URL. One that keeps its scheme is in another bucket.
        let key = bucket.plain_key(named);
        if key.contains("://") {
            return Err(format!("the folder {key} is not in {}", bucket.root()));
        }
        key.to_owned()
    } else {
        // This folder holds the archives of all stores that have had the name.
        let namespace = (source.store_namespace.as_ref()).unwrap_or(&desired.namespace);
        let name = source.store_name.as_ref().unwrap_or(&desired.name);
        bucket.key(&format!("{namespace}/{name}"))
    };

    Ok(ArchiveRestore {
        bucket,
        folder,
        source: source.clone(),
    })
}

/// Whether the first member may start: its claim is restored, and the restore pod is gone.
pub(super) fn is_done(view: &View) -> bool {
    let is_restored = view
        .volumes()
        .any(|volume| volume.restored_revision.is_some());
    is_restored && view.backups.restore_pod.is_none()
}

/// Records the restore pod's success, has the pod replaced, or says what it is doing. `start` is
/// what the planner would do now if there were no pod.
fn track_pod(view: &View, claim: &str, pod: &Pod, start: &Step) -> Step {
    let outcome = pod_state::outcome(pod, Helper::Restore.name());
    if outcome.has_succeeded() {
        return Step::RecordRestore;
    }

    // A pod that is stuck gets the present settings, which may cure it. A running restore may
    // finish, even if its backup was deleted meanwhile.
    let is_running = pod_state::phase(pod) == "Running" && !matches!(outcome, Outcome::Failed(_));
    let is_stuck_and_outdated = !is_running && !is_current(view, claim, pod, start);
    if pod_state::has_terminated(pod) || is_stuck_and_outdated {
        return DELETE_POD;
    }

    match outcome {
        Outcome::Failed(exit) if exit.exit_code == i32::from(EXIT_NOT_EMPTY) => {
            not_empty(view, claim)
        }
        Outcome::Unschedulable(why) => Reason::Restoring.wait(why),
        _ if let Some(why) = pod_state::failure(pod) => {
            let advice = advice_on_former_bucket(view, view.backups.restore_source.as_deref());
            Reason::PodFailing.wait(why + &advice.unwrap_or_default())
        }
        _ => Reason::Restoring.wait(format!(
            "restoring the backup to the data volume in pod {}",
            pod.name_any()
        )),
    }
}

/// Continues the error of a restore whose backup was written with other settings than the store
/// has now. The Secret that it names may be gone, or may hold another bucket's credentials.
pub(super) fn advice_on_former_bucket(view: &View, backup: Option<&StoreBackup>) -> Option<String> {
    let artifact = backup?.status.as_ref()?.artifact.as_ref()?;
    let bucket = artifact.bucket()?;
    (view.desired.bucket() != Some(&bucket)).then(|| {
        format!(
            "; if the backup's bucket refuses the restore, put credentials for it into a Secret, \
             and restore with --from {} --credentials-secret SECRET, and with --endpoint and \
             --region if those have changed",
            artifact.uri
        )
    })
}

/// Whether `start` would create the same pod again. It creates none if it is a wait.
fn is_current(view: &View, claim: &str, pod: &Pod, start: &Step) -> bool {
    let wanted = match start {
        Step::RestorePod(source) => build_restore_pod(view, claim, source),
        Step::RestoreArchive(restore) => build_archive_restore_pod(view, claim, restore),
        _ => return false,
    };
    wanted.annotations().get(HASH_ANNOTATION) == pod.annotations().get(HASH_ANNOTATION)
}

fn not_empty(view: &View, claim: &str) -> Step {
    Reason::VolumeNotEmpty.wait(format!(
        "volume {claim} holds an earlier store and nothing was restored: to go on with its data, \
         remove spec.bootstrap with `kubectl edit stc {}`; to get the backup instead, restore under \
         another name, or delete that store's claims and lose their data",
        view.desired.name
    ))
}

/// The file to restore, or why it is unavailable. `backup` is the StoreBackup that `spec` names, if
/// that exists. A new store waits after every error: the backup may still be running, be created
/// later, or be replaced.
pub(super) fn resolve(
    view: &View,
    spec: &RestoreSpec,
    backup: Option<&StoreBackup>,
) -> Result<RestoreSource, String> {
    // Without a StoreBackup the spec names a file in a bucket, of which nothing more is known.
    let Some(BackupRef { name }) = &spec.backup_ref else {
        let object = spec.bucket().zip(spec.key.clone());
        let (bucket, key) = object.ok_or("this release does not know the restore's source")?;
        return Ok(RestoreSource {
            file: BackupFile::object(&bucket, key),
            sha256: None,
            revision: None,
            bump_revision: spec.bump_revision,
        });
    };

    let Some(backup) = backup else {
        return Err(format!("StoreBackup {name} does not exist"));
    };
    if is_terminating(backup) {
        return Err(format!("StoreBackup {name} is being deleted"));
    }
    let status = backup.status.clone().unwrap_or_default();
    match conditions::get(&status.conditions, conditions::SUCCEEDED) {
        Some(succeeded) if succeeded.status == "True" => {}
        // The file's volume may be back under a new claim. The restore checks the file itself.
        _ if backup.is_unconfirmed() => {}
        Some(succeeded) if succeeded.status == "False" => {
            return Err(format!("StoreBackup {name} failed: {}", succeeded.message));
        }
        _ => return Err(format!("waiting for StoreBackup {name} to succeed")),
    }

    let incomplete =
        || format!("StoreBackup {name} has no location, hash or revision in its status");
    let file = BackupFile::recorded(&status).ok_or_else(incomplete)?;
    Ok(RestoreSource {
        // The credentials that the backup was written with may have been replaced since.
        file: file.with_access_of(&view.desired),
        sha256: Some(status.sha256.ok_or_else(incomplete)?),
        revision: Some(status.revision.ok_or_else(incomplete)?),
        bump_revision: spec.bump_revision,
    })
}
