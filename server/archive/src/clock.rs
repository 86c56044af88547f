//! Reads the clocks, and computes with times in whole milliseconds without overflow.

#![expect(clippy::disallowed_methods, reason = "this is the clock module")]

use std::time::{Duration, SystemTime};

use jiff::Timestamp;
use tokio::time::Instant;

/// Wall-clock time in whole milliseconds, the precision of an archive.
pub fn now() -> Timestamp {
    let now = Timestamp::try_from(SystemTime::now()).unwrap_or_default();
    at(now.as_millisecond())
}

pub fn monotonic() -> Instant {
    Instant::now()
}

/// The time this many milliseconds after 1970, kept within the years that names can hold.
pub fn at(millisecond: i64) -> Timestamp {
    const YEAR_9999: i64 = 253_370_764_800_000;
    Timestamp::from_millisecond(millisecond.clamp(0, YEAR_9999)).expect("the time is in range")
}

pub fn plus(time: Timestamp, duration: Duration) -> Timestamp {
    at(time.as_millisecond().saturating_add(milliseconds(duration)))
}

pub fn minus(time: Timestamp, duration: Duration) -> Timestamp {
    at(time.as_millisecond().saturating_sub(milliseconds(duration)))
}

/// Zero unless `to` is the later one.
pub fn between(from: Timestamp, to: Timestamp) -> Duration {
    let passed = to.as_millisecond() - from.as_millisecond();
    Duration::from_millis(u64::try_from(passed).unwrap_or(0))
}

/// The first whole second that is not before `time`.
pub fn round_up(time: Timestamp) -> Timestamp {
    at((time.as_millisecond() + 999) / 1000 * 1000)
}

fn milliseconds(duration: Duration) -> i64 {
    i64::try_from(duration.as_millis()).unwrap_or(i64::MAX)
}
