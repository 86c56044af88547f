//! Schedules defragmentation: on request, by `--auto-defrag`, near the quota, or to change engine.
//!
//!     asked (RPC) ------+
//!     rule -------------+--> one at a time --> Store::defragment (online)
//!     quota, engine ----+
//!
//! Promises: only one runs at a time, and callers that arrive during a run share the next one. A
//! run continues when its caller disconnects. Each member decides for itself, since file sizes are
//! not replicated.
//! Not here: the rewrite itself and the check for free disk space (`ballast_storage`).

mod rule;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ballast_storage::mvcc::{DefragReport, Garbage, Pace, Sizes, Store};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::config::AutoDefrag;
use crate::runtime::clock;
use crate::runtime::fatal::stop_on_storage_error;
use crate::runtime::tasks::blocking;
use crate::telemetry::metrics;
use rule::Backoff;

/// How often the rule is evaluated. The sizes are in memory, so this is cheap.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// Above this share of the quota a member defragments early, so that few writes have to wait.
const QUOTA_NEAR_PERCENT: u64 = 90;
/// The share of the quota that such an early run must free.
const QUOTA_EARLY_GAIN_PERCENT: u64 = 10;
/// The share of the quota that must be free after a run for which a write waits. Without a minimum,
/// a full member would defragment all the time.
const QUOTA_HEADROOM_PERCENT: u64 = 5;
/// Below this much live data the measured overhead says nothing about a larger database.
const OVERHEAD_SAMPLE_BYTES_MIN: u64 = 1 << 20;
/// The minimum time between two checks that find nothing to do.
const CHECK_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// How often a write that waits for space checks on a running compaction.
const COMPACTION_POLL: Duration = Duration::from_millis(20);
/// For this long, writes wait for any compaction that is at work, whatever it will free.
const ANY_COMPACTION_WAIT_MAX: Duration = Duration::from_mins(1);
/// A snapshot that cannot go to a file is aborted when it has held a compaction for this long.
pub(crate) const HOLD_MAX: Duration = Duration::from_mins(10);
/// Writes stop waiting for a compaction that began this long ago, even if it would make room, and
/// get NOSPACE instead of timeouts.
const COMPACTION_WAIT_MAX: Duration = HOLD_MAX.saturating_add(ANY_COMPACTION_WAIT_MAX);

/// The reason for a defragmentation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    Asked,
    Rule,
    Quota,
    /// The database is not in the engine that `--storage-engine` names.
    Engine,
}

impl Cause {
    pub const fn name(self) -> &'static str {
        match self {
            Cause::Asked => "asked",
            Cause::Rule => "rule",
            Cause::Quota => "quota",
            Cause::Engine => "engine",
        }
    }

    const fn pace(self) -> Pace {
        match self {
            Cause::Asked | Cause::Rule | Cause::Engine => Pace::Background,
            Cause::Quota => Pace::Urgent,
        }
    }
}

/// A defragmentation failed and left the database unchanged.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct DefragError(String);

type Outcome = Result<DefragReport, DefragError>;

/// A defragmentation that has ended.
#[derive(Clone, Debug)]
pub struct Finished {
    pub cause: Cause,
    pub at: Instant,
    pub outcome: Outcome,
}

/// Runs defragmentations, one at a time.
#[derive(Debug)]
pub struct Defragmenter {
    store: Arc<Store>,
    quota_bytes: Option<u64>,
    /// Held by the task that defragments.
    run_lock: Arc<tokio::sync::Mutex<()>>,
    /// The number of runs started.
    started: AtomicU64,
    running: Mutex<Option<(Cause, Instant)>>,
    last: Mutex<LastRun>,
    /// Wakes the background loop when the file nears the quota.
    near_quota: Notify,
    /// The last measurement, which all waiting writes share.
    garbage: Arc<tokio::sync::Mutex<Option<Measured>>>,
}

/// What the compactions up to a revision were about to free.
#[derive(Clone, Copy, Debug)]
struct Measured {
    compact_revision: i64,
    garbage: Garbage,
}

#[derive(Clone, Debug, Default)]
struct LastRun {
    finished: Option<Finished>,
    /// File bytes per thousand live bytes after the last successful run: the engine's own overhead.
    permille: Option<u64>,
}

impl LastRun {
    fn measure_overhead(&mut self, report: &DefragReport) {
        // Space that a concurrent compaction freed in the copy is reclaimable, not overhead.
        if !report.overlapped_compaction {
            let after = report.after;
            self.permille = (after.in_use >= OVERHEAD_SAMPLE_BYTES_MIN)
                .then(|| after.allocated.saturating_mul(1000) / after.in_use);
        }
    }
}

impl Defragmenter {
    pub fn new(store: Arc<Store>, quota_bytes: Option<u64>) -> Self {
        Self {
            store,
            quota_bytes,
            run_lock: Arc::default(),
            started: AtomicU64::new(0),
            running: Mutex::default(),
            last: Mutex::default(),
            near_quota: Notify::new(),
            garbage: Arc::default(),
        }
    }

    /// Rewrites the database, or waits for a run that began after this call.
    pub async fn run(self: &Arc<Self>, cause: Cause) -> Outcome {
        let seen = self.started.load(Ordering::Acquire);
        let run_lock = Arc::clone(&self.run_lock).lock_owned().await;
        if self.started.load(Ordering::Acquire) > seen
            && let Some(finished) = self.finished()
        {
            return finished.outcome;
        }
        self.started.fetch_add(1, Ordering::AcqRel);
        let this = Arc::clone(self);
        let running = blocking(move || {
            let outcome = this.run_now(cause);
            drop(run_lock);
            outcome
        });
        running
            .await
            .unwrap_or_else(|error| Err(DefragError(error.to_string())))
    }

    pub fn is_running(&self) -> bool {
        self.run_lock.try_lock().is_err()
    }

    /// The cause and the start of the current run.
    pub fn running(&self) -> Option<(Cause, Instant)> {
        *self.running.lock()
    }

    /// The last run that ended.
    pub fn finished(&self) -> Option<Finished> {
        self.last.lock().finished.clone()
    }

    fn run_now(&self, cause: Cause) -> Outcome {
        *self.running.lock() = Some((cause, clock::now()));
        let before = self.store.sizes();
        tracing::info!(
            cause = cause.name(),
            size_bytes = before.allocated,
            size_in_use_bytes = before.in_use,
            "starting defragment"
        );
        let outcome = self
            .store
            .defragment(cause.pace())
            .map_err(|error| DefragError(error.to_string()));
        metrics::count_defrag(cause.name(), outcome.is_ok());
        let mut last = self.last.lock();
        match &outcome {
            Ok(report) => {
                let after = report.after;
                last.measure_overhead(report);
                tracing::info!(
                    cause = cause.name(),
                    size_bytes_before = report.before.allocated,
                    size_bytes_after = after.allocated,
                    size_in_use_bytes = after.in_use,
                    took = ?report.took,
                    "finished defragment"
                );
            }
            // The old database is still in place: a full disk must not stop the member.
            Err(error) => {
                tracing::warn!(cause = cause.name(), error = %error, "failed to defragment");
            }
        }
        last.finished = Some(Finished {
            cause,
            at: clock::now(),
            outcome: outcome.clone(),
        });
        *self.running.lock() = None;
        outcome
    }

    /// Estimates the file size after a defragmentation.
    fn expected_bytes(&self, sizes: Sizes) -> u64 {
        let permille = self.last.lock().permille.unwrap_or(1000).max(1000);
        (sizes.in_use / 1000)
            .saturating_mul(permille)
            .min(sizes.allocated)
    }

    /// True when the file is near the quota and a run would free a useful part of it.
    fn should_make_room(&self) -> bool {
        let Some(quota) = self.quota_bytes else {
            return false;
        };
        let sizes = self.store.sizes();
        let gain = sizes.allocated - self.expected_bytes(sizes).min(sizes.allocated);
        sizes.allocated * 100 >= quota.saturating_mul(QUOTA_NEAR_PERCENT)
            && gain * 100 >= quota.saturating_mul(QUOTA_EARLY_GAIN_PERCENT)
    }

    /// Wakes the background loop if the file is near the quota and can shrink.
    pub fn wake_if_near_quota(&self, allocated: u64, quota: u64) {
        let near = allocated.saturating_mul(100) >= quota.saturating_mul(QUOTA_NEAR_PERCENT);
        if near && self.should_make_room() {
            self.near_quota.notify_one();
        }
    }

    /// Defragments if that can make `cost` more bytes fit the quota, and waits while a compaction
    /// or a backup has yet to let go of the space. The caller checks the size again.
    pub async fn make_room(self: &Arc<Self>, quota: u64, cost: u64) {
        let is_full = || self.store.sizes().allocated + cost >= quota;
        let fits_without = |garbage: Garbage| self.fits(quota, cost, garbage.stored_bytes);

        while is_full() {
            let _hurry = self.store.hurry();

            // Read before the sizes, so that a compaction which ends in between is not missed.
            let was_freeing = self.is_freeing(fits_without).await;
            if !fits_without(Garbage::default()) {
                if !was_freeing {
                    return;
                }
                tokio::time::sleep(COMPACTION_POLL).await;
                continue;
            }

            let has_failed = match self.run(Cause::Quota).await {
                Ok(report) if report.overlapped_compaction => continue,
                outcome => outcome.is_err(),
            };

            // Another run would end like this one, until the garbage has gone, or until a
            // snapshot's file has left the disk to the copy. If neither is to come, the caller
            // raises the alarm.
            let lacks_lent_disk = || has_failed && self.store.has_lent_disk();
            if !was_freeing && !lacks_lent_disk() && !self.is_freeing(fits_without).await {
                return;
            }
            while is_full() && (lacks_lent_disk() || self.is_freeing(fits_without).await) {
                tokio::time::sleep(COMPACTION_POLL).await;
            }
        }
    }

    /// Waits while a compaction may still bring the uncompressed data below `bytes`.
    pub async fn wait_for_less_data(&self, bytes: u64) {
        let fits_without =
            |garbage: Garbage| self.store.data_bytes().saturating_sub(garbage.data_bytes) < bytes;
        while !fits_without(Garbage::default()) {
            let _hurry = self.store.hurry();
            if !self.is_freeing(fits_without).await {
                return;
            }
            tokio::time::sleep(COMPACTION_POLL).await;
        }
    }

    /// True when a compaction is worth waiting for: its records count as live until they are
    /// deleted. One that is slow, or that a snapshot or a hash holds back, is worth it only if the
    /// write would fit without the garbage. Otherwise the store is really full.
    async fn is_freeing(&self, fits_without: impl Fn(Garbage) -> bool) -> bool {
        let Some(time) = self.store.compacting_for() else {
            return false;
        };
        if time < ANY_COMPACTION_WAIT_MAX && !self.store.is_held() {
            return true;
        }
        // A measurement that the member's stop has ended must not cause an alarm.
        time < COMPACTION_WAIT_MAX && self.garbage().await.is_none_or(fits_without)
    }

    /// What the scheduled compactions will free. It is measured once for each compaction.
    async fn garbage(&self) -> Option<Garbage> {
        let mut last = Arc::clone(&self.garbage).lock_owned().await;
        let compact_revision = self.store.view().compact_revision();
        if let Some(measured) = *last
            && measured.compact_revision == compact_revision
        {
            return Some(measured.garbage);
        }

        // The task keeps the lock, so a client that gives up does not start a second walk.
        let store = Arc::clone(&self.store);
        let measuring = blocking(move || {
            let garbage = store.garbage().inspect_err(stop_on_storage_error).ok()?;
            *last = Some(Measured {
                compact_revision,
                garbage,
            });
            Some(garbage)
        });
        measuring.await.ok()?
    }

    /// Whether `cost` would fit after a run, if `garbage_bytes` went first.
    fn fits(&self, quota: u64, cost: u64, garbage_bytes: u64) -> bool {
        let mut sizes = self.store.sizes();
        sizes.in_use = sizes.in_use.saturating_sub(garbage_bytes);
        let expected = self.expected_bytes(sizes);
        let headroom = quota.saturating_mul(QUOTA_HEADROOM_PERCENT) / 100;
        expected.saturating_add(cost).saturating_add(headroom) < quota
    }
}

/// Defragments when the rule holds or the quota is near, until `stop`.
pub(crate) async fn run_automatically(
    defragmenter: Arc<Defragmenter>,
    rule: Option<AutoDefrag>,
    stop: CancellationToken,
) {
    let interval = rule.map_or(AutoDefrag::default().interval, |rule| rule.interval);
    let mut backoff = Backoff::new(interval);
    let mut quota_backoff = Backoff::new(interval);
    loop {
        tokio::select! {
            () = stop.cancelled() => return,
            () = tokio::time::sleep(CHECK_INTERVAL.min(interval)) => {}
            () = defragmenter.near_quota.notified() => {}
        }
        if defragmenter.is_running() || defragmenter.store.is_compacting() {
            continue;
        }
        let now = clock::now();
        let sizes = defragmenter.store.sizes();
        let expected = defragmenter.expected_bytes(sizes);
        let by_rule = rule.is_some_and(|rule| rule::holds(rule, sizes.allocated, expected));
        let cause = if by_rule && backoff.is_over(now) {
            Cause::Rule
        } else if defragmenter.should_make_room() && quota_backoff.is_over(now) {
            Cause::Quota
        } else {
            tokio::select! {
                () = stop.cancelled() => return,
                () = tokio::time::sleep(CHECK_INTERVAL_MIN.min(interval)) => continue,
            }
        };
        tokio::select! {
            () = stop.cancelled() => return,
            _ = defragmenter.run(cause) => {}
        }
        let end = clock::now();
        match cause {
            Cause::Quota => quota_backoff.begin(now, end),
            _ => backoff.begin(now, end),
        }
    }
}

#[cfg(test)]
pub(crate) mod tests;
