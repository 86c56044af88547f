//! Plans the member's pod: creates it, restores its labels, and replaces it if it has terminated.

use k8s_openapi::api::core::v1::Pod;

use super::{ReplaceCause, Step, Wait, blocker, has_store_labels, may_create, restore, usable};
use crate::cluster::build::pod::Start;
use crate::cluster::observe::Observed;
use crate::cluster::validate::Desired;
use crate::pod_state;

pub(super) fn pod(desired: &Desired, observed: &Observed) -> Option<Step> {
    // A pod needs its claim, and deleting the pod would let a terminating claim disappear.
    usable(desired, observed.volume.as_ref())?;
    let Some(pod) = &observed.pod else {
        return start(desired, observed).map(Step::CreatePod);
    };
    if let Some(wait) = blocker(desired, pod) {
        return Some(wait);
    }
    if pod_state::has_terminated(pod) {
        return Some(Step::DeletePod(ReplaceCause::Terminated));
    }
    (!pod_state::is_ready(pod)).then(|| Step::Wait(not_ready(pod)))
}

pub(super) fn labels(desired: &Desired, observed: &Observed) -> Option<Step> {
    let pod = usable(desired, observed.pod.as_ref())?;
    (!has_store_labels(desired, pod)).then_some(Step::LabelPod)
}

fn start(desired: &Desired, observed: &Observed) -> Option<Start> {
    if observed.has_answered() {
        Some(Start::Existing)
    } else if desired.restore.is_some() {
        restore::is_done(desired, observed).then_some(Start::Existing)
    } else {
        may_create(desired, observed).then_some(Start::New)
    }
}

fn not_ready(pod: &Pod) -> Wait {
    if let Some(detail) = pod_state::failure(pod) {
        return Wait::PodFailing { detail };
    }
    let detail = pod_state::unschedulable(pod)
        .unwrap_or_else(|| "waiting for the pod to become ready".to_owned());
    Wait::PodStarting { detail }
}
