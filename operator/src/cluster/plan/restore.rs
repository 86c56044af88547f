//! Plans the restore of a backup onto the volume of a new store, before the member has a pod.
//!
//! ```text
//! backup succeeded -> a pod restores the volume -> the claim is annotated -> the pod is deleted
//! ```

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{Step, Wait, blocker, may_create, usable};
use crate::agent::EXIT_NOT_EMPTY;
use crate::cluster::build::HASH_ANNOTATION;
use crate::cluster::build::helper::{
    Helper, RESTORED_FOR_ANNOTATION, RestoreSource, build_restore_pod,
};
use crate::cluster::observe::Observed;
use crate::cluster::validate::Desired;
use crate::crd::{RestoreSpec, StoreBackup, conditions};
use crate::objects::{is_owned_by, is_terminating};
use crate::pod_state;

const DELETE_POD: Step = Step::DeleteHelper(Helper::Restore);

pub(super) fn plan(desired: &Desired, observed: &Observed) -> Option<Step> {
    let spec = desired.restore.as_ref()?;
    if observed.has_answered() || observed.pod.is_some() {
        return None;
    }
    let needs_restore =
        usable(desired, observed.volume.as_ref()).is_some() && !is_restored(desired, observed);
    let source = resolve(spec, observed.restore_backup.as_ref());
    let Some(pod) = &observed.restore_pod else {
        return (needs_restore && may_create(desired, observed)).then_some(match source {
            Ok(source) => Step::RestorePod(source),
            Err(detail) => Step::Wait(Wait::RestoreSource { detail }),
        });
    };
    if let Some(wait) = blocker(desired, pod) {
        return Some(wait);
    }
    // The pod would block the deletion of a terminating claim.
    if !needs_restore || !is_owned_by(pod, &desired.uid) {
        return Some(DELETE_POD);
    }
    Some(track_pod(desired, pod, source.ok().as_ref()))
}

/// Whether the member may start on the volume.
pub(super) fn is_done(desired: &Desired, observed: &Observed) -> bool {
    is_restored(desired, observed) && observed.restore_pod.is_none()
}

fn is_restored(desired: &Desired, observed: &Observed) -> bool {
    let claim = observed.volume.as_ref();
    claim.and_then(|c| c.annotations().get(RESTORED_FOR_ANNOTATION)) == Some(&desired.uid)
}

fn track_pod(desired: &Desired, pod: &Pod, source: Option<&RestoreSource>) -> Step {
    let exit_code = pod_state::exit(pod, Helper::Restore.name()).map(|exit| exit.exit_code);
    if exit_code == Some(0) {
        return Step::RecordRestore;
    }
    let hash = |pod: &Pod| pod.annotations().get(HASH_ANNOTATION).cloned();
    let current = source.is_some_and(|s| hash(&build_restore_pod(desired, s)) == hash(pod));
    // A running restore may finish, even if its backup was deleted meanwhile.
    let running = pod_state::phase(pod) == "Running" && exit_code.is_none();
    if pod_state::has_terminated(pod) || !(current || running) {
        return DELETE_POD;
    }
    Step::Wait(if exit_code == Some(EXIT_NOT_EMPTY.into()) {
        Wait::VolumeNotEmpty {
            volume: desired.volume_name(),
        }
    } else if let Some(detail) = pod_state::failure(pod) {
        Wait::PodFailing { detail }
    } else {
        let detail = pod_state::unschedulable(pod)
            .unwrap_or_else(|| "restoring the backup to the data volume".to_owned());
        Wait::Restoring { detail }
    })
}

/// The restore source, or a message on why it is unavailable. The caller waits in every case: the
/// backup may still be running, be created later, or be replaced.
fn resolve(spec: &RestoreSpec, backup: Option<&StoreBackup>) -> Result<RestoreSource, String> {
    let name = &spec.backup_ref.name;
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
    let location = status.location.ok_or_else(incomplete)?;
    Ok(RestoreSource {
        claim: location.claim_name,
        path: location.path,
        sha256: status.sha256.ok_or_else(incomplete)?,
        revision: status.revision.ok_or_else(incomplete)?,
        bump_revision: spec.bump_revision,
    })
}
