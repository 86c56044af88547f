//! Plans the recovery from a NOSPACE alarm: defragment if that helps, then disarm.
//!
//! The alarm is disarmed only with headroom, or the next write would raise it again. If live data
//! fills the quota, the user must raise the quota, or delete keys and compact.

use super::{DefragCause, Step, defrag, serving};
use crate::cluster::observe::Observed;
use crate::cluster::validate::Desired;
use crate::store_client::StoreReport;

/// Share of the quota below which there is headroom.
const HEADROOM_PERCENT: i64 = 90;

pub(super) fn plan(desired: &Desired, observed: &Observed) -> Option<Step> {
    let report = serving(observed).filter(|r| r.no_space())?;
    if has_headroom(report, report.db_size) {
        return Some(Step::DisarmNoSpace);
    }
    // Defragmentation cannot shrink the database below its live data.
    let would_help = has_headroom(report, defrag::expected_size(observed, report));
    (would_help && defrag::may_run(desired, observed))
        .then_some(Step::Defragment(DefragCause::NoSpace))
}

fn has_headroom(report: &StoreReport, size: i64) -> bool {
    report.quota > 0
        && i128::from(size) * 100 < i128::from(report.quota) * i128::from(HEADROOM_PERCENT)
}
