//! Decides when the log's writer fills the next stretch of its segment with zeros.
//!
//! A preallocated block is marked as unwritten, so the first sync that reaches it must also write
//! the file's metadata. Filling pays that once for a stretch, after a group is acknowledged.
//!
//! Promises: filling writes each byte twice, so it stops while the log grows faster than
//! [`BYTES_PER_SECOND_MAX`]. It never reaches a record, and never makes a segment longer.
//!
//! etcd only preallocates. PostgreSQL fills whole segments.

use std::ops::Range;
use std::time::Instant;

/// Enough for dozens of small groups, and little enough that a write does not wait long for it.
const STRETCH_BYTES: u64 = 128 << 10;
/// The next stretch is filled while this much of the last one is left.
const SPARE_BYTES: u64 = 32 << 10;
/// Above this rate, one sync covers several blocks anyway.
const BYTES_PER_SECOND_MAX: f64 = (2 << 20) as f64;

/// The state of filling one segment.
#[derive(Debug)]
pub(super) struct Filler {
    /// The end of the last stretch, whether it was filled or skipped.
    end: u64,
    /// The tail of the log at the last decision, and the time of that.
    decided: (u64, Instant),
}

impl Filler {
    /// The first stretch is skipped, because the rate is not known yet.
    pub(super) fn new(tail: u64, now: Instant) -> Self {
        Self {
            end: tail + STRETCH_BYTES,
            decided: (tail, now),
        }
    }

    pub(super) fn is_due(&self, tail: u64) -> bool {
        tail + SPARE_BYTES > self.end
    }

    /// Moves on to the next stretch, and returns it if it is to be filled.
    pub(super) fn advance(
        &mut self,
        tail: u64,
        segment_bytes: u64,
        now: Instant,
    ) -> Option<Range<u64>> {
        let start = self.end.max(tail);
        self.end = start + STRETCH_BYTES;

        let (tail_before, before) = std::mem::replace(&mut self.decided, (tail, now));
        let allowed = (now - before).as_secs_f64() * BYTES_PER_SECOND_MAX;
        let is_light = (tail - tail_before) as f64 <= allowed;

        let stretch = start..self.end.min(segment_bytes);
        (is_light && !stretch.is_empty()).then_some(stretch)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const SEGMENT_BYTES: u64 = 4 << 20;

    /// Writes past the end of a segment, with a group each millisecond. Returns what was filled.
    fn filled_with_groups_of(group_bytes: u64) -> Vec<Range<u64>> {
        let mut now = crate::clock::now();
        let (mut filler, mut filled) = (Filler::new(0, now), Vec::new());
        for tail in (0..2 * SEGMENT_BYTES).step_by(group_bytes as usize) {
            now += Duration::from_millis(1);
            if filler.is_due(tail)
                && let Some(stretch) = filler.advance(tail, SEGMENT_BYTES, now)
            {
                assert!(stretch.start >= tail, "{stretch:?} has records");
                filled.push(stretch);
            }
        }
        filled
    }

    #[test]
    fn a_light_log_is_filled_without_gaps_to_the_end_of_its_segment() {
        let filled = filled_with_groups_of(1_500);
        assert_eq!(filled[0].start, STRETCH_BYTES);
        assert!(filled.windows(2).all(|pair| pair[0].end == pair[1].start));
        assert_eq!(filled.last().unwrap().end, SEGMENT_BYTES);
    }

    #[test]
    fn a_heavy_log_is_not_written_twice() {
        assert_eq!(filled_with_groups_of(3_000), []);
        assert_eq!(filled_with_groups_of(300_000), []);
    }

    #[test]
    fn a_large_record_after_a_pause_is_not_overwritten() {
        let now = crate::clock::now();
        let (tail, later) = (5 * STRETCH_BYTES + 8, now + Duration::from_mins(1));
        let stretch = Filler::new(0, now).advance(tail, SEGMENT_BYTES, later);
        assert_eq!(stretch, Some(tail..tail + STRETCH_BYTES));
    }
}
