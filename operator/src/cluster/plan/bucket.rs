//! Plans the test of a backup bucket, so that a missing permission shows before it is needed.
//!
//! ```text
//! new settings -> a pod tests them -> the status records the result -> the pod is deleted
//! ```
//!
//! A failed test is repeated, because the operator sees no change to a Secret or a bucket's policy.
//! It holds no backup back.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{Step, blocker};
use crate::agent::{LOCKED, VERSIONED};
use crate::cluster::build::backup_file::bucket_hash;
use crate::cluster::build::helper::Helper;
use crate::cluster::ownership::presence;
use crate::cluster::view::{Presence, View};
use crate::crd::BucketCheck;
use crate::crd::labels::HASH_ANNOTATION;
use crate::pod_state::{self, Deadline};

/// Time after which a pod without a result counts as a failed test.
const TIMEOUT_SECS: i64 = 180;
/// Delay after the first failure; it doubles with each further one.
const BACKOFF_SECS: i64 = 15;
const BACKOFF_SECS_MAX: i64 = 600;

pub(super) fn plan(view: &View) -> Option<Step> {
    let Some(pod) = view.backups.bucket_pod.as_deref() else {
        view.desired.bucket()?;
        let due = recorded(view).is_none_or(|last| {
            let backoff = (BACKOFF_SECS << (last.failures - 1).clamp(0, 10)).min(BACKOFF_SECS_MAX);
            last.error.is_some() && view.now >= last.time.0.as_second() + backoff
        });
        return due.then_some(Step::CheckBucket);
    };
    match pod_presence(view, pod) {
        Presence::Differs => Some(Step::DeleteHelper(Helper::Bucket)),
        Presence::Foreign => blocker(Presence::Foreign, "Pod", || pod.name_any()),
        Presence::Absent | Presence::Terminating | Presence::Current => None,
    }
}

/// The latest result for the bucket's current settings.
pub fn bucket_check(view: &View) -> Option<BucketCheck> {
    new_result(view).or_else(|| recorded(view).cloned())
}

fn recorded(view: &View) -> Option<&BucketCheck> {
    let last = view.last_status.bucket_check.as_ref()?;
    (last.settings_hash == bucket_hash(view.desired.bucket()?)).then_some(last)
}

/// `Current` while the pod tests the current settings and its result is not recorded.
fn pod_presence(view: &View, pod: &Pod) -> Presence {
    presence(&view.desired, Some(pod), |pod| {
        pod.annotations().get(HASH_ANNOTATION) == view.desired.bucket().map(bucket_hash).as_ref()
            && recorded(view).map(|last| &last.time) != pod.metadata.creation_timestamp.as_ref()
    })
}

fn new_result(view: &View) -> Option<BucketCheck> {
    let pod = view
        .backups
        .bucket_pod
        .as_deref()
        .filter(|pod| pod_presence(view, pod) == Presence::Current)?;
    let time = pod.creation_timestamp()?;
    let deadline = Deadline {
        now: view.now,
        secs: TIMEOUT_SECS,
    };
    let result = pod_state::outcome(pod, Helper::Bucket.name(), Some(deadline)).result()?;
    let versioned = (result.as_deref() == Ok(VERSIONED)).then_some(true);
    let locked = (result.as_deref() == Ok(LOCKED)).then_some(true);
    let error = result.err();
    let earlier = recorded(view).map_or(0, |last| last.failures);
    Some(BucketCheck {
        settings_hash: bucket_hash(view.desired.bucket()?),
        time,
        failures: error.as_ref().map_or(0, |_| earlier.saturating_add(1)),
        error,
        versioned,
        locked,
    })
}
