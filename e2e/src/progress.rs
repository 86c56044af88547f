//! Prints results, and what the harness is waiting for.

use std::io::Write as _;
use std::sync::Mutex;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::{Duration, Instant};

use anyhow::Result;

use crate::wait::now;

/// How often a long step reports that it is still running.
const REMINDER_INTERVAL: Duration = Duration::from_mins(1);

/// Prints a line to standard output.
pub fn say(text: &str) {
    // A closed standard output is no reason to fail.
    let _ = writeln!(std::io::stdout(), "{text}");
}

/// The end of a long output, for the report of a failure.
pub(crate) fn last_lines(text: &str, count: usize) -> String {
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(count)..].join("\n")
}

/// Prints stages and their durations to standard error.
pub struct Progress {
    start: Instant,
    /// The title and start time of the current stage.
    stage: Mutex<Option<(String, Instant)>>,
}

impl Progress {
    pub fn new() -> Self {
        Self {
            start: now(),
            stage: Mutex::new(None),
        }
    }

    /// Finishes the current stage, if there is one, and starts the next.
    pub fn stage(&self, title: &str) {
        self.finish();
        self.line(&format!("{title} ..."));
        *self.stage.lock().expect("no holder panics") = Some((title.to_owned(), now()));
    }

    /// Prints an indented line under the current stage.
    pub fn detail(&self, text: &str) {
        self.line(&format!("    {text}"));
    }

    /// Runs and times one step of the current stage. Steps may run concurrently.
    pub fn step<T>(&self, title: &str, work: impl FnOnce() -> Result<T>) -> Result<T> {
        self.detail(title);
        let start = now();
        let (running, finished) = mpsc::channel::<()>();
        let value = std::thread::scope(|scope| {
            let _running = running;
            scope.spawn(move || {
                while finished.recv_timeout(REMINDER_INTERVAL) == Err(RecvTimeoutError::Timeout) {
                    self.detail(&format!("{title}, {} s so far", start.elapsed().as_secs()));
                }
            });
            work()
        })?;
        self.detail(&format!("{title} took {} s", start.elapsed().as_secs()));
        Ok(value)
    }

    /// Finishes the current stage and prints its duration.
    pub fn finish(&self) {
        if let Some((title, start)) = self.stage.lock().expect("no holder panics").take() {
            let seconds = start.elapsed().as_secs_f64();
            self.line(&format!("{title}: done in {seconds:.1} s"));
        }
    }

    fn line(&self, text: &str) {
        let total = self.start.elapsed().as_secs();
        let line = format!("[{:>2}:{:02}] {text}\n", total / 60, total % 60);
        // The work continues even if standard error is closed.
        let _ = std::io::stderr().write_all(line.as_bytes());
    }
}

impl Default for Progress {
    fn default() -> Self {
        Self::new()
    }
}
