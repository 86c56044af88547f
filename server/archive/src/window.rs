//! Dates a history's objects for retention, although clocks may have been wrong, and finds where
//! the window begins.
//!
//! Promises: dates never decrease along a history, so a clock that was behind makes nothing old.
//! A time that lies after the bucket's own, or after the history's end, counts for nothing.

use std::time::Duration;

use jiff::Timestamp;

use crate::clock;
use crate::timeline::Timeline;

/// An object stays this long after it has expired, so that a restore that reads it can finish.
const GRACE_MAX: Duration = Duration::from_hours(1);

/// A timeline, and the bounds of its dates.
pub(crate) struct Dated<'a> {
    pub(crate) timeline: &'a Timeline,
    /// Where the timelines before it end.
    floor: Timestamp,
    /// Its last plausible time.
    last: Timestamp,
}

impl<'a> Dated<'a> {
    /// `history` is oldest first, and nothing was written after `until`.
    pub(crate) fn all(history: Vec<&'a Timeline>, until: Timestamp) -> Vec<Self> {
        let mut ended = Timestamp::default();
        let dated = history.into_iter().map(|timeline| {
            let times = timeline.moments().map(|it| it.time);
            let plausible = times.filter(|time| *time <= until.min(timeline.written));
            let (floor, last) = (ended, plausible.max().unwrap_or_default());
            ended = floor.max(last);
            Self {
                timeline,
                floor,
                last,
            }
        });
        dated.collect()
    }

    pub(crate) fn date(&self, time: Timestamp) -> Timestamp {
        time.min(self.last).max(self.floor)
    }

    /// One that holds nothing yet may be about to.
    pub(crate) fn end(&self) -> Timestamp {
        match self.timeline.end() {
            Some(end) => self.date(end.time),
            None => self.timeline.name().time,
        }
    }
}

/// Counts `keep` and the grace back from the newest date. None if the archive is shorter.
///
/// A pause counts for at most a quarter of the window, so that neither an archiver that returns
/// after weeks nor a clock that jumps makes everything expire at once.
pub(crate) fn start(timelines: &[Dated<'_>], keep: Duration) -> Option<Timestamp> {
    let mut dates: Vec<Timestamp> = Vec::new();
    for dated in timelines {
        dates.extend(dated.timeline.moments().map(|it| dated.date(it.time)));
    }
    dates.retain(|date| *date > Timestamp::default());
    dates.sort_unstable();
    let mut left = keep + GRACE_MAX.min(keep / 4);
    for pair in dates.windows(2).rev() {
        let step = clock::between(pair[0], pair[1]).min(keep / 4);
        if step >= left {
            return Some(clock::minus(pair[1], left));
        }
        left -= step;
    }
    None
}
