//! Plans the test of a backup bucket, so that a missing permission shows before it is needed.
//!
//! ```text
//! new settings -> a pod tests them -> the status records the result -> the pod is deleted
//! ```
//!
//! A failed test is repeated, because the operator sees no change to a Secret or a bucket's policy.
//! It holds no backup back.
//!
//! Once a new store runs, a pod of the same name looks for a predecessor's archive in the same way.

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;

use super::{Step, blocker};
use crate::agent::{LOCKED, VERSIONED};
use crate::cluster::build::backup_file::bucket_hash;
use crate::cluster::build::helper::{Helper, search_hash};
use crate::cluster::ownership::presence;
use crate::cluster::view::{Presence, View};
use crate::crd::labels::HASH_ANNOTATION;
use crate::crd::{ArchiveSearch, BucketCheck};
use crate::pod_state;

/// After this time a pod without a result counts as a failed test.
const TIMEOUT_SECS: i64 = 180;
/// The delay after the first failure. It doubles with each further one.
const BACKOFF_SECS: i64 = 15;
const BACKOFF_SECS_MAX: i64 = 600;
/// Whoever has not gone back to a predecessor's data within this time has meant to start anew.
const NEW_STORE_SECS: i64 = 7 * 86_400;

/// Starts a test or a search that is due, or deletes the pod of one that is over.
pub(super) fn plan(view: &View) -> Option<Step> {
    let Some(pod) = view.backups.bucket_pod.as_deref() else {
        if is_test_due(view) {
            return Some(Step::CheckBucket);
        }
        return is_search_due(view).then_some(Step::SearchBucket);
    };
    if is_searching(view, pod) {
        return None;
    }

    match pod_presence(view, pod) {
        Presence::Differs => Some(Step::DeleteHelper(Helper::Bucket)),
        Presence::Foreign => blocker(Presence::Foreign, "Pod", || pod.name_any()),
        Presence::Absent | Presence::Terminating | Presence::Current => None,
    }
}

/// Whether the bucket's settings are untested, or have failed and the backoff is over.
fn is_test_due(view: &View) -> bool {
    if view.desired.bucket().is_none() {
        return false;
    }
    let Some(last) = recorded(view) else {
        return true;
    };

    let doublings = (last.failures - 1).clamp(0, 10);
    let backoff_secs = (BACKOFF_SECS << doublings).min(BACKOFF_SECS_MAX);
    last.error.is_some() && view.now >= last.time.0.as_second() + backoff_secs
}

/// The latest result for the bucket's current settings.
pub fn bucket_check(view: &View) -> Option<BucketCheck> {
    new_result(view).or_else(|| recorded(view).cloned())
}

/// The result in the status, unless it is one of other settings.
fn recorded(view: &View) -> Option<&BucketCheck> {
    let last = view.last_status.bucket_check.as_ref()?;
    (last.settings_hash == bucket_hash(view.desired.bucket()?)).then_some(last)
}

/// The pod is `Current` while it tests the current settings and its result is not recorded.
fn pod_presence(view: &View, pod: &Pod) -> Presence {
    let settings_hash = view.desired.bucket().map(bucket_hash);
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

    let result = outcome(view, pod)?;

    // A test that passes may report in one word that the bucket does not really delete objects.
    let versioned = (result.as_deref() == Ok(VERSIONED)).then_some(true);
    let locked = (result.as_deref() == Ok(LOCKED)).then_some(true);

    // The backoff grows with the failures in a row.
    let earlier_failures = recorded(view).map_or(0, |last| last.failures);
    let failures = match result {
        Ok(_) => 0,
        Err(_) => earlier_failures.saturating_add(1),
    };

    Some(BucketCheck {
        settings_hash: bucket_hash(view.desired.bucket()?),
        time: pod.creation_timestamp()?,
        failures,
        error: result.err(),
        versioned,
        locked,
    })
}

/// The pod's message or its failure. None while it runs.
fn outcome(view: &View, pod: &Pod) -> Option<Result<String, String>> {
    pod_state::outcome_within(pod, Helper::Bucket.name(), TIMEOUT_SECS, view.now).result()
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

fn is_search_due(view: &View) -> bool {
    let is_unsettled = |last: &ArchiveSearch| {
        last.error.is_some() && view.now >= last.time.0.as_second() + BACKOFF_SECS_MAX
    };

    // A pod that cannot use the bucket would only keep the next test waiting.
    let test_fails = recorded(view).is_some_and(|test| test.error.is_some());
    view.desired.archive_bucket().is_some()
        && may_want_earlier_data(view)
        && !test_fails
        && (view.last_status.archive_search.as_ref()).is_none_or(is_unsettled)
}

/// Whether the pod searches the archive's present bucket, and its result is not recorded.
fn is_searching(view: &View, pod: &Pod) -> bool {
    let wanted_hash = view.desired.archive_bucket().map(search_hash);
    let recorded_time = (view.last_status.archive_search.as_ref()).map(|last| &last.time);
    let is_current = |pod: &Pod| {
        wanted_hash.is_some()
            && pod.annotations().get(HASH_ANNOTATION) == wanted_hash.as_ref()
            && recorded_time != pod.metadata.creation_timestamp.as_ref()
    };
    presence(&view.desired, Some(pod), is_current) == Presence::Current
}

/// The latest result of the search.
pub fn archive_search(view: &View) -> Option<ArchiveSearch> {
    let new_result = || {
        let pod = (view.backups.bucket_pod.as_deref()).filter(|pod| is_searching(view, pod))?;
        let result = outcome(view, pod)?;
        Some(ArchiveSearch {
            time: pod.creation_timestamp()?,
            found: (result.as_ref().ok()).and_then(|message| serde_json::from_str(message).ok()),
            error: result.err(),
        })
    };
    new_result().or_else(|| view.last_status.archive_search.clone())
}
