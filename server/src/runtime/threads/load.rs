//! Measures how busy the runtimes are, and so decides when clients need the pool.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;

use super::Side;
use crate::runtime::clock;

/// Clients move to the pool when the main thread was busy for this share of this time. A shorter
/// window would also be filled by a small burst, or by a wait for a core.
const BUSY_SHARE: f64 = 0.8;
pub(super) const BUSY_WINDOW: Duration = Duration::from_millis(50);
/// They return when all threads together were busy for less than this share of this time.
const CALM_SHARE: f64 = 0.6;
pub(super) const CALM_WINDOW: Duration = Duration::from_millis(500);
/// They also move, and stay away, while this many threads are blocked. If clients took all the
/// threads that can stand in for the main one, the heartbeats would stop.
const BLOCKED_MAX: usize = 8;

#[derive(Debug, Default)]
pub(super) struct Load {
    /// In the order of [`Side`].
    sleep: [Mutex<Sleep>; 2],
    /// The window in which the main thread is being measured.
    window: Mutex<Option<Window>>,
    /// The threads of both runtimes that are in `may_block`.
    blocked: AtomicUsize,
}

#[derive(Clone, Copy, Debug)]
struct Window {
    began: Instant,
    slept_before: Duration,
}

/// For how long a runtime's workers have slept. tokio's own busy time loses what a worker did
/// before it was handed to another thread.
#[derive(Debug, Default)]
struct Sleep {
    sleepers: u32,
    counted_until: Option<Instant>,
    total: Duration,
}

impl Load {
    pub(super) fn falls_asleep(&self, side: Side) {
        self.sleep[side as usize].lock().count(1);
    }

    pub(super) fn wakes_up(&self, side: Side) {
        self.sleep[side as usize].lock().count(-1);
    }

    pub(super) fn blocks(&self) {
        self.blocked.fetch_add(1, Relaxed);
    }

    pub(super) fn unblocks(&self) {
        self.blocked.fetch_sub(1, Relaxed);
    }

    /// Clients' tasks ask, so an idle member needs no timer.
    pub(super) fn needs_pool(&self) -> bool {
        self.are_many_blocked() || self.has_busy_window_ended()
    }

    /// Returns once one thread would do for the work of all `workers`.
    pub(super) async fn until_calm(&self, workers: usize) {
        let slept = || self.slept(Side::Main) + self.slept(Side::Pool);
        loop {
            let (began, slept_before) = (clock::now(), slept());
            tokio::time::sleep(CALM_WINDOW).await;

            let calm_sleep = (clock::now() - began).mul_f64(workers as f64 - CALM_SHARE);
            if slept() > slept_before + calm_sleep && !self.are_many_blocked() {
                break;
            }
        }
        *self.window.lock() = None;
    }

    fn are_many_blocked(&self) -> bool {
        self.blocked.load(Relaxed) >= BLOCKED_MAX
    }

    fn has_busy_window_ended(&self) -> bool {
        let (mut window, now) = (self.window.lock(), clock::now());
        if window.is_some_and(|window| now < window.began + BUSY_WINDOW) {
            return false;
        }

        let slept = self.slept(Side::Main);
        let ended = window.replace(Window {
            began: now,
            slept_before: slept,
        });
        ended.is_some_and(|ended| {
            slept < ended.slept_before + (now - ended.began).mul_f64(1.0 - BUSY_SHARE)
        })
    }

    fn slept(&self, side: Side) -> Duration {
        self.sleep[side as usize].lock().total()
    }
}

impl Sleep {
    /// Notes that a worker falls asleep or wakes up.
    fn count(&mut self, change: i32) {
        self.total();
        self.sleepers = self.sleepers.saturating_add_signed(change);
    }

    fn total(&mut self) -> Duration {
        let now = clock::now();
        if let Some(before) = self.counted_until.replace(now) {
            self.total += (now - before) * self.sleepers;
        }
        self.total
    }
}
