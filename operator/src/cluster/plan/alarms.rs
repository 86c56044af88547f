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

/// Share of the quota from which the status names what fills a store.
const NEARLY_FULL_PERCENT: i64 = 80;
/// Share of the quota from which a store gets a pass every `WATCH_SECS`.
const WATCHED_PERCENT: i64 = 50;
const WATCH_SECS: i64 = 10;
/// How long after the alarm a compaction may wait for the status and the archiver.
const SAVING_SECS: i64 = 10;

pub(super) fn no_space(view: &View) -> Option<Step> {
    if !view.has_alarm(AlarmType::Nospace) || view.has_alarm(AlarmType::Corrupt) {
        return None;
    }
    let revision = view.reports().map(|report| report.revision).max()?;
    if view
        .reports()
        .all(|report| has_headroom(report.quota, report.db_size) && !has_too_much_data(report))
    {
        return Some(Step::DisarmNoSpace);
    }
    // History is kept if a defragmentation, or a larger quota that is being rolled out, will do.
    let would_fit = |report: &MemberReport| {
        let is_raised = view.desired.quota_bytes > report.quota;
        let quota = report.quota.max(view.desired.quota_bytes);
        has_headroom(quota, defrag::expected_size(view, report))
            && (is_raised || !has_too_much_data(report))
    };
    // Where revisions differ, the history may be all that shows which writes a side lacks.
    let compact = view.desired.defragmentation.compact_on_no_space
        && !view.revisions_differ()
        && view.last_status.compacted_revision < Some(revision)
        && !view.reports().all(would_fit);
    compact.then(|| saving(view, revision).unwrap_or(Step::Compact(revision)))
}

/// A compaction erases what filled the store, and changes that the archive lacks.
fn saving(view: &View, revision: i64) -> Option<Step> {
    let since = view.chores.no_space_since;
    since.filter(|since| (0..SAVING_SECS).contains(&(view.now - since)))?;
    let has_log = (view.desired.archive()).is_some_and(|archive| archive.interval_secs > 0);
    let archived = view.archiver.state().map(|state| state.revision);
    let what = if has_log && archived < Some(revision) {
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
    let reaches = |(bytes, limit): (i64, i64)| limit > 0 && bytes >= limit / 100 * percent;
    view.reports().any(|report| {
        reaches((report.db_size, report.quota))
            || (report.data_bytes.zip(report.data_limit)).is_some_and(reaches)
    })
}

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
    let able = (view.voters().filter(|_| matters))
        .filter(|slot| slot.report().is_some_and(|report| report.history.is_some()));
    let best = able.max_by_key(|slot| (!slot.refuses_clients(), slot.healthy))?;
    Some(best.ordinal)
}

/// Reports a volume on which NOSPACE could not be ended.
pub(super) fn low_disk_space(view: &View) -> Option<Step> {
    let (slot, report) = view.voters().find_map(|slot| {
        let report = slot.report()?;
        let in_use = report.db_size_in_use;
        // Data that fills the quota needs a larger one, which the condition NoSpace says.
        let is_low = lacks_disk(report, in_use) && has_headroom(report.quota, in_use);
        (is_low && !report.disk_full && !auto_grow::is_imminent(view)).then_some((slot, report))
    })?;
    Some(Reason::LowDiskSpace.wait(format!(
        "the volume of {} has no room to defragment a database that reaches its quota of {}, so \
         NOSPACE would not end: raise spec.storage.size with `kubectl edit stc {}` until it \
         holds twice the quota, and 400 MiB for the log",
        view.name(slot),
        human(report.quota),
        view.desired.name
    )))
}

pub(super) fn corrupt(view: &View) -> Option<Step> {
    let group = view.group.as_ref()?;
    // An alarm names no member if no hash has a majority. No removal settles which data is right.
    // A mirror's fence names no member either, and lifting it would let two stores serve.
    group
        .alarms
        .iter()
        .filter(|alarm| alarm.kind == AlarmType::Corrupt && !alarm.is_fence())
        .find_map(|alarm| alarm.member.filter(|id| group.member(*id).is_none()))
        .map(Step::DisarmCorrupt)
}
