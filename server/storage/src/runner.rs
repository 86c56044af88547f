//! Drives a member's long-running loops, on threads or step by step in a simulation.
//!
//! A server gives each worker a thread. A simulation steps the workers itself at times derived from
//! its seed, because real threads would make a run impossible to repeat. A compaction is one long
//! step, so a simulation [takes turns](take_turns) with it at each of its pauses.
//!
//! Not here: what a step does (`wal/writer.rs`, `committer/`, `mvcc/compact/`, and the server's
//! watch hub). The bulk load's threads are always real: a simulation cannot observe them.

use std::cell::OnceCell;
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

thread_local! {
    /// Set only on a thread that takes turns with a simulation.
    static END_TURN: OnceCell<Box<dyn Fn()>> = const { OnceCell::new() };
}

/// Makes maintenance on the calling thread call `end_turn` wherever it would pause, and go on when
/// the call returns. A compaction holds no lock there.
pub fn take_turns(end_turn: impl Fn() + 'static) {
    END_TURN.with(|own| _ = own.get_or_init(|| Box::new(end_turn)));
}

/// Whether the calling thread takes turns with a simulation.
pub(crate) fn takes_turns() -> bool {
    END_TURN.with(|own| own.get().is_some())
}

/// Lets the simulation run, and returns when the calling thread has its next turn.
pub(crate) fn end_turn() {
    END_TURN.with(|own| own.get().map(|end_turn| end_turn()));
}
