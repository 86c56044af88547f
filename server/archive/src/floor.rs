//! Chooses the revision at which a restored store starts, so that no revision is served twice.
//!
//! The revision follows the clock, faster than any store can write. It therefore exceeds all that
//! was served before, after any number of restores and without a record of the earlier stores.

use jiff::Timestamp;

/// 2020-01-01T00:00:00Z.
const EPOCH_MICROS: i64 = 1_577_836_800_000_000;
/// 100,000 revisions a second. That makes 14 digits until 2051, the most that Lua's JSON keeps.
const MICROS_PER_REVISION: i64 = 10;
/// The least that is added to a revision which is ahead of the clock.
pub const AHEAD_BUMP_MIN: i64 = 1_000_000_000;

/// The revision at which a store starts if it is restored at `time`.
pub fn revision_floor(time: Timestamp) -> i64 {
    (time.as_microsecond() - EPOCH_MICROS) / MICROS_PER_REVISION
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_floor_has_at_most_fourteen_digits_until_2051() {
        let at = |time: &str| revision_floor(time.parse().unwrap());
        assert_eq!(at("2020-01-01T00:00:01Z"), 100_000);
        assert_eq!(at("2051-01-01T00:00:00Z").to_string().len(), 14);
    }
}
