//! Dates a lineage's objects for retention, and finds where the window of `--keep` begins.
//!
//! An object's *time* is in its name, and comes from a clock that may have been wrong. Its *date*
//! is that time, corrected so that retention can rely on it.
//!
//! Promises: dates never decrease along a lineage, so a clock that was behind makes nothing old.
//! A time that lies after the bucket's own, or after the lineage's end, counts for nothing.

use std::time::Duration;

use jiff::Timestamp;

use crate::clock;
use crate::timeline::Timeline;

/// An object stays this long after it has expired, so that a restore that reads it can finish.
const GRACE_MAX: Duration = Duration::from_hours(1);

/// A timeline, and the bounds of its dates.
pub(crate) struct Dated<'a> {
    pub(crate) timeline: &'a Timeline,
    /// The date at which the earlier timelines of the lineage end.
    floor: Timestamp,
    /// The timeline's last plausible time, or 1970 if it has none.
    ceiling: Timestamp,
}

impl<'a> Dated<'a> {
    /// Dates the `timelines` of one lineage, which come oldest first. The caller knows that nothing
    /// was written to them after `until`.
    pub(crate) fn all(timelines: Vec<&'a Timeline>, until: Timestamp) -> Vec<Self> {
        let mut dated = Vec::new();
        let mut floor = Timestamp::default();

        for timeline in timelines {
            // A time after the bucket received the timeline's last object came from a clock that
            // was ahead.
            let plausible_until = until.min(timeline.written);
            let ceiling = timeline
                .moments()
                .map(|moment| moment.time)
                .filter(|time| *time <= plausible_until)
                .max()
                .unwrap_or_default();

            dated.push(Self {
                timeline,
                floor,
                ceiling,
            });
            floor = floor.max(ceiling);
        }
        dated
    }

    /// The date of one of the timeline's times. If the bounds conflict, the floor wins.
    pub(crate) fn date(&self, time: Timestamp) -> Timestamp {
        time.min(self.ceiling).max(self.floor)
    }

    /// The date at which the timeline ends.
    pub(crate) fn end(&self) -> Timestamp {
        match self.timeline.end() {
            Some(end) => self.date(end.time),
            // An archiver may have just begun this timeline, and be about to upload its first
            // object. So an empty timeline is only as old as its name.
            None => self.timeline.name().time,
        }
    }
}

/// The date at which the window begins: `keep` and the grace before the newest date. None if the
/// archive does not reach back that far.
///
/// A pause counts for at most a quarter of the window, so that neither an archiver that returns
/// after weeks nor a clock that jumps makes everything expire at once.
pub(crate) fn start(timelines: &[Dated<'_>], keep: Duration) -> Option<Timestamp> {
    let mut dates: Vec<Timestamp> = Vec::new();
    for dated in timelines {
        let moments = dated.timeline.moments();
        dates.extend(moments.map(|moment| dated.date(moment.time)));
    }
    // The date 1970 only means that no time was plausible.
    dates.retain(|date| *date > Timestamp::default());
    dates.sort_unstable();

    let grace = GRACE_MAX.min(keep / 4);
    let pause_max = keep / 4;
    let mut remaining = keep + grace;
    for neighbours in dates.windows(2).rev() {
        let (earlier, later) = (neighbours[0], neighbours[1]);
        let step = clock::between(earlier, later).min(pause_max);
        if step >= remaining {
            return Some(clock::minus(later, remaining));
        }
        remaining -= step;
    }
    None
}
