//! Limits the log lines about a lasting failure, without hiding one that has another cause.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;

const WINDOW: Duration = Duration::from_mins(1);
/// Further failures count as one, which bounds both the memory and the log.
const FAILURES_MAX: usize = 64;
const CAUSE_CHARS_MAX: usize = 256;

/// A rate limit for each source and cause of one kind of failure.
#[derive(Debug, Default)]
pub(crate) struct Repeats<const PER_MINUTE_MAX: u32>(Mutex<BTreeMap<String, Window>>);

#[derive(Debug)]
struct Window {
    ends: Instant,
    passed: u32,
    suppressed: u64,
}

impl<const PER_MINUTE_MAX: u32> Repeats<PER_MINUTE_MAX> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(BTreeMap::new()))
    }

    /// Returns None to suppress the line, or else the number of its repeats that were suppressed.
    /// Causes that differ only in digits, as in a time or a port, are the same.
    pub(crate) fn pass(&self, source: &str, cause: &str, now: Instant) -> Option<u64> {
        let words = cause.chars().filter(|letter| !letter.is_ascii_digit());
        let mut failure: String = source.chars().chain(words.take(CAUSE_CHARS_MAX)).collect();

        let mut windows = self.0.lock();
        if windows.len() >= FAILURES_MAX && !windows.contains_key(&failure) {
            windows.retain(|_, window| now < window.ends);
            if windows.len() >= FAILURES_MAX {
                failure.clear();
            }
        }

        let window = windows.entry(failure).or_insert(Window {
            ends: now,
            passed: 0,
            suppressed: 0,
        });
        if now >= window.ends {
            (window.ends, window.passed) = (now + WINDOW, 0);
        }
        if window.passed >= PER_MINUTE_MAX {
            window.suppressed += 1;
            return None;
        }
        window.passed += 1;
        Some(std::mem::take(&mut window.suppressed))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock;

    #[test]
    fn a_repeat_is_counted_and_another_source_or_cause_passes() {
        let (repeats, now) = (Repeats::<1>::new(), clock::now());
        assert_eq!(repeats.pass("m1", "expired at 10:00", now), Some(0));
        assert_eq!(repeats.pass("m1", "expired at 10:01", now), None);
        assert_eq!(repeats.pass("m2", "expired at 10:01", now), Some(0));
        assert_eq!(repeats.pass("m1", "refused", now), Some(0));

        let later = now + WINDOW;
        assert_eq!(repeats.pass("m1", "expired at 10:02", later), Some(1));
    }

    #[test]
    fn many_sources_share_one_limit() {
        let (repeats, now) = (Repeats::<1>::new(), clock::now());
        let passed = (0..1000).filter_map(|source| repeats.pass(&source.to_string(), "", now));
        assert_eq!(passed.count(), FAILURES_MAX + 1);
        assert_eq!(repeats.pass("new", "", now + WINDOW), Some(0));
    }
}
