//! One unbroken history as its listing shows it, and the stretches of it that can be restored.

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
    /// These three are oldest first.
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
    /// Of the segments after the newest base.
    pub bytes_since_base: u64,
    /// When an object was last written, by the bucket's clock.
    pub written: Timestamp,
}

/// A moment of a history.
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

    #[must_use]
    pub fn join(self, other: Self) -> Self {
        Self {
            position: self.position.join(other.position),
            time: self.time.max(other.time),
        }
    }

    pub fn reaches(self, other: Self) -> bool {
        self.position.reaches(other.position) && self.time >= other.time
    }
}

/// A base, and as far as the segments lead from it without a hole.
#[derive(Clone, Copy, Debug)]
pub struct Stretch {
    pub start: Moment,
    pub end: Moment,
}

impl Stretch {
    /// Rounding up is right at the end too: a time drops up to a second wherever it lies.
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

    /// Those of the bases, and then those at which the segments end.
    pub fn moments(&self) -> impl Iterator<Item = Moment> {
        let bases = self.bases.iter().map(Moment::of);
        bases.chain(self.segments.iter().map(Moment::after))
    }

    /// The newest moment in any base or segment, restorable or not.
    pub fn end(&self) -> Option<Moment> {
        self.moments().reduce(Moment::join)
    }

    /// Follows the segments from `base`, and passes each that goes beyond it to `take`.
    /// The segments of two writers may overlap.
    pub fn follow(&self, base: &BaseDocument, mut take: impl FnMut(&SegmentName)) -> Stretch {
        let start = Moment::of(base);
        let mut end = start;
        for segment in &self.segments {
            let is_later = segment.time > start.time && segment.to.reaches(base.position);
            if end.position.reaches(segment.from)
                && (is_later || !base.position.reaches(segment.to))
            {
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
            let last = stretches.last();
            if last.is_none_or(|last| !last.end.reaches(Moment::of(base))) {
                stretches.push(self.follow(base, |_| ()));
            }
        }
        stretches
    }

    /// Whether the newest base leads to the end.
    pub fn is_whole_at_end(&self) -> bool {
        let reached = self.bases.last().map(|base| self.follow(base, |_| ()).end);
        let both = reached.zip(self.end());
        both.is_some_and(|(reached, end)| reached.position.reaches(end.position))
    }

    /// Says which segments are missing after `reached`, if later ones exist.
    pub fn hole_after(&self, reached: Moment) -> Option<String> {
        let mut segments = self.segments.iter();
        let next = segments.find(|it| !reached.position.reaches(it.from))?;
        let (last, until) = (reached.position.revision, next.from.revision);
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

    pub fn outcome_of(&self, base: Name) -> Option<Outcome> {
        self.proof_of(base).map(|it| it.proof.outcome)
    }

    /// The bases that have not failed a proof.
    pub fn sound_bases(&self) -> impl Iterator<Item = &BaseDocument> {
        let all = self.bases.iter();
        all.filter(|it| self.outcome_of(it.name) != Some(Outcome::Failed))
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

    /// This timeline without the objects that a proof has found damaged, unless it has passed
    /// since.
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

    /// Keeps one side of a fork: what `writer` wrote, and what came before. Returns false if it
    /// wrote nothing here.
    pub fn keep_writer(&mut self, writer: Writer) -> bool {
        let first = self.segments.iter().find(|it| it.writer == writer);
        let Some(start) = first.map(|first| first.from) else {
            return false;
        };
        self.segments
            .retain(|it| it.writer == writer || start.reaches(it.to));
        self.bases
            .retain(|it| it.name.writer == writer || start.reaches(it.position));
        true
    }

    /// How much longer an archiver that still runs could be silent. It uploads the segment after a
    /// change as promptly as the one before, and otherwise one each minute.
    pub fn advancing_for(&self, now: Timestamp) -> Duration {
        let mut newest = self.segments.iter().rev();
        let Some(last) = newest.next() else {
            return Duration::ZERO;
        };
        let before = newest.find(|it| it.writer == last.writer);
        let interval = clock::between(before.map_or(last.time, |it| it.time), last.time);
        let silence = if last.from == last.to {
            SILENCE_MAX
        } else {
            (2 * interval.max(DEFAULT_INTERVAL) + DEFAULT_INTERVAL).min(SILENCE_MAX)
        };
        // Whichever of the two clocks is wrong, the later time errs on the safe side.
        silence.saturating_sub(clock::between(last.time.max(self.written), now))
    }
}

#[cfg(test)]
mod tests {
    use crate::testing::{name, segment, timeline};

    use super::*;

    fn revisions(timeline: &Timeline) -> Vec<(i64, i64)> {
        let intervals = timeline.stretches().into_iter().map(|it| it.interval());
        intervals
            .map(|it| (it.from_revision, it.to_revision))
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
