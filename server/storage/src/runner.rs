//! Drives the log writer and the committer, on threads or step by step in a simulation.
//!
//! A server gives each worker a thread. A simulation steps the workers itself at times derived from
//! its seed, because real threads would make a run impossible to repeat.
//!
//! Not here: what a step does (`wal/writer.rs`, `committer/`). The compaction and bulk load
//! threads are always real: a simulation never compacts, and cannot observe a bulk load.

use std::fmt::Debug;
use std::io;
use std::thread::JoinHandle;

/// A loop that can be run one step at a time.
pub trait Worker: Send {
    /// Does the next unit of work. Returns false when the worker has finished.
    fn step(&mut self, wait: Wait) -> bool;

    /// Sets aside the waiting work for the next step, and returns whether there was any. A
    /// simulation lets a sync's time pass before that step, so later work waits for two syncs.
    fn begin(&mut self) -> bool {
        false
    }

    /// Steps until the worker has finished.
    fn run(&mut self) {
        while self.step(Wait::ForWork) {}
    }
}

/// Whether a step waits until there is something to do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Wait {
    ForWork,
    /// Never block, and do deferred work at once.
    No,
}

/// Starts workers.
pub trait Runner: Debug + Send + Sync {
    /// Starts driving `worker`. Returns the thread to join, if there is one.
    fn start(&self, name: &str, worker: Box<dyn Worker>) -> io::Result<Option<JoinHandle<()>>>;
}

/// Runs each worker on its own thread.
#[derive(Clone, Copy, Debug, Default)]
pub struct Threads;

impl Runner for Threads {
    fn start(&self, name: &str, mut worker: Box<dyn Worker>) -> io::Result<Option<JoinHandle<()>>> {
        let thread = std::thread::Builder::new().name(name.to_owned());
        thread.spawn(move || worker.run()).map(Some)
    }
}
