//! Remembers which revision this member had at which second, so that changes which an archiver
//! fetches late still get their times.

use std::collections::VecDeque;

use ballast_api::ballast::v1::Mark;
use parking_lot::Mutex;

/// An hour of a store that changes every second. A store at rest adds none.
const SAMPLES_MAX: usize = 3600;

/// At this time, this member had applied this revision, and was not behind its cluster.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Sample {
    pub(crate) time_ms: i64,
    pub(crate) revision: i64,
    pub(crate) compact_revision: i64,
}

#[derive(Debug, Default)]
pub(crate) struct Samples(Mutex<VecDeque<Sample>>);

impl Samples {
    /// Of a run of samples with one revision, the first and the last are kept.
    pub(crate) fn add(&self, sample: Sample) {
        let mut samples = self.0.lock();
        let newest = samples.iter().rev().take(2);
        if newest.filter(|it| it.revision == sample.revision).count() == 2 {
            samples.pop_back();
        } else if samples.len() == SAMPLES_MAX {
            samples.pop_front();
        }
        samples.push_back(sample);
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// The time of the last sample that has not passed `revision`.
    pub(crate) fn unchanged_at_ms(&self, revision: i64) -> Option<i64> {
        let samples = self.0.lock();
        let last = samples.iter().rfind(|sample| sample.revision <= revision);
        last.map(|sample| sample.time_ms)
    }

    /// Marks without tables for the samples between two marks.
    pub(crate) fn between(&self, first: &Mark, last: &Mark) -> Vec<Mark> {
        let samples = self.0.lock();
        let inside = samples.iter().filter(|it| {
            (first.revision..=last.revision).contains(&it.revision)
                && (first.time_ms + 1..last.time_ms).contains(&it.time_ms)
        });
        let mark = |it: &Sample| Mark {
            time_ms: it.time_ms,
            revision: it.revision,
            compact_revision: it.compact_revision,
            tables: None,
        };
        inside.map(mark).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rest_takes_two_samples_and_the_oldest_make_room() {
        let (samples, first) = (Samples::default(), Mark::default());
        let last = Mark {
            time_ms: i64::MAX,
            revision: i64::MAX,
            ..Mark::default()
        };
        let add = |time_ms, revision| {
            samples.add(Sample {
                time_ms,
                revision,
                compact_revision: -1,
            });
        };
        (1..10_000).for_each(|time| add(time, 7));
        add(10_000, 8);
        let times = samples
            .between(&first, &last)
            .into_iter()
            .map(|it| it.time_ms);
        assert_eq!(times.collect::<Vec<_>>(), [1, 9_999, 10_000]);
        (10_001..20_000).for_each(|time| add(time, time));
        assert_eq!(samples.between(&first, &last).len(), SAMPLES_MAX);
    }
}
