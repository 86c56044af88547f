//! A simulated disk: steps the log writer and the committer at times drawn from the seed.
//!
//! Writes that are queued between two steps exist only in memory and are lost in a crash, so they
//! must not have been acknowledged.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use ballast_storage::runner::{Runner, Wait, Worker};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::time::Instant;

/// Milliseconds between two group commits of the log, and between two batches of the committer.
const LOG: RangeInclusive<u64> = 2..=10;
const COMMITTER: RangeInclusive<u64> = 5..=80;
/// The probability that a step takes `SLOWDOWN` times longer. On a slow disk every step does.
const HICCUP: f64 = 0.01;
const SLOWDOWN: u64 = 30;
/// How often the disk checks for new workers, and for the end of a hang.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) struct Disk {
    workers: Mutex<Vec<ScheduledWorker>>,
    rng: Mutex<StdRng>,
    is_slow: Arc<AtomicBool>,
    /// No worker is stepped while this is set.
    hangs: Arc<AtomicBool>,
}

struct ScheduledWorker {
    worker: Box<dyn Worker>,
    interval_millis: RangeInclusive<u64>,
    next: Instant,
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Disk").finish_non_exhaustive()
    }
}

impl Runner for Disk {
    fn start(&self, name: &str, worker: Box<dyn Worker>) -> io::Result<Option<JoinHandle<()>>> {
        let interval_millis = match name {
            "wal" => LOG,
            _ => COMMITTER,
        };
        self.workers.lock().push(ScheduledWorker {
            worker,
            interval_millis,
            next: Instant::now(),
        });
        Ok(None)
    }
}

impl Disk {
    pub(crate) fn new(seed: u64, is_slow: Arc<AtomicBool>, hangs: Arc<AtomicBool>) -> Arc<Self> {
        Arc::new(Self {
            workers: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            is_slow,
            hangs,
        })
    }

    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            while self.hangs.load(Ordering::Relaxed) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let now = Instant::now();
            let mut next = now + POLL_INTERVAL;
            self.workers.lock().retain_mut(|scheduled| {
                let keep = now < scheduled.next || scheduled.worker.step(Wait::No);
                if now >= scheduled.next {
                    scheduled.next = now + self.pause(scheduled.interval_millis.clone());
                }
                next = next.min(scheduled.next);
                keep
            });
            tokio::time::sleep_until(next).await;
        }
    }

    fn pause(&self, interval_millis: RangeInclusive<u64>) -> Duration {
        let mut rng = self.rng.lock();
        let millis = rng.random_range(interval_millis);
        let is_slow = self.is_slow.load(Ordering::Relaxed) || rng.random_bool(HICCUP);
        Duration::from_millis(if is_slow { millis * SLOWDOWN } else { millis })
    }
}
