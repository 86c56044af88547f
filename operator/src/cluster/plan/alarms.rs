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
use crate::store::{AlarmType, MemberReport};

/// Share of the quota below which there is headroom.
const HEADROOM_PERCENT: i64 = 90;

pub(super) fn no_space(view: &View) -> Option<Step> {
    if !view.has_alarm(AlarmType::Nospace) || view.has_alarm(AlarmType::Corrupt) {
        return None;
    }
    let revision = view.reports().map(|report| report.revision).max()?;
    if view
        .reports()
        .all(|report| has_headroom(report.quota, report.db_size))
    {
        return Some(Step::DisarmNoSpace);
    }
    // History is kept if a defragmentation, or a larger quota that is being rolled out, will do.
    let would_fit = |report: &MemberReport| {
        has_headroom(
            report.quota.max(view.desired.quota_bytes),
            defrag::expected_size(view, report),
        )
    };
    let compact = view.desired.defragmentation.compact_on_no_space
        && view.last_status.compacted_revision < Some(revision)
        && !view.reports().all(would_fit);
    compact.then_some(Step::Compact(revision))
}

pub(super) fn corrupt(view: &View) -> Option<Step> {
    let group = view.group.as_ref()?;
    // ID 0 means that no hash has a majority, so no removal has settled which data is right.
    group
        .alarms
        .iter()
        .find(|a| a.kind == AlarmType::Corrupt && a.member != 0 && group.member(a.member).is_none())
        .map(|alarm| Step::DisarmCorrupt(alarm.member))
}

pub(super) fn has_headroom(quota: i64, size: i64) -> bool {
    quota > 0 && i128::from(size) * 100 < i128::from(quota) * i128::from(HEADROOM_PERCENT)
}
