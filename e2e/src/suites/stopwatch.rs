//! Times a suite without the builds that it starts.
//!
//! Suites call cargo, make and Go in many places, and only the first run on a machine has much to
//! compile. So the stopwatch looks for compilers, and the suites need not report their builds.

use std::time::{Duration, Instant};

use rustix::process::Pid;

use super::processes::family_of;
use crate::wait;

/// The process names of Rust's compiler, Go's compiler and linker, and the compiler of C.
const COMPILERS: [&str; 5] = ["rustc", "clippy-driver", "compile", "link", "cc1"];
/// A look reads a file for each process of the machine.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Ends a compiler that hangs. The guided build, the longest, takes half of this on two cores.
const COMPILING_MAX: Duration = Duration::from_hours(3);

pub(super) struct Stopwatch {
    start: Instant,
    last_look: Instant,
    compiling: Duration,
}

impl Stopwatch {
    pub(super) fn start() -> Self {
        let start = wait::now();
        Self {
            start,
            last_look: start,
            compiling: Duration::ZERO,
        }
    }

    /// Counts the time since the last look as a build, if the suite now runs a compiler.
    pub(super) fn look_at(&mut self, suite: Pid) {
        let since = self.last_look.elapsed();
        if since < LOOK_INTERVAL {
            return;
        }
        self.last_look += since;
        if has_compiler(suite) {
            self.compiling += since;
        }
    }

    pub(super) fn elapsed(&self) -> Duration {
        self.start.elapsed()
    }

    pub(super) fn compiling(&self) -> Duration {
        self.compiling
    }

    pub(super) fn is_past(&self, timeout: Duration) -> bool {
        self.last_look - self.start > timeout + self.compiling.min(COMPILING_MAX)
    }
}

fn has_compiler(suite: Pid) -> bool {
    let family = family_of(suite);
    family
        .iter()
        .any(|process| COMPILERS.contains(&process.name.as_str()))
}
