//! A simulated disk: steps the log writer and the other workers at times drawn from the seed.
//!
//! Writes that are queued between two steps exist only in memory and are lost in a crash, so they
//! must not have been acknowledged.

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use ballast_storage::runner::{self, Runner, Wait, Worker};
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};
use tokio::time::Instant;

use crate::turns::InTurns;

/// Milliseconds between two group commits of the log, and between two batches of the committer.
const LOG: RangeInclusive<u64> = 2..=10;
const COMMITTER: RangeInclusive<u64> = 5..=80;
/// Milliseconds between two steps of a compaction, and of the watch hub's workers.
const COMPACTION: RangeInclusive<u64> = 5..=120;
const WATCH: RangeInclusive<u64> = 4..=40;
/// The probability that a step takes `SLOWDOWN` times longer. On a slow disk every step does.
const HICCUP: f64 = 0.01;
const SLOWDOWN: u64 = 30;
/// How often the disk checks for new workers, and for the end of a hang.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// How slow a machine's disk is.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Speed {
    pub(crate) is_slow: bool,
    /// No worker is stepped while this is set.
    pub(crate) hangs: bool,
    /// The time of every sync. Work that arrives during a sync waits for the next one.
    pub(crate) sync: Option<Duration>,
}

pub(crate) struct Disk {
    workers: Mutex<Vec<ScheduledWorker>>,
    rng: Mutex<StdRng>,
    speed: Arc<Mutex<Speed>>,
}

struct ScheduledWorker {
    worker: Box<dyn Worker>,
    interval_millis: RangeInclusive<u64>,
    next: Instant,
    /// The next step ends a sync that has begun.
    is_syncing: bool,
}

impl std::fmt::Debug for Disk {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Disk").finish_non_exhaustive()
    }
}

impl Runner for Disk {
    fn start(&self, name: &str, worker: Box<dyn Worker>) -> io::Result<Option<JoinHandle<()>>> {
        let (interval_millis, worker): (_, Box<dyn Worker>) = match name {
            "wal" => (LOG, worker),
            "compaction" => (COMPACTION, Box::new(InTurns::new(worker))),
            "watch-dispatch" | "watch-catch-up" => (WATCH, worker),
            _ => (COMMITTER, worker),
        };
        self.workers.lock().push(ScheduledWorker {
            worker,
            interval_millis,
            next: Instant::now(),
            is_syncing: false,
        });
        Ok(None)
    }
}

impl Disk {
    pub(crate) fn new(seed: u64, speed: Arc<Mutex<Speed>>) -> Arc<Self> {
        // Defragmentations and hashes run on the simulation's own thread, where no pause may sleep.
        runner::take_turns(|| ());

        Arc::new(Self {
            workers: Mutex::default(),
            rng: Mutex::new(StdRng::seed_from_u64(seed)),
            speed,
        })
    }

    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            while self.speed.lock().hangs {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
            let now = Instant::now();
            let mut next = now + POLL_INTERVAL;
            self.workers.lock().retain_mut(|scheduled| {
                let keep = now < scheduled.next || self.step(scheduled, now);
                next = next.min(scheduled.next);
                keep
            });
            tokio::time::sleep_until(next).await;
        }
    }

    /// Writes the entries that wait for the log. A server that stops waits for its writer's thread
    /// to do so, but here the writer has no thread.
    pub(crate) fn finish_log(&self) {
        for scheduled in self.workers.lock().iter_mut() {
            if scheduled.interval_millis == LOG {
                let writer = &mut scheduled.worker;
                while writer.step(Wait::No) && writer.begin() {}
            }
        }
    }

    /// Returns false when the worker has finished.
    fn step(&self, scheduled: &mut ScheduledWorker, now: Instant) -> bool {
        let was_syncing = std::mem::take(&mut scheduled.is_syncing);
        let sync = self.speed.lock().sync;
        let Some(sync) = sync else {
            // The pause stands for a sync. If `sync` is set meanwhile, it must not add to it.
            scheduled.is_syncing = true;
            scheduled.next = now + self.pause(scheduled.interval_millis.clone());
            return scheduled.worker.step(Wait::No);
        };
        let is_log = scheduled.interval_millis == LOG;
        scheduled.is_syncing = is_log && !was_syncing && scheduled.worker.begin();
        scheduled.next = now
            + match (is_log, scheduled.is_syncing, was_syncing) {
                // A commit of the database syncs twice.
                (false, ..) => 2 * sync + POLL_INTERVAL,
                (true, true, _) => sync,
                (true, false, true) => Duration::ZERO,
                (true, false, false) => Duration::from_millis(*LOG.start()),
            };
        scheduled.is_syncing || scheduled.worker.step(Wait::No)
    }

    fn pause(&self, interval_millis: RangeInclusive<u64>) -> Duration {
        let mut rng = self.rng.lock();
        let millis = rng.random_range(interval_millis);
        let is_slow = self.speed.lock().is_slow || rng.random_bool(HICCUP);
        Duration::from_millis(if is_slow { millis * SLOWDOWN } else { millis })
    }
}
