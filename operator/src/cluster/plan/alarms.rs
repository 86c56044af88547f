//! Plans the end of alarms.
//!
//! ```text
//! NOSPACE   save the usage and the history -> compact, if history fills the quota
//!               -> (defrag.rs) -> disarm
//! CORRUPT   (repair.rs: remove the member that the alarm names) -> disarm
//! ```
//!
//! NOSPACE is disarmed only with headroom, or the next write would raise it again. The operator has
//! to compact because kube-apiserver begins each compaction with a write, which is refused.

use super::headroom::{has_headroom, has_too_much_data, lacks_disk};
use super::{ReasonExt, Step, WAIT_SECS, auto_grow, defrag};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::view::View;
use crate::cluster::wait::Reason;
use crate::quantity::human;
use crate::store::{AlarmType, MemberReport};

/// From this share of the quota the status names what fills a store.
const NEARLY_FULL_PERCENT: i64 = 80;
/// From this share of the quota a store gets a pass every `WATCH_SECS`.
const WATCHED_PERCENT: i64 = 50;
const WATCH_SECS: i64 = 10;
/// How long after the alarm a compaction may wait for the status and the archiver.
const SAVING_SECS: i64 = 10;

/// Disarms NOSPACE once all members have room, and compacts if nothing milder can make that room.
pub(super) fn no_space(view: &View) -> Option<Step> {
    // Under CORRUPT the data is in doubt, and the store would refuse writes even without NOSPACE.
    if !view.has_alarm(AlarmType::Nospace) || view.has_alarm(AlarmType::Corrupt) {
        return None;
    }
    let revision = view.reports().map(|report| report.revision).max()?;

    let has_room = |report: &MemberReport| {
        has_headroom(report.quota, report.db_size) && !has_too_much_data(report)
    };
    if view.reports().all(has_room) {
        return Some(Step::DisarmNoSpace);
    }

    // Where writes differ, the history may be all that shows which writes a side lacks.
    let may_compact = view.desired.defragmentation.compact_on_no_space && !view.writes_differ();
    let is_compacted = view.last_status.compacted_revision >= Some(revision);
    let can_keep_history = (view.reports()).all(|report| will_fit_with_history(view, report));
    if !may_compact || is_compacted || can_keep_history {
        return None;
    }

    Some(wait_before_compacting(view, revision).unwrap_or(Step::Compact(revision)))
}

/// Whether a defragmentation, or a larger quota that is being rolled out, will give the member
/// room.
fn will_fit_with_history(view: &View, report: &MemberReport) -> bool {
    let coming_quota = report.quota.max(view.desired.quota_bytes);
    let database_fits = has_headroom(coming_quota, defrag::expected_size(view, report));

    // A defragmentation does not shrink the uncompressed data, but a larger quota raises its limit.
    let is_quota_raised = coming_quota > report.quota;
    database_fits && (is_quota_raised || !has_too_much_data(report))
}

/// The wait for the archiver or the status. A compaction erases the evidence of what filled
/// the store, and changes that the archive lacks. The wait is short, because writes are refused.
fn wait_before_compacting(view: &View, revision: i64) -> Option<Step> {
    let alarm_secs = view.now - view.chores.no_space_since?;
    if !(0..SAVING_SECS).contains(&alarm_secs) {
        return None;
    }

    // An archive with an interval of 0 takes only bases, so it does not need the changes.
    let archives_changes =
        (view.desired.archive()).is_some_and(|archive| archive.interval_secs > 0);
    let archived_revision = view.archiver.state().map(|state| state.revision);
    let what = if archives_changes && archived_revision < Some(revision) {
        "waiting for the archiver"
    } else if view.chores.usage.is_some() && !view.has_recorded_alarm() {
        "recording what fills the store"
    } else {
        return None;
    };
    Some(Reason::SavingHistory.wait(format!("{what} before compacting to end NOSPACE")))
}

/// Whether a member's database, or its uncompressed data, has reached that share of its limit.
fn has_reached(view: &View, percent: i64) -> bool {
    let reaches = |bytes: i64, limit: i64| limit > 0 && bytes >= limit / 100 * percent;
    view.reports().any(|report| {
        let uncompressed = report.data_bytes.zip(report.data_limit);
        reaches(report.db_size, report.quota)
            || uncompressed.is_some_and(|(bytes, limit)| reaches(bytes, limit))
    })
}

/// Whether the store is so full that its status names what fills it.
pub fn is_nearly_full(view: &View) -> bool {
    has_reached(view, NEARLY_FULL_PERCENT)
}

/// The delay until the next pass over a store that may soon need one.
pub(super) fn watch_secs(view: &View) -> Option<i64> {
    if auto_grow::is_imminent(view) {
        return Some(WAIT_SECS);
    }
    has_reached(view, WATCHED_PERCENT).then_some(WATCH_SECS)
}

/// The member to ask what fills the store, if that matters now.
pub fn usage_source(view: &View) -> Option<Ordinal> {
    let matters = is_nearly_full(view)
        || view.has_alarm(AlarmType::Nospace)
        || auto_grow::needs_room(view, None);
    if !matters {
        return None;
    }

    let best = view
        .voters()
        .filter(|slot| slot.report().is_some())
        .max_by_key(|slot| (!slot.refuses_clients(), slot.healthy))?;
    Some(best.ordinal)
}

/// Reports a volume on which NOSPACE could not be ended.
pub(super) fn low_disk_space(view: &View) -> Option<Step> {
    let is_low = |report: &MemberReport| {
        // Data that fills the quota needs a larger one, which the condition NoSpace says. A disk
        // that is full already is reported by `diagnose.rs`.
        let in_use = report.db_size_in_use;
        lacks_disk(report, in_use) && has_headroom(report.quota, in_use) && !report.disk_full
    };
    let (slot, report) = view
        .voters()
        .filter_map(|slot| Some((slot, slot.report()?)))
        .find(|(_, report)| is_low(report))?;

    if auto_grow::is_imminent(view) {
        return None;
    }
    Some(Reason::LowDiskSpace.wait(format!(
        "the volume of {} has no room to defragment a database that reaches its quota of {}, so \
         NOSPACE would not end: raise spec.storage.size with `kubectl edit stc {}` until it \
         holds twice the quota, and 400 MiB for the log",
        view.name(slot),
        human(report.quota),
        view.desired.name
    )))
}

/// Disarms a CORRUPT alarm whose member has been removed, and its wrong data with it.
pub(super) fn corrupt(view: &View) -> Option<Step> {
    let group = view.group.as_ref()?;
    group
        .alarms
        .iter()
        // A move's write block names no real member, and lifting it would let two stores serve.
        .filter(|alarm| alarm.kind == AlarmType::Corrupt && !alarm.is_write_block())
        // An alarm names no member if no hash has a majority. No removal then settles which data is
        // right, so that alarm stays.
        .filter_map(|alarm| alarm.member)
        .find(|id| group.member(*id).is_none())
        .map(Step::DisarmCorrupt)
}
