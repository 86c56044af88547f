//! Runs background work on low-priority threads, so that client requests get the CPU first.
//!
//! Promises: only the background thread's priority changes, by a fixed step below its parent's. The
//! thread may hold locks that other background threads or the committer wait for. It must not take
//! a lock that requests need: it could be descheduled for a long time while holding it.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::panic::resume_unwind;
use std::thread;
use std::time::Duration;

use parking_lot::Mutex;

use crate::runner;

/// The share of a contended core that background work gets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Priority {
    /// About a fifth of a normal thread's share, for work that another member waits for.
    Low,
    /// About a tenth.
    Lowest,
}

impl Priority {
    const fn nice_increment(self) -> i32 {
        match self {
            Priority::Low => 6,
            Priority::Lowest => 10,
        }
    }
}

/// Lowers the calling thread's priority permanently.
pub fn lower_priority(priority: Priority) {
    // On Linux, nice affects only the calling thread. A failure only costs request latency.
    rustix::process::nice(priority.nice_increment()).ok();
}

/// Pauses a thread between units of work while the CPU is contended.
///
/// Low priority is not enough: without an idle core, requests still sometimes wait behind a
/// low-priority thread. A thread that runs only half of the time barely affects them, and finishes
/// hardly later, because it spends less time in the run queue.
#[derive(Debug, Default)]
pub struct Throttle(Option<ThreadStats>);

/// A thread's scheduler statistics, and their values at the end of its last pause.
#[derive(Debug)]
struct ThreadStats {
    /// Kept open, because opening it takes longer than reading it.
    schedstat: File,
    since: Times,
}

/// How long a thread has run, and how long it has waited for a core.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Times {
    ran: Duration,
    waited: Duration,
}

/// A thread that waited less than 1/8 of its running time is not competing for a core.
const CONTENTION_DIVISOR: u32 = 8;

impl Throttle {
    /// A throttle for the calling thread. The default throttle never pauses.
    pub fn for_current_thread() -> Self {
        // Not every kernel provides this file.
        let schedstat = File::open("/proc/thread-self/schedstat").ok();
        Self(schedstat.and_then(|schedstat| {
            let since = Times::read(&schedstat)?;
            Some(ThreadStats { schedstat, since })
        }))
    }

    /// If the thread had to wait for a core since the last call, sleeps for as long as it ran.
    pub fn pause(&mut self) {
        self.pause_if(true);
    }

    /// Like [`Self::pause`]. Without `must_yield`, the work since the last call earns no pause, now
    /// or later.
    pub fn pause_if(&mut self, must_yield: bool) {
        let Some(ThreadStats { schedstat, since }) = &mut self.0 else {
            return;
        };
        let Some(now) = Times::read(schedstat) else {
            return;
        };
        *since = match now.pause_since(*since).filter(|_| must_yield) {
            Some(pause) => {
                thread::sleep(pause);
                Times::read(schedstat).unwrap_or(now)
            }
            None => now,
        };
    }
}

impl Times {
    fn read(schedstat: &File) -> Option<Self> {
        // The file holds run time, wait time and the number of time slices.
        let mut text = [0; 80];
        let length = schedstat.read_at(&mut text, 0).ok()?;
        let text = std::str::from_utf8(&text[..length]).ok()?;
        let mut numbers = text.split_whitespace().map(str::parse);
        let mut next = || Some(Duration::from_nanos(numbers.next()?.ok()?));
        Some(Self {
            ran: next()?,
            waited: next()?,
        })
    }

    fn pause_since(self, before: Self) -> Option<Duration> {
        let ran = self.ran.saturating_sub(before.ran);
        let waited = self.waited.saturating_sub(before.waited);
        (waited > ran / CONTENTION_DIVISOR).then_some(ran)
    }
}

/// Runs `work` on a low-priority thread and waits for it. Falls back to the calling thread if no
/// thread can be spawned, or if that one takes turns with a simulation.
pub(crate) fn run<T: Send>(name: &str, priority: Priority, work: impl FnOnce() -> T + Send) -> T {
    if runner::takes_turns() {
        return work();
    }

    let work = Mutex::new(Some(work));
    let take = || work.lock().take().expect("the work runs exactly once");
    thread::scope(|scope| {
        let named = thread::Builder::new().name(name.to_owned());
        let spawned = named.spawn_scoped(scope, || {
            lower_priority(priority);
            take()()
        });
        match spawned {
            Ok(thread) => thread.join().unwrap_or_else(|panic| resume_unwind(panic)),
            Err(_) => take()(),
        }
    })
}

/// Runs `extra` on another thread of the caller's priority, while the caller runs `work`. Leaves
/// `extra` out if no thread can be spawned.
pub(crate) fn beside<E: Send, T>(
    name: &str,
    extra: impl FnOnce() -> E + Send,
    work: impl FnOnce() -> T,
) -> (Option<E>, T) {
    thread::scope(|scope| {
        let named = thread::Builder::new().name(name.to_owned());
        let spawned = named.spawn_scoped(scope, extra).ok();
        let result = work();
        let extra =
            spawned.map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic)));
        (extra, result)
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use rustix::process::getpriority_process;

    #[test]
    fn only_the_background_thread_gets_a_lower_priority() {
        let before = getpriority_process(None).unwrap();
        for (priority, by) in [(Priority::Lowest, 10), (Priority::Low, 6)] {
            let during = run("background", priority, || {
                getpriority_process(None).unwrap()
            });
            assert_eq!(during, (before + by).min(19));
            assert_eq!(getpriority_process(None).unwrap(), before);
        }
    }

    #[test]
    fn a_contended_thread_pauses_for_as_long_as_it_ran() {
        let times = |ran, waited| Times {
            ran: Duration::from_micros(ran),
            waited: Duration::from_micros(waited),
        };
        let before = times(5_000, 700);
        assert_eq!(times(7_000, 900).pause_since(before), None);
        let ran = Some(Duration::from_millis(2));
        assert_eq!(times(7_000, 1_000).pause_since(before), ran);
        let mut throttle = Throttle::for_current_thread();
        let stats = throttle.0.as_ref().unwrap();
        let until = stats.since.ran + Duration::from_millis(3);
        while Times::read(&stats.schedstat).unwrap().ran < until {}
        throttle.pause();
        assert!(throttle.0.unwrap().since.ran >= until);
    }

    #[test]
    #[should_panic(expected = "original message")]
    fn a_panic_propagates_to_the_caller() {
        run("background", Priority::Lowest, || {
            panic!("original message")
        });
    }
}
