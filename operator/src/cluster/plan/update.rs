//! Plans the replacement of a pod that was built from an older spec.
//!
//! ```text
//! out of date -> check image, resources and placement -> wait for a backup -> delete the pod
//! ```
//!
//! A pod that is already failing is replaced immediately, because the new spec may be the fix.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{ReplaceCause, Step, Wait, active_backup, blocker, usable};
use crate::cluster::build::HASH_ANNOTATION;
use crate::cluster::build::helper::Helper;
use crate::cluster::build::pod::{REQUIREMENTS_ANNOTATION, pod_hash, requirements_hash};
use crate::cluster::observe::Observed;
use crate::cluster::validate::Desired;
use crate::pod_state;

pub(super) fn plan(desired: &Desired, observed: &Observed) -> Option<Step> {
    let pod = to_replace(desired, observed)?;
    let works = pod_state::phase(pod) == "Running" && pod_state::failure(pod).is_none();
    let same_requirements =
        pod.annotations().get(REQUIREMENTS_ANNOTATION) == Some(&requirements_hash(desired));
    if works
        && !same_requirements
        && let Some(step) = check(desired, observed)
    {
        return Some(step);
    }
    Some(match active_backup(observed) {
        // The backup's deadline bounds the wait.
        Some(backup) if pod_state::is_ready(pod) => Step::Wait(Wait::Backup {
            name: backup.name_any(),
        }),
        _ => Step::DeletePod(ReplaceCause::OutOfDate),
    })
}

/// Deletes the check pod after the member was replaced or the spec was reverted.
pub(super) fn delete_check_pod(desired: &Desired, observed: &Observed) -> Option<Step> {
    usable(desired, observed.check_pod.as_ref())?;
    to_replace(desired, observed)
        .is_none()
        .then_some(Step::DeleteHelper(Helper::Check))
}

/// Whether the pod was built from an older spec. Pull secrets count only if its image pull fails.
pub fn is_outdated(desired: &Desired, pod: &Pod) -> bool {
    let secrets = pod
        .spec
        .as_ref()
        .and_then(|s| s.image_pull_secrets.as_deref())
        .unwrap_or_default();
    let lacks_secret = desired
        .pod
        .image_pull_secrets
        .iter()
        .any(|s| !secrets.contains(s));
    pod.annotations().get(HASH_ANNOTATION) != Some(&pod_hash(desired))
        || (lacks_secret && pod_state::failure(pod).is_some_and(|why| why.contains("ImagePull")))
}

fn to_replace<'a>(desired: &Desired, observed: &'a Observed) -> Option<&'a Pod> {
    usable(desired, observed.volume.as_ref())?;
    usable(desired, observed.pod.as_ref()).filter(|pod| is_outdated(desired, pod))
}

/// The next step of the update check, or None when it has passed.
fn check(desired: &Desired, observed: &Observed) -> Option<Step> {
    let Some(pod) = &observed.check_pod else {
        return Some(Step::CheckUpdate);
    };
    if let Some(wait) = blocker(desired, pod) {
        return Some(wait);
    }
    let current = pod.annotations().get(HASH_ANNOTATION) == Some(&requirements_hash(desired));
    if current && pod_state::has_succeeded(pod, Helper::Check.name()) {
        return None;
    }
    if !current || pod_state::has_terminated(pod) {
        return Some(Step::DeleteHelper(Helper::Check));
    }
    Some(Step::Wait(match pod_state::problem(pod) {
        Some(detail) => Wait::UpdateCheckFailed { detail },
        None => Wait::CheckingUpdate,
    }))
}
