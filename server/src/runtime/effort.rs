//! Tells a process that works slowly from one that hangs.
//!
//! The kernel counts what the process reads, writes and computes. So the work itself need not
//! report its steps, and that of a library counts too.

use std::time::{Duration, Instant};

use ballast_storage::proc_file;
use rustix::time::{ClockId, clock_gettime};

/// Less than this is no progress. Answering probes and logging take far less in several minutes.
const PROGRESS_BYTES: u64 = 1024 * 1024;
const PROGRESS_CPU_TIME: Duration = Duration::from_secs(3);

/// What the process has done since it began.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Effort {
    pub(crate) read_bytes: u64,
    written_bytes: u64,
    cpu_time: Duration,
}

impl Effort {
    /// None on a kernel that does not count reads and writes.
    pub(crate) fn so_far() -> Option<Self> {
        let counters = std::fs::read_to_string("/proc/self/io").ok()?;
        Some(Self {
            read_bytes: proc_file::number(&counters, "rchar:")?,
            // Unlike `wchar`, this leaves out what goes to sockets.
            written_bytes: proc_file::number(&counters, "write_bytes:")?,
            cpu_time: clock_gettime(ClockId::ProcessCPUTime).try_into().ok()?,
        })
    }

    fn is_progress_from(self, earlier: Self) -> bool {
        let bytes = |effort: Self| effort.read_bytes + effort.written_bytes;
        bytes(self) >= bytes(earlier) + PROGRESS_BYTES
            || self.cpu_time >= earlier.cpu_time + PROGRESS_CPU_TIME
    }
}

/// When the process was last seen to make progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LastProgress {
    at: Instant,
    effort: Effort,
}

impl LastProgress {
    pub(crate) fn new(at: Instant, effort: Effort) -> Self {
        Self { at, effort }
    }

    /// Takes note of the effort so far, and returns for how long there has been no progress.
    pub(crate) fn look(&mut self, now: Instant, effort: Effort) -> Duration {
        if effort.is_progress_from(self.effort) {
            *self = Self::new(now, effort);
        }
        now - self.at
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock;

    /// For how long there has been no progress after ten minutes, with a look at each second.
    fn standstill(each_second: Effort) -> Duration {
        let began = clock::now();
        let mut last = LastProgress::new(began, Effort::default());

        let looks = (1..=600).map(|second: u32| {
            let effort = Effort {
                read_bytes: each_second.read_bytes * u64::from(second),
                written_bytes: each_second.written_bytes * u64::from(second),
                cpu_time: each_second.cpu_time * second,
            };
            last.look(began + Duration::from_secs(second.into()), effort)
        });
        looks.max().unwrap()
    }

    #[test]
    fn slow_reading_writing_or_computing_is_progress_and_answering_probes_is_not() {
        let idle = Effort::default();
        let reading = Effort {
            read_bytes: 20_000,
            ..idle
        };
        let writing = Effort {
            written_bytes: 20_000,
            ..idle
        };
        let computing = Effort {
            cpu_time: Duration::from_millis(50),
            ..idle
        };
        for slow in [reading, writing, computing] {
            assert!(standstill(slow) < Duration::from_mins(1), "{slow:?}");
        }

        let answering = Effort {
            read_bytes: 1_000,
            written_bytes: 100,
            cpu_time: Duration::from_millis(2),
        };
        assert_eq!(standstill(answering), Duration::from_mins(10));
    }

    #[test]
    fn the_kernel_counts_what_the_process_reads() {
        let file = tempfile::NamedTempFile::new().unwrap();
        file.as_file().set_len(PROGRESS_BYTES).unwrap();

        let before = Effort::so_far().unwrap();
        std::fs::read(file.path()).unwrap();
        let after = Effort::so_far().unwrap();
        assert!(after.read_bytes >= before.read_bytes + PROGRESS_BYTES);
    }
}
