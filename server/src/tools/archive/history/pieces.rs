//! Divides an archive's timelines into the stretches that can be read without a hole.

use ballast_archive::clock;
use ballast_archive::documents::BaseDocument;
use ballast_archive::point::Point;
use ballast_archive::timeline::{Moment, Stretch, Timeline};

/// A stretch of a timeline, and the bases from which it can be read.
pub(super) struct Piece<'a> {
    pub(super) timeline: &'a Timeline,
    pub(super) stretch: Stretch,
    /// The bases are sorted oldest first. There is at least one, because a stretch begins with one.
    pub(super) bases: Vec<&'a BaseDocument>,
}

/// Where a piece is taken to end, if the point is a time.
#[derive(Clone, Copy)]
pub(super) enum End {
    LastMark,
    /// The rest of the last mark's second counts too, as it does for a restore.
    RoundedUp,
}

impl<'a> Piece<'a> {
    /// The pieces of a timeline, oldest first.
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

    /// The base to read for the state at `point`. None if the piece begins later.
    pub(super) fn base_for(&self, point: Point) -> Option<&'a BaseDocument> {
        let last_before = self.bases.iter().rfind(|base| match point {
            Point::Latest => true,
            Point::Time(time) => base.name.time <= time,
            Point::Revision(revision) => base.position.revision <= revision,
        });

        // A base also holds the revisions since its last compaction, so the first one can answer
        // for an earlier revision. It cannot answer for an earlier time, because it has no marks.
        let first_if_uncompacted = self.bases.first().filter(|base| match point {
            Point::Revision(revision) => base.compact_revision <= revision,
            Point::Latest | Point::Time(_) => false,
        });

        last_before.or(first_if_uncompacted).copied()
    }

    /// Whether `point` lies beyond this piece. `latest` always does, since the store may have gone
    /// on.
    pub(super) fn ends_before(&self, point: Point, end: End) -> bool {
        let last = self.stretch.end;
        match (point, end) {
            (Point::Latest, _) => true,
            (Point::Time(time), End::LastMark) => last.time < time,
            (Point::Time(time), End::RoundedUp) => clock::round_up(last.time) < time,
            (Point::Revision(revision), _) => last.position.revision < revision,
        }
    }
}
