//! Plans the end of alarms.
//!
//! ```text
//! NOSPACE   compact, if history fills the quota -> (defrag.rs) -> disarm
//! CORRUPT   (repair.rs: remove the member that the alarm names) -> disarm
//! ```
//!
//! NOSPACE is disarmed only with headroom, or the next write would raise it again. The operator has
//! to compact because kube-apiserver begins each compaction with a write, which is refused.

use super::{Step, defrag};
use crate::cluster::view::View;
use crate::cluster::wait::Reason;
use crate::quantity::human;
use crate::store::{AlarmType, MemberReport};

/// Share of the quota below which there is headroom.
const HEADROOM_PERCENT: i64 = 90;
/// What a member leaves free on its disk when it defragments.
const DISK_RESERVE_BYTES: i64 = 32 << 20;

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
    let compact = view.desired.defragmentation.compact_on_no_space
        && view.last_status.compacted_revision < Some(revision)
        && !view.reports().all(would_fit);
    compact.then_some(Step::Compact(revision))
}

/// Whether the data before compression leaves no headroom below its own limit. A defragmentation
/// does not change that.
pub fn has_too_much_data(report: &MemberReport) -> bool {
    (report.data_limit.zip(report.data_bytes)).is_some_and(|(limit, n)| !has_headroom(limit, n))
}

/// Reports a volume on which NOSPACE could not be ended: a defragmentation writes a copy of the
/// data in use, beside a database that has reached its quota.
pub(super) fn low_disk_space(view: &View) -> Option<Step> {
    let (slot, report) = view.voters().find_map(|slot| {
        let report = slot.report()?;
        let free_at_quota = report.disk_free? - (report.quota - report.db_size).max(0);
        let in_use = report.db_size_in_use;
        let needed = (in_use + in_use / 4).min(report.quota) + DISK_RESERVE_BYTES;
        // Data that fills the quota needs a larger one, which the condition NoSpace says.
        let is_low = free_at_quota < needed && has_headroom(report.quota, in_use);
        (is_low && !report.disk_full).then_some((slot, report))
    })?;
    Some(Reason::LowDiskSpace.wait(format!(
        "the volume of {} has no room to defragment a database that reaches its quota of {}, so \
         NOSPACE would not end: raise spec.storage.size with `kubectl edit stc {}` until the \
         quota is at most 45% of it",
        view.name(slot),
        human(report.quota),
        view.desired.name
    )))
}

pub(super) fn corrupt(view: &View) -> Option<Step> {
    let group = view.group.as_ref()?;
    // An alarm names no member if no hash has a majority. No removal settles which data is right.
    group
        .alarms
        .iter()
        .filter(|alarm| alarm.kind == AlarmType::Corrupt)
        .find_map(|alarm| alarm.member.filter(|id| group.member(*id).is_none()))
        .map(Step::DisarmCorrupt)
}

/// Whether `size` stays clear of `quota`.
pub fn has_headroom(quota: i64, size: i64) -> bool {
    quota > 0 && i128::from(size) * 100 < i128::from(quota) * i128::from(HEADROOM_PERCENT)
}
