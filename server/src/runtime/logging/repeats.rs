//! Limits how often a line is logged, and counts the lines that are suppressed.
//!
//! The limit on a lasting failure does not hide one that has another cause.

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

/// A rate limit for one kind of log line.
#[derive(Debug, Default)]
pub(crate) struct Limit<const PER_SECOND_MAX: u32>(Mutex<Window>);

#[derive(Debug, Default)]
struct Window {
    /// None before the first line.
    ends: Option<Instant>,
    passed: u32,
    suppressed: u64,
}

impl Window {
    fn is_open(&self, now: Instant) -> bool {
        self.ends.is_some_and(|ends| now < ends)
    }

    /// Lets `lines_max` lines pass in each `period`, which begins with the first of them.
    fn pass(&mut self, lines_max: u32, period: Duration, now: Instant) -> Option<u64> {
        if !self.is_open(now) {
            (self.ends, self.passed) = (Some(now + period), 0);
        }
        if self.passed >= lines_max {
            self.suppressed += 1;
            return None;
        }
        self.passed += 1;
        Some(std::mem::take(&mut self.suppressed))
    }
}

impl<const PER_SECOND_MAX: u32> Limit<PER_SECOND_MAX> {
    pub(crate) const fn new() -> Self {
        Self(Mutex::new(Window {
            ends: None,
            passed: 0,
            suppressed: 0,
        }))
    }

    /// Returns None to suppress the line, or else the number of lines suppressed since the last one
    /// that passed.
    pub(crate) fn pass(&self, now: Instant) -> Option<u64> {
        let mut window = self.0.lock();
        window.pass(PER_SECOND_MAX, Duration::from_secs(1), now)
    }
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
            windows.retain(|_, window| window.is_open(now));
            if windows.len() >= FAILURES_MAX {
                failure.clear();
            }
        }

        let window = windows.entry(failure).or_default();
        window.pass(PER_MINUTE_MAX, WINDOW, now)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock;

    #[test]
    fn lines_over_the_limit_are_suppressed_and_counted() {
        let limit = Limit::<3>::new();
        let now = clock::now();
        let passed: Vec<_> = (0..10).filter_map(|_| limit.pass(now)).collect();
        assert_eq!(passed, [0, 0, 0]);
        let later = now + Duration::from_secs(1);
        assert_eq!(limit.pass(later), Some(7));
        assert_eq!(limit.pass(later), Some(0));
    }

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
