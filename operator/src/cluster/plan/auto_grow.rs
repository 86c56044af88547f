//! Plans the expansion of the data claims under `storage.autoGrow`.
//!
//! ```text
//! live data needs room -> one claim gets a larger request, and an annotation that records it
//!     -> the other claims follow -> (effective.rs: a quota in percent follows) -> (roll.rs)
//! ```
//!
//! Promises: history alone causes no growth. The spec and `VolumeMarks::size` stay as they are,
//! because `is_unsuitable` would take a size above the spec's for a request to shrink.

use super::headroom::lacks_disk;
use super::questions::is_unsuitable;
use super::{ReasonExt, Step};
use crate::clock;
use crate::cluster::view::{View, Volume};
use crate::cluster::wait::Reason;
use crate::crd::PrefixUsage;
use crate::quantity::human;
use crate::store::{MemberReport, Usage};

/// Live data may take this share of a quota that is given in percent of the volume.
const LIVE_PERCENT: i64 = 70;
/// How long the need must last. Just after a compaction, the database still holds history that the
/// usage no longer counts.
const CONFIRM_SECS: i64 = 5;
const MIB: i64 = 1 << 20;

/// The voters' claims that take part in the growth. An unbound claim cannot be expanded, and an
/// unsuitable one is about to be replaced.
fn claims(view: &View) -> impl Iterator<Item = &Volume> {
    let all = view.voters().filter_map(|slot| slot.usable_volume());
    all.filter(|volume| !volume.pending && !is_unsuitable(view, volume))
}

/// The size of the smallest of those claims, as far as `autoGrow` may have taken it.
pub fn grown_size(view: &View) -> Option<i64> {
    let max_bytes = view.desired.auto_grow.as_ref()?.max_bytes;
    claims(view)
        .map(|volume| volume.requested.min(max_bytes))
        .min()
}

/// Whether live data needs larger volumes. Without `usage` all data counts as live.
pub(super) fn needs_room(view: &View, usage: Option<&Usage>) -> bool {
    let is_cramped = |report: &MemberReport| {
        let live = live_bytes_in_database(report, usage);
        let uncompressed = usage.map(|usage| usage.live_bytes).or(report.data_bytes);
        let fills_quota = exceeds_live_share(live, report.quota)
            || (uncompressed.zip(report.data_limit))
                .is_some_and(|(bytes, limit)| exceeds_live_share(bytes, limit));

        // A larger volume raises only a quota that is given in percent.
        let quota_would_grow = view.desired.quota_percent.is_some();
        (fills_quota && quota_would_grow) || lacks_disk(report, live)
    };
    view.desired.auto_grow.is_some() && view.reports().any(is_cramped)
}

fn exceeds_live_share(bytes: i64, limit: i64) -> bool {
    bytes > limit / 100 * LIVE_PERCENT
}

/// Estimates how much of the database holds the keys' current versions. The usage counts bytes
/// before compression, so only its ratio of live data to all data applies to the database.
fn live_bytes_in_database(report: &MemberReport, usage: Option<&Usage>) -> i64 {
    let Some(usage) = usage else {
        return report.db_size_in_use;
    };
    let in_use = i128::from(report.db_size_in_use);
    (in_use * i128::from(usage.live_bytes) / i128::from(usage.bytes.max(1))) as i64
}

/// Whether the last expansion has yet to reach a file system or a member's quota.
fn is_under_way(view: &View) -> bool {
    let is_growing = |volume: &Volume| {
        volume.requested < view.desired.storage_bytes
            || volume
                .capacity
                .is_some_and(|bytes| bytes < volume.requested)
    };
    let has_old_quota = |report: &MemberReport| report.quota < view.desired.quota_bytes;
    claims(view).any(is_growing) || view.reports().any(has_old_quota)
}

/// Whether live data needs more room than the volumes have or are about to have.
pub fn is_short_of_room(view: &View) -> bool {
    // Without the usage, history cannot be told from live data.
    let usage = view.chores.usage.as_ref();
    usage.is_some() && needs_room(view, usage) && !is_under_way(view)
}

/// Whether an expansion is about to start or to end, so that a lack of room needs no person.
pub(super) fn is_imminent(view: &View) -> bool {
    if view.desired.auto_grow.is_none() {
        return false;
    }
    match plan(view) {
        // A wait means that the ceiling or the interval holds the expansion back.
        Some(step) => step.is_action(),
        None => is_under_way(view) || is_short_of_room(view),
    }
}

/// Expands the smallest claim, or says what keeps it from growing.
pub(super) fn plan(view: &View) -> Option<Step> {
    let rule = view.desired.auto_grow.as_ref()?;
    let smallest = claims(view).min_by_key(|volume| volume.requested)?;
    let size = smallest.requested;

    // An expansion that has begun on one claim is completed on the others, without further checks.
    let target = claims(view)
        .filter_map(|volume| volume.grown)
        .map(|(_time, bytes)| bytes.min(rule.max_bytes))
        .max();
    if let Some(bytes) = target.filter(|bytes| *bytes > size) {
        return Some(Step::GrowVolume(smallest.ordinal, bytes));
    }

    if !is_short_of_room(view) {
        return None;
    }
    if size >= rule.max_bytes {
        return Some(at_ceiling(view, rule.max_bytes));
    }

    // Clouds limit how often a volume may be resized.
    let allowed_at = last_expansion(view).map(|time| time + rule.min_interval_secs);
    if let Some(time) = allowed_at.filter(|time| *time > view.now) {
        return Some(Reason::WaitingToGrow.wait(format!(
            "live data needs larger volumes, which storage.autoGrow.minIntervalSeconds allows at {}",
            clock::at(time).0
        )));
    }

    // A claim cannot shrink again, so the need must last. The absolute value keeps a clock that was
    // set back from delaying the expansion.
    let short_secs = (view.now - view.chores.short_since?).abs();
    if short_secs < CONFIRM_SECS {
        return None;
    }

    let bytes = enlarged(size, rule.step_percent).min(rule.max_bytes);
    Some(Step::GrowVolume(smallest.ordinal, bytes))
}

/// When a claim was last expanded. A time from a clock that was ahead does not count.
fn last_expansion(view: &View) -> Option<i64> {
    claims(view)
        .filter_map(|volume| volume.grown)
        .map(|(time, _bytes)| time)
        .filter(|time| !clock::is_in_future(&clock::at(*time), view.now))
        .max()
}

/// `size` and `percent` of it more, rounded up to a whole MiB.
fn enlarged(size: i64, percent: i64) -> i64 {
    let increase = (size / 100).saturating_mul(percent);
    size.saturating_add(increase).saturating_add(MIB - 1) / MIB * MIB
}

/// The wait at `maxSize`. It names the prefixes with the most live data first.
fn at_ceiling(view: &View, max_bytes: i64) -> Step {
    let usage = view.chores.usage.iter();
    let mut prefixes: Vec<_> = usage.flat_map(|usage| &usage.prefixes).collect();
    prefixes.sort_by_key(|prefix| std::cmp::Reverse(prefix.live_bytes));
    let names: Vec<_> = prefixes.into_iter().map(PrefixUsage::name).collect();

    Reason::VolumeAtMaxSize.wait(format!(
        "live data needs larger volumes than storage.autoGrow.maxSize, {}: raise it with \
         `kubectl edit stc {}`, or delete keys; the largest prefixes are {}",
        human(max_bytes),
        view.desired.name,
        names.join(", ")
    ))
}
