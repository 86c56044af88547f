//! Finds that this member cannot apply its log, usually because a read from the disk hangs.
//!
//! Such a leader still sends heartbeats, and the others still commit. But it answers no read and no
//! keepalive, and soon refuses every write.
//!
//! Promises: an entry that computes, or whose reads complete, is not a fault however long it takes.
//! Not here: what follows from the fault (`disk.rs`).
//!
//! etcd: such a leader stays.

use std::time::Duration;

use ballast_storage::activity::Activity;

/// A thread has read from the disk if its count has grown by a sector.
const READ_BYTES_MIN: u64 = 512;

/// What one check finds.
#[derive(Clone, Copy, Debug)]
pub(super) struct ApplyState {
    pub(super) applied: u64,
    pub(super) committed: u64,
    /// None while no thread is in apply.
    pub(super) activity: Option<Activity>,
}

/// For how long apply has waited. It adds up check intervals instead of reading a clock, so that a
/// paused process does not blame its disk.
#[derive(Debug, Default)]
pub(super) struct ApplyStall {
    applied: u64,
    read_bytes: u64,
    /// The wait within the current entry, since its last read.
    in_entry: Duration,
    /// The last entry that was committed when the wait for `in_backlog` began.
    backlog_end: u64,
    in_backlog: Duration,
    /// Entries are applied, but those of the backlog have waited too long.
    crawls: bool,
}

impl ApplyStall {
    /// Whether apply has waited for `limit`: within one entry, or over entries that were all
    /// committed before that time.
    pub(super) fn check(&mut self, now: ApplyState, interval: Duration, limit: Duration) -> bool {
        let has_advanced = std::mem::replace(&mut self.applied, now.applied) != now.applied;
        let waits = now.activity.is_some_and(|thread| !thread.is_running);
        let has_read = now.activity.is_some_and(|thread| {
            let before = std::mem::replace(&mut self.read_bytes, thread.read_bytes);
            thread.read_bytes.abs_diff(before) >= READ_BYTES_MIN
        });

        // A thread that retries without end runs now and then, so running alone resets nothing.
        self.in_entry = if has_advanced || has_read {
            Duration::ZERO
        } else if waits {
            self.in_entry + interval
        } else {
            self.in_entry.saturating_sub(interval)
        };

        if now.applied >= self.backlog_end {
            (self.backlog_end, self.in_backlog, self.crawls) =
                (now.committed, Duration::ZERO, false);
        } else if waits {
            self.in_backlog += interval;
        }
        self.crawls |= has_advanced && self.in_backlog >= limit;

        self.in_entry >= limit || self.crawls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_millis(100);
    const LIMIT_CHECKS: u32 = 20;

    /// The number of the first check that finds a fault. `state` gives what each check sees: the
    /// applied index, whether the thread runs, and its reads of a page. 100 entries are committed.
    fn first_fault(state: impl Fn(u64) -> (u64, bool, u64)) -> Option<u64> {
        let mut stall = ApplyStall::default();
        (1..500).find(|check| {
            let (applied, is_running, reads) = state(*check);
            let activity = Some(Activity {
                is_running,
                read_bytes: reads * 4096,
            });
            let now = ApplyState {
                applied,
                committed: 100,
                activity,
            };
            stall.check(now, INTERVAL, INTERVAL * LIMIT_CHECKS)
        })
    }

    #[test]
    fn an_entry_that_waits_is_a_fault_even_if_its_thread_wakes_to_retry() {
        assert_eq!(first_fault(|_| (1, false, 0)), Some(21));
        assert_eq!(first_fault(|check| (1, check % 10 == 0, 0)), Some(25));
    }

    #[test]
    fn a_large_entry_that_computes_or_reads_slowly_is_no_fault() {
        assert_eq!(first_fault(|_| (1, true, 0)), None);
        assert_eq!(first_fault(|check| (1, check % 2 == 0, 0)), None);
        assert_eq!(first_fault(|check| (1, false, check / 15)), None);
    }

    #[test]
    fn a_backlog_is_a_fault_if_its_entries_wait_and_not_if_they_compute() {
        assert_eq!(first_fault(|check| (check / 9, false, check / 9)), Some(27));
        assert_eq!(first_fault(|check| (check / 9, true, 0)), None);
    }
}
