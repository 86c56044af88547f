//! Plans the expansion of the data claims under `storage.autoGrow`.
//!
//! ```text
//! live data needs room -> one claim gets a larger request and a mark -> the others follow the mark
//!     -> (effective.rs: a quota in percent follows) -> (roll.rs)
//! ```
//!
//! Promises: history alone causes no growth. The spec and `marks.size` stay as they are, because
//! `is_unsuitable` would take a larger mark for a request to shrink.

use super::headroom::lacks_disk;
use super::questions::is_unsuitable;
use super::{ReasonExt, Step};
use crate::clock;
use crate::cluster::view::{View, Volume};
use crate::cluster::wait::Reason;
use crate::crd::PrefixUsage;
use crate::quantity::human;
use crate::store::{MemberReport, Usage};

/// Share of a quota in percent that live data may take.
const LIVE_PERCENT: i64 = 70;
/// How long the need must last. Just after a compaction, the database still holds history that the
/// usage no longer counts.
const CONFIRM_SECS: i64 = 5;
const MIB: i64 = 1 << 20;

/// The claims that follow the growth. One that is due for replacement does not.
fn claims(view: &View) -> impl Iterator<Item = &Volume> {
    let all = view.voters().filter_map(|slot| slot.usable_volume());
    all.filter(|volume| !volume.pending && !is_unsuitable(view, volume))
}

/// The size of the smallest of those claims, as far as `autoGrow` may have taken it.
pub fn grown_size(view: &View) -> Option<i64> {
    let max_bytes = view.desired.auto_grow.as_ref()?.max_bytes;
    claims(view).map(|it| it.requested.min(max_bytes)).min()
}

/// Whether live data needs larger volumes. Without `usage` all data counts as live.
pub(super) fn needs_room(view: &View, usage: Option<&Usage>) -> bool {
    let is_above = |bytes: i64, limit: i64| bytes > limit / 100 * LIVE_PERCENT;
    let needs = |report: &MemberReport| {
        let in_use = i128::from(report.db_size_in_use);
        let live = usage.map_or(in_use, |usage| {
            in_use * i128::from(usage.live_bytes) / i128::from(usage.bytes.max(1))
        }) as i64;
        let uncompressed = usage.map(|usage| usage.live_bytes).or(report.data_bytes);
        let fills_quota = is_above(live, report.quota)
            || (uncompressed.zip(report.data_limit)).is_some_and(|(n, limit)| is_above(n, limit));
        (fills_quota && view.desired.quota_percent.is_some()) || lacks_disk(report, live)
    };
    view.desired.auto_grow.is_some() && view.reports().any(needs)
}

/// Whether the last expansion has yet to reach a file system or a member's quota.
fn is_under_way(view: &View) -> bool {
    let is_growing = |volume: &Volume| {
        volume.requested < view.desired.storage_bytes
            || volume.capacity.is_some_and(|it| it < volume.requested)
    };
    claims(view).any(is_growing) || view.reports().any(|r| r.quota < view.desired.quota_bytes)
}

/// Whether live data needs more room than the volumes have or are about to have.
pub fn is_short_of_room(view: &View) -> bool {
    let usage = view.chores.usage.as_ref();
    usage.is_some() && needs_room(view, usage) && !is_under_way(view)
}

/// Whether an expansion is about to start or to end, so that a lack of room needs no person.
pub(super) fn is_imminent(view: &View) -> bool {
    view.desired.auto_grow.is_some()
        && match plan(view) {
            Some(step) => step.is_action(),
            None => is_under_way(view) || is_short_of_room(view),
        }
}

pub(super) fn plan(view: &View) -> Option<Step> {
    let rule = view.desired.auto_grow.as_ref()?;
    let smallest = claims(view).min_by_key(|volume| volume.requested)?;
    let (ordinal, size) = (smallest.ordinal, smallest.requested);
    let marks = || claims(view).filter_map(|volume| volume.grown);
    let reached = marks().map(|(_, bytes)| bytes.min(rule.max_bytes)).max();
    if let Some(bytes) = reached.filter(|bytes| *bytes > size) {
        return Some(Step::GrowVolume(ordinal, bytes));
    }
    if !is_short_of_room(view) {
        return None;
    }
    if size >= rule.max_bytes {
        return Some(at_ceiling(view, rule.max_bytes));
    }
    let times = marks().map(|(time, _)| time);
    let last = times.filter(|time| !clock::is_in_future(&clock::at(*time), view.now));
    let next = last.max().map(|time| time + rule.min_interval_secs);
    if let Some(next) = next.filter(|next| *next > view.now) {
        return Some(Reason::WaitingToGrow.wait(format!(
            "live data needs larger volumes, which storage.autoGrow.minIntervalSeconds allows at {}",
            clock::at(next).0
        )));
    }
    let since = view.chores.short_since?;
    let step = (size / 100).saturating_mul(rule.step_percent);
    let bytes = size.saturating_add(step).saturating_add(MIB - 1) / MIB * MIB;
    ((view.now - since).abs() >= CONFIRM_SECS)
        .then_some(Step::GrowVolume(ordinal, bytes.min(rule.max_bytes)))
}

fn at_ceiling(view: &View, max_bytes: i64) -> Step {
    let mut prefixes: Vec<_> = view.chores.usage.iter().flat_map(|u| &u.prefixes).collect();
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
