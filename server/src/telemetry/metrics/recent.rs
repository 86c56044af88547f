//! Keeps the last few durations of something that repeats, such as a sync or a probe.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

const KEPT: usize = 9;
/// An idle member makes no syncs, and must not count as slow for good.
const SLOW_FOR: Duration = Duration::from_mins(1);

/// When each ended, and how long it took.
#[derive(Clone, Debug, Default)]
pub(crate) struct Recent(VecDeque<(Instant, Duration)>);

impl Recent {
    pub(crate) const fn new() -> Self {
        Self(VecDeque::new())
    }

    pub(crate) fn record(&mut self, now: Instant, took: Duration) {
        if self.0.len() == KEPT {
            self.0.pop_front();
        }
        self.0.push_back((now, took));
    }

    pub(crate) fn median(&self) -> Option<Duration> {
        let mut times: Vec<Duration> = self.0.iter().map(|(_, took)| *took).collect();
        times.sort_unstable();
        times.get(times.len() / 2).copied()
    }

    /// The median, if five of the last nine took longer than `limit` and none of those is old.
    pub(crate) fn median_above(&self, limit: Duration, now: Instant) -> Option<Duration> {
        let is_slow = |(at, took): &&(Instant, Duration)| *took > limit && now - *at < SLOW_FOR;
        (self.0.iter().filter(is_slow).count() > KEPT / 2).then(|| self.median())?
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::clock;

    #[test]
    fn only_a_recent_majority_of_long_times_is_slow() {
        let (now, millis) = (clock::now(), Duration::from_millis);
        let mut recent = Recent::new();
        assert_eq!(recent.median(), None);
        let mut slow_after = |took| {
            recent.record(now, millis(took));
            recent.median_above(millis(100), now)
        };
        for took in [5000, 1, 300, 2, 200, 400, 100, 3] {
            assert_eq!(slow_after(took), None, "after {took}");
        }
        assert_eq!(slow_after(500), Some(millis(200)));
        assert_eq!(slow_after(4), None, "the first has left");
        assert_eq!(slow_after(600), Some(millis(200)));
        assert_eq!(recent.median_above(millis(100), now + SLOW_FOR), None);
        assert_eq!(recent.median(), Some(millis(200)));
    }
}
