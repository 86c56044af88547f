//! Delays a compaction's deletions while a reader needs the records.
//!
//!     hold() ... drop(Hold)     shared: HashKV, or a snapshot for as long as it is being read
//!     step() ... drop(Step)     exclusive: one step of a compaction
//!
//! Promises: a waiting compaction does not block new holders. With a fair lock, one slow snapshot
//! would delay the compaction and every HashKV queued behind it.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::runner;

/// The count of holders.
#[derive(Debug, Default)]
pub(super) struct Holds {
    state: Mutex<State>,
    changed: Condvar,
    /// Changes only under the lock. It is read without the lock, which a step keeps during a sync.
    holders: AtomicUsize,
}

#[derive(Debug, Default)]
struct State {
    steps: u64,
    stopped: bool,
}

/// No record is deleted until this is dropped.
#[derive(Debug)]
pub(super) struct Hold {
    holds: Arc<Holds>,
}

/// Exclusive access for one step of a compaction.
pub(super) struct Step<'a> {
    _state: MutexGuard<'a, State>,
}

impl Holds {
    /// Takes a hold. Waits only for a running step, which is short.
    pub(super) fn hold(self: &Arc<Self>) -> Hold {
        let _state = self.state.lock();
        self.holders.fetch_add(1, Ordering::Relaxed);
        Hold {
            holds: Arc::clone(self),
        }
    }

    pub(super) fn is_held(&self) -> bool {
        self.holders.load(Ordering::Relaxed) > 0
    }

    /// How many steps have ended. Waits for a running one.
    pub(super) fn steps(&self) -> u64 {
        self.state.lock().steps
    }

    /// Waits until there are no holders. Returns None if the store is stopping.
    pub(super) fn step(&self) -> Option<Step<'_>> {
        let mut state = self.state.lock();
        while self.is_held() && !state.stopped {
            if runner::takes_turns() {
                MutexGuard::unlocked(&mut state, runner::end_turn);
            } else {
                self.changed.wait(&mut state);
            }
        }
        state.steps += 1;
        (!state.stopped).then_some(Step { _state: state })
    }

    /// Makes all current and future calls of [`Self::step`] return None.
    pub(super) fn stop(&self) {
        self.state.lock().stopped = true;
        self.changed.notify_all();
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let _state = self.holds.state.lock();
        if self.holds.holders.fetch_sub(1, Ordering::Relaxed) == 1 {
            self.holds.changed.notify_all();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::thread::JoinHandle;

    use ballast_testkit::wait::{TIMEOUT, wait_for_blocking};

    use super::*;

    /// Starts a thread that asks for a step, and returns once the kernel reports that the thread
    /// sleeps. The thread's result says whether it got the step.
    fn waiting_step(holds: &Arc<Holds>) -> JoinHandle<bool> {
        let (holds, (sender, receiver)) = (Arc::clone(holds), std::sync::mpsc::channel());
        let thread = std::thread::spawn(move || {
            let status = std::fs::canonicalize("/proc/thread-self/status");
            sender.send(status.unwrap()).unwrap();
            holds.step().is_some()
        });

        let status = receiver.recv().unwrap();
        let sleeps = wait_for_blocking("the step waits", TIMEOUT, || {
            assert!(!thread.is_finished(), "the step has not waited");
            let status = std::fs::read_to_string(&status)?;
            Ok(status.contains("S (sleeping)").then_some(()))
        });
        sleeps.unwrap();
        thread
    }

    #[test]
    fn a_waiting_step_lets_new_holders_in_and_starts_after_the_last() {
        let holds = Arc::new(Holds::default());
        let first = holds.hold();
        let stepped = waiting_step(&holds);
        let second = holds.hold();
        drop(first);
        assert!(!stepped.is_finished());
        drop(second);
        assert!(stepped.join().unwrap());
    }

    #[test]
    fn a_stop_ends_the_wait() {
        let holds = Arc::new(Holds::default());
        let _hold = holds.hold();
        let stepped = waiting_step(&holds);
        holds.stop();
        assert!(!stepped.join().unwrap());
    }
}
