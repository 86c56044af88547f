//! Runs a compaction from pause to pause, so that requests and crashes fall between its steps.
//!
//! A compaction is blocking code, so it needs a thread. That thread runs only while the
//! simulation's own thread waits for it, and a run therefore repeats.

use std::sync::mpsc::{Receiver, Sender, channel};

use ballast_storage::runner::{self, Wait, Worker};

/// Wraps a worker, and turns each part of its steps into a step.
pub(crate) struct InTurns {
    /// None during one of its steps.
    idle: Option<Box<dyn Worker>>,
    thread: Option<Thread>,
}

struct Thread {
    go_on: Sender<()>,
    turn_ends: Receiver<TurnEnd>,
}

enum TurnEnd {
    Paused,
    Stepped {
        worker: Box<dyn Worker>,
        has_more: bool,
    },
}

impl InTurns {
    pub(crate) fn new(worker: Box<dyn Worker>) -> Self {
        Self {
            idle: Some(worker),
            thread: None,
        }
    }
}

impl Worker for InTurns {
    fn step(&mut self, _: Wait) -> bool {
        if let Some(worker) = self.idle.take_if(|worker| worker.begin()) {
            self.thread = Some(Thread::start(worker));
        } else if let Some(thread) = &self.thread {
            thread.go_on.send(()).unwrap();
        }

        let Some(thread) = &self.thread else {
            return true;
        };
        match thread.turn_ends.recv().unwrap() {
            TurnEnd::Paused => true,
            TurnEnd::Stepped { worker, has_more } => {
                (self.idle, self.thread) = (Some(worker), None);
                has_more
            }
        }
    }
}

impl Thread {
    fn start(mut worker: Box<dyn Worker>) -> Self {
        let (go_on, next_turn) = channel();
        let (end_turn, turn_ends) = channel();
        let seed = rand::random();

        std::thread::spawn(move || {
            ballast_seeded::seed_thread(seed);
            let pause = end_turn.clone();
            runner::take_turns(move || {
                pause.send(TurnEnd::Paused).unwrap();
                // After a crash of its member, the thread must do nothing more.
                while next_turn.recv().is_err() {
                    std::thread::park();
                }
            });

            let has_more = worker.step(Wait::No);
            let stepped = TurnEnd::Stepped { worker, has_more };
            end_turn.send(stepped).unwrap();
        });
        Self { go_on, turn_ends }
    }
}
