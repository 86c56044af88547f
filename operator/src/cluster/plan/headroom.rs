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
    match (report.data_limit, report.data_bytes) {
        (Some(limit), Some(bytes)) => !has_headroom(limit, bytes),
        _ => false,
    }
}

/// Whether the disk would be too small to end NOSPACE with `in_use` bytes of live data.
///
/// That takes a defragmentation, which writes a copy of the live data. By then the database has
/// grown to its quota and the log to its usual size, and both take from what is free today.
pub(super) fn lacks_disk(report: &MemberReport, in_use: i64) -> bool {
    let Some(free_now) = report.disk_free else {
        return false;
    };

    let database_growth = (report.quota - report.db_size).max(0);
    let log_growth = report.log_growth.unwrap_or(0);
    let free_at_quota = free_now - (database_growth + log_growth);

    // A member asks for 1.25 times its live data, and for the reserve, before it defragments.
    let copy_bytes = (in_use + in_use / 4).min(report.quota);
    free_at_quota < copy_bytes + DISK_RESERVE_BYTES
}
