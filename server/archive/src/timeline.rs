//! Describes a timeline as its listing shows it, and finds the stretches that can be restored.
//!
//! A *timeline* is a run of bases and segments that was written without a gap. Objects can be lost
//! or expire later, so it may have holes. A *stretch* is a part of it that has none.

use std::time::Duration;

use jiff::Timestamp;

use crate::clock;
use crate::documents::{BaseDocument, ProofDocument, TimelineDocument};
use crate::layout::{Name, Object, Position, SegmentName, Writer};
use crate::report::{Interval, Outcome};

/// A segment is closed after this long even if nothing changed.
pub const IDLE_INTERVAL: Duration = Duration::from_mins(1);
pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(5);
/// The longest that a running archiver is silent: an idle segment, and time to upload it.
pub const SILENCE_MAX: Duration = Duration::from_secs(75);

#[derive(Clone, Debug)]
pub struct Timeline {
    pub about: TimelineDocument,
    /// The bases, the segments and the proofs are each sorted oldest first.
    pub bases: Vec<BaseDocument>,
    pub segments: Vec<SegmentName>,
    pub proofs: Vec<(Name, ProofDocument)>,
    /// Parts of bases that were never finished, or are damaged, and damaged proofs.
    pub leftovers: Vec<Object>,
    /// The key of each object that the listing shows to be damaged, and a sentence about it.
    pub damage: Vec<(String, String)>,
    /// Stray objects, and proofs that may not be read. No restore needs them.
    pub warnings: Vec<String>,
    pub bytes: u64,
    /// The size of the segments after the newest base.
    pub bytes_since_base: u64,
    /// When an object was last written, by the bucket's clock.
    pub written: Timestamp,
}

/// How far the store had come at some time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Moment {
    pub position: Position,
    pub time: Timestamp,
}

impl Moment {
    pub fn of(base: &BaseDocument) -> Self {
        Self {
            position: base.position,
            time: base.name.time,
        }
    }

    pub fn after(segment: &SegmentName) -> Self {
        Self {
            position: segment.to,
            time: segment.time,
        }
    }

    /// The earliest moment that reaches both.
    #[must_use]
    pub fn join(self, other: Self) -> Self {
        Self {
            position: self.position.join(other.position),
            time: self.time.max(other.time),
        }
    }

    /// Whether this moment is not before `other`, in its position or in its time.
    pub fn reaches(self, other: Self) -> bool {
        self.position.reaches(other.position) && self.time >= other.time
    }
}

/// The span from a base to as far as the segments lead from it without a hole.
#[derive(Clone, Copy, Debug)]
pub struct Stretch {
    pub start: Moment,
    pub end: Moment,
}

impl Stretch {
    /// The stretch in whole seconds.
    ///
    /// The end is rounded up too. A restore to a time gives the last mark at or before it, and so
    /// may be up to a second behind anywhere in the stretch.
    pub fn interval(&self) -> Interval {
        Interval {
            from: clock::round_up(self.start.time),
            to: clock::round_up(self.end.time),
            from_revision: self.start.position.revision,
            to_revision: self.end.position.revision,
        }
    }
}

impl Timeline {
    pub fn name(&self) -> Name {
        self.about.name
    }

    /// The moments of the bases, and then those at which the segments end.
    pub fn moments(&self) -> impl Iterator<Item = Moment> {
        let bases = self.bases.iter().map(Moment::of);
        bases.chain(self.segments.iter().map(Moment::after))
    }

    /// The newest moment in any base or segment, restorable or not.
    pub fn end(&self) -> Option<Moment> {
        self.moments().reduce(Moment::join)
    }

    /// Follows the segments from `base`, and passes each that goes beyond it to `take`.
    pub fn follow(&self, base: &BaseDocument, mut take: impl FnMut(&SegmentName)) -> Stretch {
        let start = Moment::of(base);
        let mut end = start;

        for segment in &self.segments {
            // The segments of two writers may overlap, so one need not begin exactly at the end.
            // Nor does a hole end the search: a later segment of another writer may bridge it.
            let connects = end.position.reaches(segment.from);
            let adds_changes = !base.position.reaches(segment.to);
            // A segment of an idle store changes nothing, but makes a later time restorable.
            let adds_time = segment.time > start.time && segment.to.reaches(base.position);

            if connects && (adds_changes || adds_time) {
                end = end.join(Moment::after(segment));
                take(segment);
            }
        }
        Stretch { start, end }
    }

    /// Everything that can be restored, oldest first.
    pub fn stretches(&self) -> Vec<Stretch> {
        let mut stretches: Vec<Stretch> = Vec::new();
        for base in &self.bases {
            let is_covered = stretches
                .last()
                .is_some_and(|last| last.end.reaches(Moment::of(base)));
            if !is_covered {
                stretches.push(self.follow(base, |_| ()));
            }
        }
        stretches
    }

    /// Whether the segments lead from the newest base to the timeline's end.
    pub fn is_whole_at_end(&self) -> bool {
        let Some(newest_base) = self.bases.last() else {
            return false;
        };
        let reached = self.follow(newest_base, |_| ()).end;
        self.end()
            .is_some_and(|end| reached.position.reaches(end.position))
    }

    /// Says what is missing after `reached`. None if no segment lies beyond a hole.
    pub fn hole_after(&self, reached: Moment) -> Option<String> {
        let mut segments = self.segments.iter();
        let beyond_hole = segments.find(|segment| !reached.position.reaches(segment.from))?;

        let last = reached.position.revision;
        let until = beyond_hole.from.revision;
        let lost = if last < until {
            format!("revisions {} to {until}", last + 1)
        } else {
            "changes of leases or users".to_owned()
        };
        Some(format!(
            "a segment of timeline {} is missing after {}, with {lost}",
            self.name(),
            reached.time
        ))
    }

    /// The newest proof of a base.
    pub fn proof_of(&self, base: Name) -> Option<&ProofDocument> {
        let mut proofs = self.proofs.iter().rev().map(|(_, proof)| proof);
        proofs.find(|proof| proof.base == base)
    }

    /// The outcome of the newest proof of a base.
    pub fn outcome_of(&self, base: Name) -> Option<Outcome> {
        self.proof_of(base).map(|document| document.proof.outcome)
    }

    /// The bases that have not failed a proof.
    pub fn sound_bases(&self) -> impl Iterator<Item = &BaseDocument> {
        self.bases
            .iter()
            .filter(|base| self.outcome_of(base.name) != Some(Outcome::Failed))
    }

    /// Leaves out the base or the segment with this key. Returns false if there is none.
    pub fn forget(&mut self, key: &str) -> bool {
        let before = self.bases.len() + self.segments.len();
        match Object::parse(self.name(), key) {
            Some(Object::Base(name) | Object::BaseData { name, .. }) => {
                self.bases.retain(|base| base.name != name);
            }
            Some(Object::Segment(name)) => self.segments.retain(|segment| *segment != name),
            _ => {}
        }
        self.bases.len() + self.segments.len() < before
    }

    /// This timeline without the objects that a proof has found damaged. They count again once a
    /// later proof of the same base has passed.
    #[must_use]
    pub fn without_failed(&self) -> Self {
        let mut sound = self.clone();
        for (_, document) in &self.proofs {
            if self.outcome_of(document.base) == Some(Outcome::Failed) {
                for key in &document.damaged {
                    sound.forget(key);
                }
            }
        }
        sound
    }

    /// Keeps one side of a fork: what `writer` wrote, and what came before its first segment.
    /// Returns false, and changes nothing, if it wrote no segment of this timeline.
    pub fn keep_writer(&mut self, writer: Writer) -> bool {
        let mut segments = self.segments.iter();
        let Some(first) = segments.find(|segment| segment.writer == writer) else {
            return false;
        };
        let start = first.from;

        self.segments
            .retain(|segment| segment.writer == writer || start.reaches(segment.to));
        self.bases
            .retain(|base| base.name.writer == writer || start.reaches(base.position));
        true
    }

    /// How much longer this timeline's archiver could be silent if it still runs. Zero means that
    /// it has stopped.
    pub fn advancing_for(&self, now: Timestamp) -> Duration {
        let mut newest_first = self.segments.iter().rev();
        let Some(last) = newest_first.next() else {
            return Duration::ZERO;
        };

        // The listing does not show the archiver's `--interval`, but its last two segments do.
        let previous = newest_first.find(|segment| segment.writer == last.writer);
        let interval = previous.map_or(Duration::ZERO, |previous| {
            clock::between(previous.time, last.time)
        });

        // After a segment with a change, an archiver uploads the next one within its interval even
        // if the store has become idle. Only then does it slow down to one segment a minute.
        let is_idle = last.from == last.to;
        let silence_max = if is_idle {
            SILENCE_MAX
        } else {
            (2 * interval.max(DEFAULT_INTERVAL) + DEFAULT_INTERVAL).min(SILENCE_MAX)
        };

        // The member's clock or the bucket's may be wrong. Counting from the later of their times
        // errs towards an archiver that still runs, which is the safe side.
        let silent_since = last.time.max(self.written);
        silence_max.saturating_sub(clock::between(silent_since, now))
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{name, segment, timeline};

    use super::*;

    fn revisions(timeline: &Timeline) -> Vec<(i64, i64)> {
        let intervals = timeline
            .stretches()
            .into_iter()
            .map(|stretch| stretch.interval());
        intervals
            .map(|interval| (interval.from_revision, interval.to_revision))
            .collect()
    }

    #[test]
    fn a_missing_segment_ends_a_stretch_until_the_next_base() {
        let mut timeline = timeline(0, 100, &[12, 60]);
        assert_eq!(revisions(&timeline), [(12, 100)]);
        assert!(timeline.forget(&segment(30, 35, 0).key(name(0))));
        assert_eq!(revisions(&timeline), [(12, 30), (60, 100)]);
        let hole = timeline.hole_after(timeline.stretches()[0].end).unwrap();
        assert!(hole.ends_with("revisions 31 to 35"), "{hole}");
        assert!(timeline.is_whole_at_end());
        timeline.segments.push(segment(28, 41, 7));
        timeline.segments.sort_by_key(SegmentName::order);
        assert_eq!(revisions(&timeline), [(12, 100)]);
    }

    #[test]
    fn a_missing_segment_that_changed_only_users_is_a_hole_too() {
        let mut timeline = timeline(0, 10, &[1]);
        let mut late = segment(10, 15, 0);
        late.from.index += 1;
        timeline.segments.push(late);
        assert_eq!(revisions(&timeline), [(1, 10)]);
        assert!(!timeline.is_whole_at_end());
    }

    #[test]
    fn a_busy_archive_counts_as_stopped_sooner_than_an_idle_one() {
        let mut timeline = timeline(0, 100, &[1]);
        let left = |timeline: &Timeline, now| timeline.advancing_for(name(now).time).as_secs();
        assert_eq!((left(&timeline, 104), left(&timeline, 115)), (11, 0));
        timeline.segments.push(segment(100, 100, 0));
        assert_eq!((left(&timeline, 0), left(&timeline, 174)), (75, 1));
    }
}
