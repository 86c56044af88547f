//! Remembers the store's revision after each applied entry, for the comparison with other members.
//!
//! An entry raises the revision by one, or leaves it. So two known points limit the revision
//! between and beyond them, and a run of entries of one sort needs only its ends.
//!
//! Promises: the true revision is always within the range that is returned. The range is a single
//! revision for the latest entries, thousands at least.

use std::collections::VecDeque;
use std::ops::RangeInclusive;

use ballast_api::ballastpeerpb::DataReport;

const POINTS_MAX: usize = 4096;

/// A log index, and the revision after that entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Point {
    pub(crate) index: u64,
    pub(crate) revision: i64,
}

impl Point {
    pub(super) fn of(report: &DataReport) -> Self {
        Self {
            index: report.log_index,
            revision: report.revision,
        }
    }

    /// What this point allows the revision at `index` to be.
    fn limits(self, index: u64) -> RangeInclusive<i64> {
        let entries = i64::try_from(index.abs_diff(self.index)).unwrap_or(i64::MAX);
        if index >= self.index {
            self.revision..=self.revision.saturating_add(entries)
        } else {
            self.revision.saturating_sub(entries)..=self.revision
        }
    }

    /// Whether all entries up to `later` raised the revision, or none did.
    fn begins_run_to(self, later: Self) -> bool {
        let limits = self.limits(later.index);
        later.revision == *limits.start() || later.revision == *limits.end()
    }
}

/// The landmarks from before this member's start, and the points since then, ascending.
#[derive(Debug, Default)]
pub(crate) struct Revisions(VecDeque<Point>);

impl Revisions {
    /// Index 0 is left out: a member without entries may have yet to get a restored store.
    pub(crate) fn record(&mut self, point: Point) {
        if point.index == 0 {
            return;
        }

        let points = &mut self.0;
        points.pop_back_if(|last| last.index == point.index);
        let before_last = points.iter().rev().nth(1);
        if before_last.is_some_and(|before_last| before_last.begins_run_to(point)) {
            points.pop_back();
        }
        points.push_back(point);

        // The first point stays, because a member that starts late reports one that old.
        if points.len() > POINTS_MAX {
            points.remove(1);
        }
    }

    /// None until an entry has been applied.
    pub(crate) fn last(&self) -> Option<Point> {
        self.0.back().copied()
    }

    /// The revisions that this store had, or can get, at `index`. None if nothing is known.
    pub(super) fn at(&self, index: u64) -> Option<RangeInclusive<i64>> {
        let points = &self.0;
        let next = points.partition_point(|point| point.index < index);
        let nearest = points.iter().skip(next.saturating_sub(1)).take(2);
        let limits = nearest.map(|point| point.limits(index));
        limits
            .reduce(|one, other| *one.start().max(other.start())..=*one.end().min(other.end()))
            .filter(|_| index > 0)
    }

    /// If this store cannot have a peer's revision at that index, the nearest one that it can have.
    pub(crate) fn instead_of(&self, theirs: Point) -> Option<i64> {
        let own = self.at(theirs.index)?;
        let nearest = theirs.revision.max(*own.start()).min(*own.end());
        (nearest != theirs.revision).then_some(nearest)
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn the_true_revision_is_always_possible_and_the_latest_are_exact() {
        const ENTRIES: usize = 30_000;
        for seed in 0..4 {
            let mut random = StdRng::seed_from_u64(seed);
            let share_of_writes = [0.0, 0.5, 0.9, 1.0][seed as usize];
            let mut truth = vec![1_000];
            for index in 1..ENTRIES {
                truth.push(truth[index - 1] + i64::from(random.random_bool(share_of_writes)));
            }

            let (mut revisions, applied) = (Revisions::default(), 500..ENTRIES - 500);
            assert_eq!(revisions.at(1), None);
            for index in applied.clone() {
                let (index, revision) = (index as u64, truth[index]);
                revisions.record(Point { index, revision });
            }

            assert!(revisions.0.len() <= POINTS_MAX);
            assert_eq!(revisions.at(0), None);
            let exact = applied.end - POINTS_MAX + 2..applied.end;
            for (index, revision) in truth.iter().enumerate().skip(1) {
                let possible = revisions.at(index as u64).unwrap();
                assert!(possible.contains(revision), "seed {seed}, index {index}");
                if exact.contains(&index) || index == applied.start {
                    assert_eq!(possible, *revision..=*revision, "seed {seed}");
                }
            }
        }
    }
}
