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
    let Some(spec) = view.desired.restore.as_ref().filter(|_| !view.has_run()) else {
        // The user has removed `bootstrap` to keep what the volume holds.
        let pod = view.backups.restore_pod.as_deref();
        return presence(&view.desired, pod, |_| true)
            .is_usable()
            .then_some(DELETE_POD);
    };
    let slot = view.slots.get(&Ordinal::FIRST);
    if slot.is_some_and(|slot| slot.pod.is_some()) {
        return None;
    }
    let empty = slot
        .and_then(Slot::usable_volume)
        .filter(|v| v.restored_revision.is_none());
    let start = start(view, spec);
    let Some(pod) = view.backups.restore_pod.as_deref() else {
        if let Some(volume) = empty.filter(|volume| volume.marks.cluster_id.is_some()) {
            return Some(not_empty(view, &volume.name));
        }
        return (empty.is_some() && may_create(view)).then_some(start);
    };
    if let Some(wait) = blocker(presence(&view.desired, Some(pod), |_| true), "Pod", || {
        pod.name_any()
    }) {
        return Some(wait);
    }
    // The pod would block the deletion of a terminating claim.
    let Some(volume) = empty.filter(|_| is_owned_by(pod, &view.desired.uid)) else {
        return Some(DELETE_POD);
    };
    Some(track_pod(view, &volume.name, pod, &start))
}

/// The step that creates the restore pod, or the wait for its source.
fn start(view: &View, spec: &RestoreSpec) -> Step {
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

pub(super) fn locate(view: &View, source: &ArchiveSource) -> Result<ArchiveRestore, String> {
    let desired = &view.desired;
    let of_backups = || desired.backup.as_ref()?.archive_bucket.clone();
    let bucket = (source.storage.as_ref())
        .map_or_else(of_backups, BucketStorage::bucket)
        .ok_or("it has no storage, and spec.backup names no bucket")?;
    let folder = match source.folder.as_deref().map(|f| bucket.plain_key(f)) {
        Some(other) if other.contains("://") => {
            return Err(format!("the folder {other} is not in {}", bucket.root()));
        }
        Some(folder) => folder.to_owned(),
        None => bucket.key(&format!(
            "{}/{}",
            (source.store_namespace.as_ref()).unwrap_or(&desired.namespace),
            source.store_name.as_ref().unwrap_or(&desired.name)
        )),
    };
    Ok(ArchiveRestore {
        bucket,
        folder,
        source: source.clone(),
    })
}

/// Whether the first member may start on its volume.
pub(super) fn is_done(view: &View) -> bool {
    view.volumes().any(|v| v.restored_revision.is_some()) && view.backups.restore_pod.is_none()
}

fn track_pod(view: &View, claim: &str, pod: &Pod, start: &Step) -> Step {
    let outcome = pod_state::outcome(pod, Helper::Restore.name(), None);
    if outcome.has_succeeded() {
        return Step::RecordRestore;
    }
    let hash = |pod: &Pod| pod.annotations().get(HASH_ANNOTATION).cloned();
    let wanted = match start {
        Step::RestorePod(source) => Some(build_restore_pod(view, claim, source)),
        Step::RestoreArchive(restore) => Some(build_archive_restore_pod(view, claim, restore)),
        _ => None,
    };
    let current = wanted.is_some_and(|wanted| hash(&wanted) == hash(pod));
    // A running restore may finish, even if its backup was deleted meanwhile.
    let running = pod_state::phase(pod) == "Running" && !matches!(outcome, Outcome::Failed(_));
    if pod_state::has_terminated(pod) || !(current || running) {
        return DELETE_POD;
    }
    match outcome {
        Outcome::Failed(exit) if exit.exit_code == i32::from(EXIT_NOT_EMPTY) => {
            not_empty(view, claim)
        }
        Outcome::Unschedulable(why) => Reason::Restoring.wait(why),
        _ if let Some(why) = pod_state::failure(pod) => Reason::PodFailing.wait(why),
        _ => Reason::Restoring.wait("restoring the backup to the data volume"),
    }
}

fn not_empty(view: &View, claim: &str) -> Step {
    Reason::VolumeNotEmpty.wait(format!(
        "volume {claim} holds an earlier store and nothing was restored: to go on with its data, \
         remove spec.bootstrap with `kubectl edit stc {}`; to get the backup instead, restore under \
         another name, or delete that store's claims and lose their data",
        view.desired.name
    ))
}

/// The restore source, or a message on why it is unavailable. A new store waits in every case: the
/// backup may still be running, be created later, or be replaced.
pub(super) fn resolve(
    view: &View,
    spec: &RestoreSpec,
    backup: Option<&StoreBackup>,
) -> Result<RestoreSource, String> {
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
        Some(c) if c.status == "True" => {}
        Some(c) if c.status == "False" => {
            return Err(format!("StoreBackup {name} failed: {}", c.message));
        }
        _ => return Err(format!("waiting for StoreBackup {name} to succeed")),
    }
    let incomplete =
        || format!("StoreBackup {name} has no location, hash or revision in its status");
    let file = BackupFile::recorded(&status).ok_or_else(incomplete)?;
    Ok(RestoreSource {
        file: file.with_access_of(&view.desired),
        sha256: Some(status.sha256.ok_or_else(incomplete)?),
        revision: Some(status.revision.ok_or_else(incomplete)?),
        bump_revision: spec.bump_revision,
    })
}
