//! The one place where the operator reads a clock.
//!
//! The planners take the time as an argument, so tests can choose it.
#![expect(clippy::disallowed_methods, reason = "this is the clock module")]

use std::time::{SystemTime, UNIX_EPOCH};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use k8s_openapi::jiff::Timestamp;
use tokio::time::Instant;

/// How far the clocks of two operators may differ.
const SKEW_SECS: i64 = 300;

/// The current time in whole seconds, the precision of Kubernetes timestamps.
pub fn now() -> Time {
    let secs = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_secs());
    at(i64::try_from(secs).unwrap_or(i64::MAX))
}

/// The current time in microseconds, for Leases.
pub fn now_micros() -> Timestamp {
    let micros = SystemTime::now()
        .duration_since(UNIX_EPOCH)
        .map_or(0, |d| d.as_micros());
    Timestamp::from_microsecond(i64::try_from(micros).unwrap_or(i64::MAX)).unwrap_or(Timestamp::MAX)
}

/// The monotonic time, for durations and deadlines.
pub fn monotonic() -> Instant {
    Instant::now()
}

/// The time `seconds` after the Unix epoch.
pub fn at(seconds: i64) -> Time {
    Time(Timestamp::from_second(seconds).unwrap_or(Timestamp::MAX))
}

/// Whether a recorded time was read from a clock that was ahead.
pub fn is_in_future(time: &Time, now: i64) -> bool {
    time.0.as_second() > now + SKEW_SECS
}
