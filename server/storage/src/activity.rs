//! Tells whether the thread that does some work is computing, reading, or only waiting.
//!
//! Long work and hung work both finish nothing for a while. The kernel knows the difference, so the
//! work itself need not report its steps.

use std::fs::read_to_string;
use std::sync::atomic::{AtomicI32, Ordering::Relaxed};

use crate::proc_file;

/// No thread has this ID.
const NOBODY: i32 = 0;

thread_local! {
    static THREAD_ID: i32 = rustix::thread::gettid().as_raw_pid();
}

/// The thread that is doing one kind of work, which only one thread does at a time.
#[derive(Debug, Default)]
pub struct WorkingThread(AtomicI32);

/// Marks the current thread as working until it is dropped.
#[derive(Debug)]
pub struct Working<'a>(&'a WorkingThread);

/// What a thread is doing at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Activity {
    /// The thread computes, or only waits for a CPU.
    pub is_running: bool,
    /// What the thread's completed reads have returned since it began. 0 on a kernel that does not
    /// count that.
    pub read_bytes: u64,
}

impl WorkingThread {
    pub fn enter(&self) -> Working<'_> {
        self.0.store(THREAD_ID.with(|id| *id), Relaxed);
        Working(self)
    }

    /// None if no thread is doing the work now, or if `/proc` does not show it.
    pub fn activity(&self) -> Option<Activity> {
        let id = Some(self.0.load(Relaxed)).filter(|id| *id != NOBODY)?;

        // The state follows the thread's name, which is in parentheses.
        let stat = read_to_string(format!("/proc/self/task/{id}/stat")).ok()?;
        let is_running = stat.rsplit_once(") ")?.1.starts_with('R');

        let counters = read_to_string(format!("/proc/self/task/{id}/io")).unwrap_or_default();
        Some(Activity {
            is_running,
            read_bytes: proc_file::number(&counters, "rchar:").unwrap_or(0),
        })
    }
}

impl Drop for Working<'_> {
    fn drop(&mut self) {
        self.0.0.store(NOBODY, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::thread;

    use super::*;

    #[test]
    fn a_thread_that_computes_is_told_from_one_that_waits() {
        let worker = WorkingThread::default();
        assert_eq!(worker.activity(), None);

        let working = worker.enter();
        assert!(worker.activity().unwrap().is_running);
        drop(working);
        assert_eq!(worker.activity(), None);

        let (release, released) = mpsc::channel::<()>();
        thread::scope(|scope| {
            let worker = &worker;
            scope.spawn(move || {
                let _working = worker.enter();
                released.recv().unwrap_err();
            });
            while worker.activity().is_none_or(|activity| activity.is_running) {
                thread::yield_now();
            }
            drop(release);
        });
    }
}
