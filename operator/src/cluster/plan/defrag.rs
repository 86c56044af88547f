//! Plans defragmentations: one member at a time, followers first, and only for a gain.
//!
//! A member serves while it defragments, so a stalled update or learner does not hold this back.

use super::headroom::has_headroom;
use super::{DefragCause, Step, backups, in_turn, leader};
use crate::cluster::view::{Chore, Slot, View};
use crate::store::{AlarmType, MemberReport};

/// Longest backoff after failures.
const BACKOFF_SECS_MAX: i64 = 3600;
/// Backoff after the first failure; it doubles with each further one.
const BACKOFF_SECS: i64 = 60;
/// Time allowed for a run whose result was lost in a restart of the operator, on a member that does
/// not report whether it is defragmenting.
const LOST_RUN_SECS: i64 = 600;
/// With less live data, the measured overhead does not predict that of a larger database.
const OVERHEAD_SAMPLE_BYTES_MIN: i64 = 1 << 20;
/// Cap on the ratio of size to live data after a run. A higher one is due to concurrent writes.
const OVERHEAD_FACTOR_MAX: i64 = 3;

pub(super) fn plan(view: &View) -> Option<Step> {
    // A member that refuses clients never becomes ready, and NOSPACE ends only if all have room.
    let due = view
        .voters()
        .filter(|slot| slot.is_serving() || (slot.healthy && slot.refuses_clients()))
        .filter_map(|slot| Some((slot, cause(view, slot)?)));
    let (slot, cause) = due.min_by_key(|(slot, _)| view.is_leader(slot))?;
    if is_defragmenting(view)
        || backups::none_running(view).is_err()
        || view.has_alarm(AlarmType::Corrupt)
    {
        return None;
    }
    let step = Step::Defragment(slot.ordinal, cause);
    let step = match cause {
        DefragCause::Rule => in_turn(view, Chore::Defragmentation, step),
        DefragCause::NoSpace | DefragCause::Requested => step,
    };
    Some(leader::hand_over_before(view, slot, step))
}

/// Whether a member is defragmenting, or the result of its run has yet to be recorded.
pub fn is_defragmenting(view: &View) -> bool {
    view.defragmentation.is_some()
        || view
            .reports()
            .any(|report| report.defragmenting == Some(true))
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

fn cause(view: &View, slot: &Slot) -> Option<DefragCause> {
    if slot.usable_pod()?.requests.defragment {
        return Some(DefragCause::Requested);
    }
    let report = slot
        .report()
        .filter(|_| view.desired.defragmentation.automatic)?;
    let ends_no_space = view.has_alarm(AlarmType::Nospace)
        && !has_headroom(report.quota, report.db_size)
        && has_headroom(report.quota, expected_size(view, report));
    let interval = view.desired.defragmentation.min_interval_secs;
    if ends_no_space {
        return has_rested(view, slot, interval.min(BACKOFF_SECS)).then_some(DefragCause::NoSpace);
    }
    let due = reaches_thresholds(view, report)
        && view.voters().all(Slot::is_serving)
        && has_rested(view, slot, interval)
        && is_window_open(view);
    due.then_some(DefragCause::Rule)
}

fn is_window_open(view: &View) -> bool {
    let desired = &view.desired;
    desired
        .defragmentation
        .window
        .as_ref()
        .is_none_or(|(opens, secs)| {
            opens
                .next_after(view.now - secs, desired.created)
                .is_some_and(|opened| opened <= view.now)
        })
}

fn reaches_thresholds(view: &View, report: &MemberReport) -> bool {
    let rule = &view.desired.defragmentation;
    let gain = report.db_size - expected_size(view, report);
    report.db_size >= rule.min_bytes
        && gain.saturating_mul(100) >= report.db_size.saturating_mul(rule.min_free_percent)
}

/// The expected size after a run: the live data, scaled by the overhead that the last run left.
pub(super) fn expected_size(view: &View, report: &MemberReport) -> i64 {
    let live = report.db_size_in_use;
    let last = view.last_status.last_defragmentation.as_ref();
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

/// Whether `interval` has passed since this member's last run, and the backoff since any failure.
fn has_rested(view: &View, slot: &Slot, interval: i64) -> bool {
    let (status, name) = (&view.last_status, view.name(slot));
    let last = status.last_defragmentation.as_ref();
    let own = status.members.iter().find(|member| member.name == name);
    let ended = own
        .and_then(|member| member.last_defragmentation_time.as_ref())
        .or_else(|| last.filter(|run| run.member.is_none()).map(|run| &run.time));
    let attempted = status.last_defragmentation_attempt_time.as_ref();
    let backoff = match status.defragmentation_failures {
        failures if failures > 0 => (BACKOFF_SECS << (failures - 1).min(10)).min(BACKOFF_SECS_MAX),
        _ if attempted > last.map(|run| &run.time)
            && view.reports().any(|r| r.defragmenting.is_none()) =>
        {
            LOST_RUN_SECS
        }
        _ => 0,
    };
    ended.is_none_or(|time| view.now >= time.0.as_second() + interval)
        && attempted.is_none_or(|time| view.now >= time.0.as_second() + backoff)
}
