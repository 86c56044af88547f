//! Reads monotonic time, wall-clock time and the time that the machine was suspended.
//!
//! Promises: `now` never goes backwards and does not follow the wall clock, so clock jumps change
//! no lease.

#![expect(
    clippy::disallowed_methods,
    reason = "this is the clock that the lint sends everyone to"
)]

use std::time::{Duration, Instant, SystemTime};

use rustix::time::{ClockId, clock_gettime};

/// Readings of two clocks are comparable only if they were taken within this time.
const READ_GAP_MAX: Duration = Duration::from_millis(1);
/// One preemption must not change how a read is served, or a simulation would not repeat.
const READ_ATTEMPTS: usize = 3;

/// Monotonic time from the tokio runtime, so that a simulation can control it.
pub(crate) fn now() -> Instant {
    tokio::time::Instant::now().into_std()
}

/// The total time that the machine has been suspended, during which `now` stands still. `None`
/// if this thread was preempted each time that it read the clocks.
pub(crate) fn slept() -> Option<Duration> {
    (0..READ_ATTEMPTS).find_map(|_| read_slept())
}

fn read_slept() -> Option<Duration> {
    let read = |clock| Duration::try_from(clock_gettime(clock)).unwrap_or_default();
    let before = read(ClockId::Monotonic);
    let with_sleep = read(ClockId::Boottime);
    let after = read(ClockId::Monotonic);
    (after.saturating_sub(before) <= READ_GAP_MAX).then(|| with_sleep.saturating_sub(before))
}

/// The largest error of [`slept`].
pub(crate) const SLEPT_PRECISION: Duration = READ_GAP_MAX;

/// Wall-clock time. Never used for timeouts or leases.
pub(crate) fn wall() -> SystemTime {
    SystemTime::now()
}

/// [`wall`] in milliseconds since 1970.
pub(crate) fn wall_ms() -> i64 {
    let since = wall().duration_since(SystemTime::UNIX_EPOCH);
    since.map_or(0, |since| since.as_millis() as i64)
}
