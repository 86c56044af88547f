//! Says whether a member has room below its quota and on its disk.

use crate::store::MemberReport;

/// Share of the quota below which there is headroom.
const HEADROOM_PERCENT: i64 = 90;
/// What a member leaves free on its disk when it defragments.
const DISK_RESERVE_BYTES: i64 = 32 << 20;

/// Whether `size` stays clear of `quota`.
pub fn has_headroom(quota: i64, size: i64) -> bool {
    quota > 0 && i128::from(size) * 100 < i128::from(quota) * i128::from(HEADROOM_PERCENT)
}

/// Whether the data before compression leaves no headroom below its own limit. A defragmentation
/// does not change that.
pub fn has_too_much_data(report: &MemberReport) -> bool {
    (report.data_limit.zip(report.data_bytes)).is_some_and(|(limit, n)| !has_headroom(limit, n))
}

/// Whether NOSPACE could not be ended with that much data in use: a defragmentation writes a copy
/// of it, beside a database that has reached its quota and a log that has reached its usual size.
pub(super) fn lacks_disk(report: &MemberReport, in_use: i64) -> bool {
    let needed = (in_use + in_use / 4).min(report.quota) + DISK_RESERVE_BYTES;
    let growth = (report.quota - report.db_size).max(0) + report.log_growth.unwrap_or(0);
    report.disk_free.is_some_and(|free| free - growth < needed)
}
