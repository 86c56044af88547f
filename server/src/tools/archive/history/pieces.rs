//! Divides an archive's timelines into the stretches that can be read without a hole.

use ballast_archive::clock;
use ballast_archive::documents::BaseDocument;
use ballast_archive::point::Point;
use ballast_archive::timeline::{Moment, Stretch, Timeline};

/// A stretch without a hole.
pub(super) struct Piece<'a> {
    pub(super) timeline: &'a Timeline,
    pub(super) stretch: Stretch,
    /// Oldest first. There is at least one.
    pub(super) bases: Vec<&'a BaseDocument>,
}

impl<'a> Piece<'a> {
    pub(super) fn all(timeline: &'a Timeline) -> impl Iterator<Item = Self> {
        timeline.stretches().into_iter().map(move |stretch| {
            let bases = timeline.bases.iter().filter(|base| {
                base.name.time >= stretch.start.time && stretch.end.reaches(Moment::of(base))
            });
            Self {
                timeline,
                stretch,
                bases: bases.collect(),
            }
        })
    }

    /// The base to read for the state at `point`; none if the piece begins later.
    pub(super) fn base_for(&self, point: Point) -> Option<&'a BaseDocument> {
        let newest = self.bases.iter().rfind(|base| match point {
            Point::Latest => true,
            Point::Time(time) => base.name.time <= time,
            Point::Revision(revision) => base.position.revision <= revision,
        });
        let first = self.bases.first().filter(
            |base| matches!(point, Point::Revision(revision) if base.compact_revision <= revision),
        );
        newest.or(first).copied()
    }

    /// `slack` lets the rest of the last second count, as a restore does.
    pub(super) fn ends_before(&self, point: Point, slack: bool) -> bool {
        let end = self.stretch.end;
        match point {
            Point::Latest => true,
            Point::Time(time) if slack => clock::round_up(end.time) < time,
            Point::Time(time) => end.time < time,
            Point::Revision(revision) => end.position.revision < revision,
        }
    }
}
