//! Runs a member's tasks on one thread, and lends its clients a pool when they would delay it.
//!
//! A write passes through a dozen tasks on each member. With several workers, tokio wakes an idle
//! one whenever two tasks are ready, and the write goes on with another core's cold caches.
//!
//!     main thread   Raft, apply, peers, background loops; clients at ordinary load
//!     pool          client connections and their calls, and the sending of entries, while they
//!                   would delay the main thread
//!
//! Promises: all of this holds on one CPU as on many. No task waits for another's disk read or long
//! work, if that is in [`may_block`]. Clients can use up neither the main thread's time nor the
//! threads that stand in for it. The number of threads is bounded.
//! Not here: how much blocking work of each kind may run at once (`request/admission/limits.rs`),
//! threads with a job of their own, and work that is always blocking (`tasks.rs`).

mod load;

use std::cell::{Cell, OnceCell};
use std::future::poll_fn;
use std::io;
use std::num::NonZero;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::Duration;

use hyper::rt::Executor;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::Semaphore;

use load::Load;

/// An idle thread for blocking work ends after this time. Each keeps about 5 MiB of the allocator's
/// pages, and tokio uses them in turn: with its own 10 s, the threads of a burst would never end.
const IDLE_THREAD_TIME: Duration = Duration::from_millis(250);
/// The threads that each runtime may have for blocking work. They exceed the sum of the limits on
/// each kind of work, so this bound is met only by work that has no limit of its own.
const BLOCKING_THREADS: usize = 64;
const BLOCKING_THREADS_PER_CORE: usize = 8;

/// The runtimes of a member.
#[derive(Debug)]
pub(crate) struct Threads {
    main: Runtime,
    pool: Runtime,
    shared: Arc<Shared>,
}

/// One of the two runtimes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Side {
    Main,
    Pool,
}

#[derive(Debug, Default)]
struct Shared {
    /// In the order of [`Side`]. It is set before any task runs.
    runtimes: OnceLock<[Handle; 2]>,
    load: Load,
    uses_pool: AtomicBool,
    is_stopping: AtomicBool,
}

/// The runtime that a thread belongs to.
#[derive(Debug)]
struct Place {
    shared: Arc<Shared>,
    side: Side,
    /// The thread is in [`may_block`].
    is_blocked: Cell<bool>,
}

thread_local! {
    static PLACE: OnceCell<Place> = const { OnceCell::new() };
}

impl Threads {
    /// Without a number of workers, the pool has as many as tokio's own settings say.
    pub(crate) fn start(workers: Option<usize>) -> io::Result<Self> {
        let shared = Arc::<Shared>::default();
        // Not a current-thread runtime, which could not go on beside a task that blocks.
        let main = build(&shared, Side::Main, Some(1))?;
        let pool = build(&shared, Side::Pool, workers)?;

        let runtimes = [main.handle().clone(), pool.handle().clone()];
        shared.runtimes.get_or_init(|| runtimes);
        ballast_storage::disk_waits::wrap_with(|work| may_block(work));
        Ok(Self { main, pool, shared })
    }

    pub(crate) fn block_on<F: Future>(&self, future: F) -> F::Output {
        self.main.block_on(future)
    }

    /// Drops all tasks. Each of its three steps waits at most `timeout` for blocking work.
    pub(crate) fn stop(self, timeout: Duration) {
        // A task that has moved keeps its timers, which panic once their runtime has stopped.
        // So no movable task may be polled from here on, or still be in a poll.
        self.shared.is_stopping.store(true, Relaxed);
        let (passed, has_passed) = std::sync::mpsc::channel();
        self.main.spawn(async move { passed.send(()) });
        let _ = has_passed.recv_timeout(timeout);

        self.pool.shutdown_timeout(timeout);
        self.main.shutdown_timeout(timeout);
    }
}

fn build(shared: &Arc<Shared>, side: Side, workers: Option<usize>) -> io::Result<Runtime> {
    let mut builder = Builder::new_multi_thread();
    if let Some(workers) = workers {
        builder.worker_threads(workers);
    }
    builder.max_blocking_threads(BLOCKING_THREADS + BLOCKING_THREADS_PER_CORE * cores());
    builder.thread_keep_alive(IDLE_THREAD_TIME);
    builder.thread_name(match side {
        Side::Main => "main",
        Side::Pool => "pool",
    });

    let [parking, unparking, starting] = [(); 3].map(|()| Arc::clone(shared));
    builder.on_thread_park(move || parking.load.falls_asleep(side));
    builder.on_thread_unpark(move || unparking.load.wakes_up(side));
    builder.on_thread_start(move || {
        let place = Place {
            shared: Arc::clone(&starting),
            side,
            is_blocked: Cell::new(false),
        };
        PLACE.with(|own| drop(own.set(place)));
    });
    builder.enable_all().build()
}

/// The CPUs that this process may use, by its affinity and its cgroup's quota.
pub(crate) fn cores() -> usize {
    std::thread::available_parallelism().map_or(1, NonZero::get)
}

/// Runs work that may take long, or wait for a disk. Another thread takes over this one's other
/// tasks meanwhile, so a caller that clients can multiply must first wait for a permit.
pub(crate) fn may_block<T>(work: impl FnOnce() -> T) -> T {
    PLACE.with(|place| match place.get() {
        Some(place) if !place.is_blocked.get() => {
            let _blocked = Blocked::begin(place);
            tokio::task::block_in_place(work)
        }
        // This thread has no other tasks, or has handed them over already.
        _ => work(),
    })
}

/// Counts a thread in [`may_block`], also if its work panics.
struct Blocked<'a>(&'a Place);

impl<'a> Blocked<'a> {
    fn begin(place: &'a Place) -> Self {
        place.is_blocked.set(true);
        place.shared.load.blocks();
        Self(place)
    }
}

impl Drop for Blocked<'_> {
    fn drop(&mut self) {
        self.0.is_blocked.set(false);
        self.0.shared.load.unblocks();
    }
}

/// Runs a future whose polls may take long, each in [`may_block`] and with one of `permits`. While
/// it waits for input it holds none.
pub(crate) async fn poll_blocking<F: Future>(permits: &Semaphore, future: F) -> F::Output {
    let mut future = pin!(future);
    loop {
        let permit = permits.acquire().await;
        let polled = poll_fn(|cx| Poll::Ready(may_block(|| future.as_mut().poll(cx)))).await;
        drop(permit);

        match polled {
            Poll::Ready(output) => return output,
            // The future has this task's waker.
            Poll::Pending => futures::pending!(),
        }
    }
}

/// Starts a task that works for clients. Whenever it is woken in the wrong place, it goes on as a
/// new task in the right one. Outside of [`Threads`] it stays where it is.
pub(crate) fn spawn_movable(task: impl Future<Output = ()> + Send + 'static) {
    tokio::spawn(Movable(Some(Box::pin(task))));
}

/// Starts the tasks of an HTTP connection and of its calls.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Spawner {
    /// They stay on the runtime that starts them, which for a member is beside Raft.
    Staying,
    Movable,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Spawner {
    fn execute(&self, task: F) {
        match self {
            Self::Staying => drop(tokio::spawn(task)),
            Self::Movable => spawn_movable(task),
        }
    }
}

struct Movable<F>(Option<Pin<Box<F>>>);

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
    let mut last_side = Side::Main;
    poll_fn(move |cx| {
        let side = PLACE.with(|place| place.get().map_or(Side::Main, |place| place.side));
        if std::mem::replace(&mut last_side, side) != side {
            moved();
        }
        Pin::new(&mut part).poll(cx)
    })
}

impl Place {
    fn step(&self) -> Step {
        let shared = &self.shared;
        let runtimes = shared.runtimes.get();
        let Some([main, pool]) = runtimes.filter(|_| !shared.is_stopping.load(Relaxed)) else {
            return Step::End;
        };

        let needs_pool = self.side == Side::Main && shared.load.needs_pool();
        if needs_pool && !shared.uses_pool.swap(true, Relaxed) {
            let (shared, workers) = (Arc::clone(shared), 1 + pool.metrics().num_workers());
            main.spawn(async move {
                shared.load.until_calm(workers).await;
                shared.uses_pool.store(false, Relaxed);
            });
        }

        match (self.side, shared.uses_pool.load(Relaxed)) {
            (Side::Main, true) => Step::MoveTo(pool.clone()),
            (Side::Pool, false) => Step::MoveTo(main.clone()),
            _ => Step::Stay,
        }
    }
}

#[cfg(test)]
mod tests;
