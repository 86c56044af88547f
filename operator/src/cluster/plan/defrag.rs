//! Plans defragmentations: one member at a time, followers first, and only for a gain.
//!
//! A member serves while it defragments, so a stalled update or learner does not hold this back.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::headroom::has_headroom;
use super::{DefragCause, Step, backups, in_turn, leader};
use crate::cluster::view::{Chore, Slot, View};
use crate::store::{AlarmType, MemberReport};

/// The longest backoff after failures.
const BACKOFF_SECS_MAX: i64 = 3600;
/// The backoff after the first failure. It doubles with each further one.
const BACKOFF_SECS: i64 = 60;
/// With less live data, the measured overhead does not predict that of a larger database.
const OVERHEAD_SAMPLE_BYTES_MIN: i64 = 1 << 20;
/// The cap on the ratio of size to live data after a run. A higher one is due to concurrent writes.
const OVERHEAD_FACTOR_MAX: i64 = 3;

/// Defragments the next member that is due.
pub(super) fn plan(view: &View) -> Option<Step> {
    // A member that refuses clients never becomes ready, and NOSPACE ends only if all have room.
    let due = view
        .voters()
        .filter(|slot| slot.is_serving() || (slot.healthy && slot.refuses_clients()))
        .filter_map(|slot| Some((slot, cause(view, slot)?)));
    // The leader comes last, so that leadership moves only once.
    let (slot, cause) = due.min_by_key(|(slot, _)| view.is_leader(slot))?;

    let is_busy = is_defragmenting(view) || backups::none_running(view).is_err();
    if is_busy || view.has_alarm(AlarmType::Corrupt) {
        return None;
    }

    // Only routine work waits for other stores. Refused writes and a person's request do not.
    let defragment = Step::Defragment(slot.ordinal, cause);
    let step = match cause {
        DefragCause::Rule => in_turn(view, Chore::Defragmentation, defragment),
        DefragCause::NoSpace | DefragCause::Requested => defragment,
    };
    Some(leader::hand_over_before(view, slot, step))
}

/// Whether a member is defragmenting, or the result of its run has yet to be recorded.
pub fn is_defragmenting(view: &View) -> bool {
    view.defragmentation.is_some() || view.reports().any(|report| report.defragmenting)
}

/// Whether a failed run may still be retried. That is assumed while the store does not answer.
pub fn may_retry_defragmentation(view: &View) -> bool {
    view.desired.defragmentation.automatic
        && (view.group.is_none()
            || view.has_alarm(AlarmType::Nospace)
            || view
                .reports()
                .any(|report| reaches_thresholds(view, report)))
}

/// Why this member should be defragmented now, if it should.
fn cause(view: &View, slot: &Slot) -> Option<DefragCause> {
    if slot.usable_pod()?.requests.defragment {
        return Some(DefragCause::Requested);
    }

    let rule = &view.desired.defragmentation;
    if !rule.automatic {
        return None;
    }
    let report = slot.report()?;

    // While writes are refused, a run that makes room waits neither for the window nor for the
    // other voters, and only briefly after the last run.
    let ends_no_space = view.has_alarm(AlarmType::Nospace)
        && !has_headroom(report.quota, report.db_size)
        && has_headroom(report.quota, expected_size(view, report));
    if ends_no_space {
        let interval_secs = rule.min_interval_secs.min(BACKOFF_SECS);
        return has_rested(view, slot, interval_secs).then_some(DefragCause::NoSpace);
    }

    let is_due = reaches_thresholds(view, report)
        && view.voters().all(Slot::is_serving)
        && has_rested(view, slot, rule.min_interval_secs)
        && is_window_open(view);
    is_due.then_some(DefragCause::Rule)
}

/// Whether the spec's window is open. Without a window any time will do.
fn is_window_open(view: &View) -> bool {
    let Some((openings, duration_secs)) = &view.desired.defragmentation.window else {
        return true;
    };

    // The window is open if it has opened within the last `duration_secs`.
    let opening = openings.next_after(view.now - duration_secs, view.desired.created);
    opening.is_some_and(|opened| opened <= view.now)
}

/// Whether the database is large enough, and a run would free a large enough share of it.
fn reaches_thresholds(view: &View, report: &MemberReport) -> bool {
    let rule = &view.desired.defragmentation;
    let gain = report.db_size - expected_size(view, report);
    report.db_size >= rule.min_bytes
        && gain.saturating_mul(100) >= report.db_size.saturating_mul(rule.min_free_percent)
}

/// The expected size after a run: the live data, scaled by the overhead that the last run left.
/// Without that overhead, space that no run can reclaim would call for one run after another.
pub(super) fn expected_size(view: &View, report: &MemberReport) -> i64 {
    let live = report.db_size_in_use;
    let last_run = view.last_status.last_defragmentation.as_ref();
    let scaled = last_run.and_then(|run| {
        let live_then = run
            .in_use_bytes
            .filter(|bytes| *bytes >= OVERHEAD_SAMPLE_BYTES_MIN)?;
        i64::try_from(i128::from(live) * i128::from(run.after_bytes) / i128::from(live_then)).ok()
    });

    scaled.map_or(live, |size| {
        size.min(live.saturating_mul(OVERHEAD_FACTOR_MAX)).max(live)
    })
}

/// Whether `interval_secs` have passed since this member's last run, and the backoff since the last
/// attempt on any member.
fn has_rested(view: &View, slot: &Slot, interval_secs: i64) -> bool {
    let has_passed = |since: Option<&Time>, secs: i64| {
        since.is_none_or(|time| view.now >= time.0.as_second() + secs)
    };
    let last_attempt = view.last_status.last_defragmentation_attempt_time.as_ref();
    has_passed(last_run_of(view, slot), interval_secs)
        && has_passed(last_attempt, backoff_secs(view))
}

/// When this member's last run ended.
fn last_run_of<'a>(view: &'a View, slot: &Slot) -> Option<&'a Time> {
    let status = &view.last_status;
    let name = view.name(slot);
    let member = status.members.iter().find(|member| member.name == name);
    let own_run = member.and_then(|member| member.last_defragmentation_time.as_ref());

    // A recorded run that names no member counts for every member.
    let unnamed_run = (status.last_defragmentation.as_ref()).filter(|run| run.member.is_none());
    own_run.or(unnamed_run.map(|run| &run.time))
}

/// How long after the last attempt no member is defragmented.
fn backoff_secs(view: &View) -> i64 {
    let status = &view.last_status;
    if status.defragmentation_failures <= 0 {
        return 0;
    }

    let doublings = (status.defragmentation_failures - 1).min(10);
    (BACKOFF_SECS << doublings).min(BACKOFF_SECS_MAX)
}
