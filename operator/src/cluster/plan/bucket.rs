//! Plans the test of a backup bucket, so that a missing permission shows before it is needed.
//!
//! ```text
//! new settings -> a pod tests them -> the status records the result -> the pod is deleted
//! ```
//!
//! A failed test is repeated, because the operator sees no change to a Secret or a bucket's policy.
//! It holds no backup back. The test also looks for the archive of an earlier store of this name.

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

/// After this time a pod without a result counts as a failed test.
const TIMEOUT_SECS: i64 = 180;
/// The delay after the first failure. It doubles with each further one.
const BACKOFF_SECS: i64 = 15;
const BACKOFF_SECS_MAX: i64 = 600;
/// Whoever has not gone back to a predecessor's data within this time has meant to start anew.
const NEW_STORE_SECS: i64 = 7 * 86_400;

/// Starts a test that is due, or deletes the pod of one that is over.
pub(super) fn plan(view: &View) -> Option<Step> {
    let Some(pod) = view.backups.bucket_pod.as_deref() else {
        return is_test_due(view).then_some(Step::CheckBucket);
    };

    match pod_presence(view, pod) {
        Presence::Differs => Some(Step::DeleteHelper(Helper::Bucket)),
        Presence::Foreign => blocker(Presence::Foreign, "Pod", || pod.name_any()),
        Presence::Absent | Presence::Terminating | Presence::Current => None,
    }
}

/// Whether the bucket's settings are untested, or have failed and the backoff is over.
fn is_test_due(view: &View) -> bool {
    // The archiver reports on a bucket that only it uses, so that is tested only for the search.
    let is_searched = view.desired.archive().is_some() && may_want_earlier_data(view);
    if view.desired.bucket().is_none() && !is_searched {
        return false;
    }
    let Some(last) = recorded(view) else {
        return true;
    };

    let doublings = (last.failures - 1).clamp(0, 10);
    let backoff_secs = (BACKOFF_SECS << doublings).min(BACKOFF_SECS_MAX);
    last.error.is_some() && view.now >= last.time.0.as_second() + backoff_secs
}

/// Whether the store has started recently, and has neither been restored nor moved in.
pub fn may_want_earlier_data(view: &View) -> bool {
    let (desired, status) = (&view.desired, &view.last_status);
    status.cluster_id.is_some()
        && status.restore.is_none()
        && desired.mirror.is_none()
        && view.in_place.epoch == 0
        && view.now - desired.created <= NEW_STORE_SECS
}

/// The latest result for the bucket's current settings.
pub fn bucket_check(view: &View) -> Option<BucketCheck> {
    new_result(view).or_else(|| recorded(view).cloned())
}

/// The result in the status, unless it is one of other settings.
fn recorded(view: &View) -> Option<&BucketCheck> {
    let last = view.last_status.bucket_check.as_ref()?;
    (last.settings_hash == bucket_hash(view.desired.tested_bucket()?)).then_some(last)
}

/// The pod is `Current` while it tests the current settings and its result is not recorded.
fn pod_presence(view: &View, pod: &Pod) -> Presence {
    let settings_hash = view.desired.tested_bucket().map(bucket_hash);
    let tests_current_settings = pod.annotations().get(HASH_ANNOTATION) == settings_hash.as_ref();

    // A result carries the creation time of the pod that gave it.
    let recorded_time = recorded(view).map(|last| &last.time);
    let is_recorded = recorded_time == pod.metadata.creation_timestamp.as_ref();

    presence(&view.desired, Some(pod), |_| {
        tests_current_settings && !is_recorded
    })
}

/// The result of a test that has ended or timed out, and that the status does not have yet.
fn new_result(view: &View) -> Option<BucketCheck> {
    let pod = view.backups.bucket_pod.as_deref()?;
    if pod_presence(view, pod) != Presence::Current {
        return None;
    }

    let deadline = Deadline {
        now: view.now,
        secs: TIMEOUT_SECS,
    };
    let result = pod_state::outcome(pod, Helper::Bucket.name(), Some(deadline)).result()?;

    // A test that passes reports each finding on a line. One word says that the bucket does not
    // really delete objects, and an object in JSON names a predecessor's archive.
    let findings = || result.iter().flat_map(|message| message.lines());
    let versioned = findings().any(|line| line == VERSIONED).then_some(true);
    let locked = findings().any(|line| line == LOCKED).then_some(true);
    let earlier_archive = findings().find_map(|line| serde_json::from_str(line).ok());

    // The backoff grows with the failures in a row.
    let earlier_failures = recorded(view).map_or(0, |last| last.failures);
    let failures = match result {
        Ok(_) => 0,
        Err(_) => earlier_failures.saturating_add(1),
    };

    Some(BucketCheck {
        settings_hash: bucket_hash(view.desired.tested_bucket()?),
        time: pod.creation_timestamp()?,
        failures,
        error: result.err(),
        versioned,
        locked,
        earlier_archive,
    })
}
