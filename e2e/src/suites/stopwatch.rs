//! Times a suite without the builds that it starts.
//!
//! Suites call cargo, make and Go in many places, and only the first run on a machine has much to
//! compile. So the stopwatch looks for compilers, and the suites need not report their builds.

use std::fs;
use std::time::{Duration, Instant};

use rustix::process::Pid;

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

    /// Counts the time since the last look as a build, if the process group now has a compiler.
    pub(super) fn look_at(&mut self, group: Pid) {
        let since = self.last_look.elapsed();
        if since < LOOK_INTERVAL {
            return;
        }
        self.last_look += since;
        if has_compiler(group) {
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

fn has_compiler(group: Pid) -> bool {
    // A process may end at any moment, so a file that cannot be read is no error.
    let processes = fs::read_dir("/proc").into_iter().flatten().flatten();
    processes
        .filter_map(|process| fs::read_to_string(process.path().join("stat")).ok())
        .any(|stat| group_of_compiler(&stat) == Some(group.as_raw_pid()))
}

/// `stat` begins with `PID (NAME) STATE PARENT GROUP`, and a name may have parentheses and spaces.
fn group_of_compiler(stat: &str) -> Option<i32> {
    let (name, rest) = stat.split_once('(')?.1.rsplit_once(')')?;
    let group = rest.split_whitespace().nth(2)?.parse().ok()?;
    COMPILERS.contains(&name).then_some(group)
}
