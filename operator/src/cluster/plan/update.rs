//! Replaces a pod that was built from an older spec.
//!
//! ```text
//! out of date -> try out image, resources and placement -> let a backup end -> delete the pod
//! ```
//!
//! A pod that does not work anyway is replaced at once, or it would block its own repair.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{PodFault, Step, Wait, active_backup, obstacle, usable};
use crate::cluster::build::HASH_ANNOTATION;
use crate::cluster::build::helper::Helper;
use crate::cluster::build::pod::{NEEDS_ANNOTATION, needs_hash, pod_hash};
use crate::cluster::observe::Observed;
use crate::cluster::validate::Desired;
use crate::pod_state;

pub(super) fn plan(desired: &Desired, observed: &Observed) -> Option<Step> {
    let pod = to_replace(desired, observed)?;
    let works = pod_state::phase(pod) == "Running" && pod_state::failure(pod).is_none();
    let same_needs = pod.annotations().get(NEEDS_ANNOTATION) == Some(&needs_hash(desired));
    if works
        && !same_needs
        && let Some(step) = check(desired, observed)
    {
        return Some(step);
    }
    Some(match active_backup(observed) {
        // The backup's deadline bounds the wait.
        Some(backup) if pod_state::is_ready(pod) => Step::Wait(Wait::Backup {
            name: backup.name_any(),
        }),
        _ => Step::DeletePod(PodFault::OutOfDate),
    })
}

/// Removes the pod of a check once the member was replaced, or the spec was set back.
pub(super) fn tidy(desired: &Desired, observed: &Observed) -> Option<Step> {
    usable(desired, observed.check_pod.as_ref())?;
    to_replace(desired, observed)
        .is_none()
        .then_some(Step::DeleteHelper(Helper::Check))
}

/// Whether the pod is of an older spec. Pull secrets count only while it waits for its image.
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

/// None when the check has passed.
fn check(desired: &Desired, observed: &Observed) -> Option<Step> {
    let Some(pod) = &observed.check_pod else {
        return Some(Step::CheckUpdate);
    };
    if let Some(wait) = obstacle(desired, pod) {
        return Some(wait);
    }
    let current = pod.annotations().get(HASH_ANNOTATION) == Some(&needs_hash(desired));
    if current && pod_state::has_succeeded(pod, Helper::Check.name()) {
        return None;
    }
    if !current || pod_state::has_ended(pod) {
        return Some(Step::DeleteHelper(Helper::Check));
    }
    Some(Step::Wait(match pod_state::trouble(pod) {
        Some(detail) => Wait::UpdateCheckFailed { detail },
        None => Wait::CheckingUpdate,
    }))
}
