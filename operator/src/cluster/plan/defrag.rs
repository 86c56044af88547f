//! Plans a defragmentation when the database is large and fragmented enough.

use super::{DefragCause, Step, active_backup, serving};
use crate::cluster::observe::Observed;
use crate::cluster::validate::Desired;
use crate::store_client::StoreReport;

/// Longest backoff after failures.
const BACKOFF_SECS_MAX: i64 = 3600;
/// Backoff after the first failure; it doubles with each further one.
const BACKOFF_SECS: i64 = 60;
/// Time allowed for a run whose result was lost in a restart of the operator.
const LOST_RUN_SECS: i64 = 600;
/// With less live data, the measured overhead does not predict that of a larger database.
const OVERHEAD_SAMPLE_BYTES_MIN: i64 = 1 << 20;
/// Cap on the ratio of size to live data after a run. A higher one is due to concurrent writes.
const OVERHEAD_FACTOR_MAX: i64 = 3;

pub(super) fn plan(desired: &Desired, observed: &Observed) -> Option<Step> {
    let due = reaches_thresholds(desired, observed, serving(observed)?);
    (due && may_run(desired, observed)).then_some(Step::Defragment(DefragCause::Rule))
}

/// Whether a failed run may still be retried. That is assumed while the store does not answer.
pub fn may_retry_defragmentation(desired: &Desired, observed: &Observed) -> bool {
    let needed =
        |report: &StoreReport| report.no_space() || reaches_thresholds(desired, observed, report);
    desired.defragmentation.automatic && observed.store.report().is_none_or(needed)
}

fn reaches_thresholds(desired: &Desired, observed: &Observed, report: &StoreReport) -> bool {
    let rule = &desired.defragmentation;
    let gain = report.db_size - expected_size(observed, report);
    report.db_size >= rule.min_bytes
        && gain.saturating_mul(100) >= report.db_size.saturating_mul(rule.min_free_percent)
}

/// The expected size after a run: the live data, scaled by the overhead that the last run left.
pub(super) fn expected_size(observed: &Observed, report: &StoreReport) -> i64 {
    let live = report.db_size_in_use;
    let last = observed.last_status.last_defragmentation.as_ref();
    let scaled = last.and_then(|last| {
        let then = last
            .in_use_bytes
            .filter(|bytes| *bytes >= OVERHEAD_SAMPLE_BYTES_MIN)?;
        i64::try_from(i128::from(live) * i128::from(last.after_bytes) / i128::from(then)).ok()
    });
    scaled.map_or(live, |size| {
        size.min(live.saturating_mul(OVERHEAD_FACTOR_MAX)).max(live)
    })
}

/// Whether a run may start now: the mode is Automatic, no run or backup is in progress, and both
/// the minimum interval and the backoff have passed.
pub(super) fn may_run(desired: &Desired, observed: &Observed) -> bool {
    let rule = &desired.defragmentation;
    if !rule.automatic || observed.defragmentation.is_some() || active_backup(observed).is_some() {
        return false;
    }
    let last_status = &observed.last_status;
    let has_elapsed = |time: i64, secs: i64| observed.now >= time + secs;
    let ended = last_status
        .last_defragmentation
        .as_ref()
        .map(|d| d.time.0.as_second());
    let attempted = last_status
        .last_defragmentation_attempt_time
        .as_ref()
        .map(|t| t.0.as_second());
    let backoff = match last_status.defragmentation_failures {
        failures if failures > 0 => (BACKOFF_SECS << (failures - 1).min(10)).min(BACKOFF_SECS_MAX),
        _ if attempted > ended => LOST_RUN_SECS,
        _ => 0,
    };
    ended.is_none_or(|time| has_elapsed(time, rule.min_interval_secs))
        && attempted.is_none_or(|time| has_elapsed(time, backoff))
}
