//! Runs a member's tasks on one thread, and lends its clients a pool while that thread is busy.
//!
//! A write passes through a dozen tasks on each member. With several workers, tokio wakes an idle
//! one whenever two tasks are ready, and the write goes on with another core's cold caches.
//!
//!     main thread   Raft, apply, peers, background loops; clients at ordinary load
//!     pool          client connections and their calls, while one thread is too few
//!
//! Promises: the main thread waits neither for a disk nor for long work, if those are in
//! [`may_block`]. Clients leave it once it has been busy for one or two [`BUSY_WINDOW`]s.
//! Not here: threads with a job of their own, and work that is always blocking (`tasks.rs`).

use std::cell::OnceCell;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};

use crate::clock;

/// Clients move to the pool when the main thread was busy for this share of this time. A shorter
/// window would also be filled by a small burst, or by a wait for a core.
const BUSY_SHARE: f64 = 0.8;
const BUSY_WINDOW: Duration = Duration::from_millis(50);
/// They return when all threads together were busy for less than this share of this time.
const CALM_SHARE: f64 = 0.6;
const CALM_WINDOW: Duration = Duration::from_millis(500);
/// An idle thread for blocking work ends after this time. Each keeps about 5 MiB of the allocator's
/// pages, and tokio uses them in turn: with its own 10 s, the threads of a burst would never end.
const IDLE_THREAD_TIME: Duration = Duration::from_millis(250);

/// The runtimes of a member.
#[derive(Debug)]
pub(crate) struct Threads {
    main: Runtime,
    /// None if the member is to use only one core.
    pool: Option<Runtime>,
    shared: Arc<Shared>,
}

#[derive(Debug, Default)]
struct Shared {
    /// The main thread's runtime and the pool's, if there is a pool.
    runtimes: OnceLock<[Handle; 2]>,
    uses_pool: AtomicBool,
    is_stopping: AtomicBool,
    /// Of the main thread and of the pool.
    sleep: [Mutex<Sleep>; 2],
    /// When the main thread's current window began, and its sleep until then.
    window: Mutex<Option<(Instant, Duration)>>,
}

/// For how long a runtime's workers have slept. tokio's own busy time loses what a worker did
/// before it was handed to another thread.
#[derive(Debug, Default)]
struct Sleep {
    sleepers: u32,
    counted_until: Option<Instant>,
    total: Duration,
}

/// The runtime that a thread belongs to.
#[derive(Debug)]
struct Place {
    shared: Arc<Shared>,
    is_pool: bool,
}

thread_local! {
    static PLACE: OnceCell<Place> = const { OnceCell::new() };
}

impl Threads {
    /// Without a number of workers, the pool has as many as tokio's own settings say.
    pub(crate) fn start(workers: Option<usize>) -> io::Result<Self> {
        let shared = Arc::<Shared>::default();
        let build = |name, workers, is_pool: bool| {
            let mut builder = Builder::new_multi_thread();
            if let Some(workers) = workers {
                builder.worker_threads(workers);
            }
            let [parking, unparking, starting] = [(); 3].map(|()| Arc::clone(&shared));
            builder.on_thread_park(move || parking.sleep[usize::from(is_pool)].lock().count(1));
            builder
                .on_thread_unpark(move || unparking.sleep[usize::from(is_pool)].lock().count(-1));
            builder.on_thread_start(move || {
                let shared = Arc::clone(&starting);
                PLACE.with(|place| drop(place.set(Place { shared, is_pool })));
            });
            builder.thread_keep_alive(IDLE_THREAD_TIME);
            builder.thread_name(name).enable_all().build()
        };
        // Not a current-thread runtime, which could not go on beside a task that blocks.
        let main = build("main", Some(1), false)?;
        let pool = Some(build("pool", workers, true)?).filter(|it| it.metrics().num_workers() > 1);
        if let Some(pool) = &pool {
            let runtimes = [main.handle().clone(), pool.handle().clone()];
            shared.runtimes.get_or_init(|| runtimes);
        }
        ballast_storage::disk_waits::wrap_with(|work| may_block(work));
        Ok(Self { main, pool, shared })
    }

    pub(crate) fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.main.block_on(future)
    }

    /// Drops all tasks. Each of its three steps waits at most `timeout` for blocking work.
    pub(crate) fn stop(self, timeout: Duration) {
        if let Some(pool) = self.pool {
            // A task that has moved keeps its timers, which panic once their runtime has stopped.
            // So no movable task may be polled from here on, or still be in a poll.
            self.shared.is_stopping.store(true, Relaxed);
            let (passed, has_passed) = std::sync::mpsc::channel();
            self.main.spawn(async move { passed.send(()) });
            let _ = has_passed.recv_timeout(timeout);
            pool.shutdown_timeout(timeout);
        }
        self.main.shutdown_timeout(timeout);
    }
}

/// Runs work that may take long, or wait for a disk. If it is called on the main thread, another
/// thread takes over that one's other tasks. The pool's workers stand in for each other.
pub(crate) fn may_block<T>(work: impl FnOnce() -> T) -> T {
    let is_main = |place: &Place| !place.is_pool && place.shared.runtimes.get().is_some();
    // A thread that is ending may still log.
    if PLACE.try_with(|place| place.get().is_some_and(is_main)) == Ok(true) {
        tokio::task::block_in_place(work)
    } else {
        work()
    }
}

/// A client's task. Whenever it is woken in the wrong place, it goes on as a new task in the right
/// one. Outside of [`Threads`] it stays where it is.
#[derive(Debug)]
pub(crate) struct Movable<F>(Option<Pin<Box<F>>>);

impl<F> Movable<F> {
    pub(crate) fn new(task: F) -> Self {
        Self(Some(Box::pin(task)))
    }
}

/// What a movable task does when it is woken.
enum Step {
    Stay,
    MoveTo(Handle),
    End,
}

impl<F: Future<Output = ()> + Send + 'static> Future for Movable<F> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<()> {
        let step = PLACE.with(|place| place.get().map_or(Step::Stay, Place::step));
        match (step, &mut self.0) {
            (Step::Stay, Some(task)) => return task.as_mut().poll(cx),
            (Step::MoveTo(runtime), task) => drop(runtime.spawn(Self(task.take()))),
            _ => {}
        }
        Poll::Ready(())
    }
}

/// Runs a part of a movable task that began on the main thread, and calls `moved` after each move.
pub(crate) fn noticing_moves<F: Future + Unpin>(
    mut part: F,
    mut moved: impl FnMut(),
) -> impl Future<Output = F::Output> {
    let mut was_on_pool = false;
    poll_fn(move |cx| {
        let is_on_pool = PLACE.with(|place| place.get().is_some_and(|it| it.is_pool));
        if std::mem::replace(&mut was_on_pool, is_on_pool) != is_on_pool {
            moved();
        }
        Pin::new(&mut part).poll(cx)
    })
}

impl Place {
    fn step(&self) -> Step {
        let shared = &self.shared;
        let Some([main, pool]) = shared.runtimes.get() else {
            return Step::Stay;
        };
        if shared.is_stopping.load(Relaxed) {
            return Step::End;
        }
        if !self.is_pool && shared.is_busy() && !shared.uses_pool.swap(true, Relaxed) {
            let workers = 1 + pool.metrics().num_workers();
            main.spawn(Arc::clone(shared).use_pool_until_calm(workers));
        }
        match (self.is_pool, shared.uses_pool.load(Relaxed)) {
            (false, true) => Step::MoveTo(pool.clone()),
            (true, false) => Step::MoveTo(main.clone()),
            _ => Step::Stay,
        }
    }
}

impl Shared {
    /// Whether a window has just ended in which the main thread was busy. Clients' tasks ask, so an
    /// idle member needs no timer.
    fn is_busy(&self) -> bool {
        let (mut window, now) = (self.window.lock(), clock::now());
        if window.is_some_and(|(start, _)| now < start + BUSY_WINDOW) {
            return false;
        }
        let slept = self.sleep[0].lock().total();
        let ended = window.replace((now, slept));
        ended
            .is_some_and(|(start, before)| slept < before + (now - start).mul_f64(1.0 - BUSY_SHARE))
    }

    async fn use_pool_until_calm(self: Arc<Self>, workers: usize) {
        let slept = || {
            self.sleep
                .iter()
                .map(|it| it.lock().total())
                .sum::<Duration>()
        };
        loop {
            let (start, before) = (clock::now(), slept());
            tokio::time::sleep(CALM_WINDOW).await;
            if slept() > before + (clock::now() - start).mul_f64(workers as f64 - CALM_SHARE) {
                break;
            }
        }
        *self.window.lock() = None;
        self.uses_pool.store(false, Relaxed);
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

#[cfg(test)]
mod tests;
