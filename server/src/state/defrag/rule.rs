//! Evaluates the rule of `--auto-defrag` and the backoff between runs. Pure.

use std::time::{Duration, Instant};

use crate::config::AutoDefrag;

/// The longest backoff, reached when the database keeps growing back or the disk stays full.
const PAUSE_MAX: Duration = Duration::from_secs(24 * 3600);

/// True when a file of `allocated` bytes that would shrink to `expected` is worth rewriting.
pub(super) fn holds(rule: AutoDefrag, allocated: u64, expected: u64) -> bool {
    let free = u128::from(allocated.saturating_sub(expected));
    allocated >= rule.size_min_bytes
        && free * 100 >= u128::from(allocated) * u128::from(rule.free_min_percent)
}

/// The minimum time between runs. It doubles when a run, failed or not, soon needs another.
#[derive(Debug)]
pub(super) struct Backoff {
    interval: Duration,
    current: Duration,
    last_end: Option<Instant>,
}

impl Backoff {
    pub(super) fn new(interval: Duration) -> Self {
        Self {
            interval,
            current: interval,
            last_end: None,
        }
    }

    pub(super) fn is_over(&self, now: Instant) -> bool {
        self.last_end.is_none_or(|end| now - end >= self.current)
    }

    /// Records a run, and starts the pause that follows it.
    pub(super) fn begin(&mut self, began: Instant, end: Instant) {
        let soon = self
            .last_end
            .is_some_and(|last| began - last < 2 * self.current);
        self.current = if soon {
            (2 * self.current).min(PAUSE_MAX.max(self.interval))
        } else {
            self.interval
        };
        self.last_end = Some(end);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock;

    const MIB: u64 = 1 << 20;

    #[test]
    fn a_file_is_rewritten_when_it_is_large_and_empty_enough() {
        let rule = AutoDefrag {
            size_min_bytes: 100 * MIB,
            free_min_percent: 50,
            interval: Duration::from_secs(1),
        };
        for (allocated, expected, worth_it) in [
            (0, 0, false),
            (99 * MIB, 0, false),
            (100 * MIB, 0, true),
            (100 * MIB, 50 * MIB, true),
            (100 * MIB, 50 * MIB + 1, false),
            // Live bytes can exceed the file size, because they include pending writes.
            (100 * MIB, 120 * MIB, false),
            (u64::MAX, u64::MAX / 3, true),
        ] {
            assert_eq!(
                holds(rule, allocated, expected),
                worth_it,
                "{allocated} {expected}"
            );
        }
    }

    #[test]
    fn a_store_that_grows_back_at_once_is_left_alone_longer_and_longer() {
        let start = clock::now();
        let at = |minutes: u64| start + Duration::from_secs(60 * minutes);
        let mut backoff = Backoff::new(Duration::from_secs(600));
        assert!(backoff.is_over(at(0)));
        backoff.begin(at(0), at(1));
        assert!(!backoff.is_over(at(10)) && backoff.is_over(at(11)));
        // (due at, the pause that follows), in minutes
        for (now, after) in [(11, 20), (31, 40), (71, 80)] {
            assert!(
                !backoff.is_over(at(now - 1)) && backoff.is_over(at(now)),
                "{now}"
            );
            backoff.begin(at(now), at(now));
            assert_eq!(backoff.current, Duration::from_secs(60 * after), "{now}");
        }
        // A long quiet time resets the backoff.
        backoff.begin(at(1000), at(1000));
        assert_eq!(backoff.current, Duration::from_secs(600));
        let mut now = 1000;
        for _ in 0..20 {
            now += backoff.current.as_secs() / 60;
            backoff.begin(at(now), at(now));
        }
        assert_eq!(backoff.current, PAUSE_MAX);
    }
}
