//! Lets the periodic messages of one connection's streams fall due together.
//!
//! An API server has dozens of watch streams. With a timer of its own, each would wake a thread and
//! make a system call for one progress notification.
//!
//! Promises: a stream's first tick comes within one period, and each further one a period later.

use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::Context;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::time::{Sleep, sleep_until};

use crate::runtime::clock;

/// The streams that tick together hold up other requests for well under a millisecond.
const STREAMS_MAX: usize = 128;

/// The schedule that a connection's next stream joins. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct Ticks(Arc<Mutex<Weak<Schedule>>>);

#[derive(Debug)]
struct Schedule {
    start: Instant,
    period: Duration,
}

/// The timer of one stream.
#[derive(Debug)]
pub(crate) struct Ticker {
    schedule: Arc<Schedule>,
    sleep: Pin<Box<Sleep>>,
}

impl Ticks {
    /// The period exceeds `interval` by up to a tenth, as in etcd, so that connections drift apart.
    pub(crate) fn join(&self, interval: Duration) -> Ticker {
        let mut latest = self.0.lock();
        let open = (latest.strong_count() < STREAMS_MAX).then(|| latest.upgrade());
        let schedule = open.flatten().unwrap_or_else(|| {
            Arc::new(Schedule {
                start: clock::now(),
                period: interval + interval.mul_f64(0.1 * rand::random::<f64>()),
            })
        });
        *latest = Arc::downgrade(&schedule);
        Ticker {
            sleep: Box::pin(sleep_until(schedule.next().into())),
            schedule,
        }
    }
}

impl Schedule {
    fn next(&self) -> Instant {
        let now = clock::now();
        let passed = (now - self.start).as_nanos() % self.period.as_nanos();
        now + self
            .period
            .saturating_sub(Duration::from_nanos(passed as u64))
    }
}

impl Ticker {
    /// Whether a tick has come since the last call. The next one wakes the task.
    pub(crate) fn has_ticked(&mut self, cx: &mut Context<'_>) -> bool {
        let mut has_ticked = false;
        while self.sleep.as_mut().poll(cx).is_ready() {
            self.sleep.as_mut().reset(self.schedule.next().into());
            has_ticked = true;
        }
        has_ticked
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;
    use std::task::Poll;

    use tokio::time::sleep;

    use super::*;

    const INTERVAL: Duration = Duration::from_secs(5);

    async fn tick(ticker: &mut Ticker) -> Instant {
        poll_fn(|cx| match ticker.has_ticked(cx).then(clock::now) {
            Some(now) => Poll::Ready(now),
            None => Poll::Pending,
        })
        .await
    }

    fn is_period(time: Duration) -> bool {
        (INTERVAL..=INTERVAL.mul_f64(1.101)).contains(&(time + Duration::from_millis(1)))
    }

    #[tokio::test(start_paused = true)]
    async fn a_later_stream_ticks_with_the_earlier_one_even_after_missing_ticks() {
        let (ticks, start) = (Ticks::default(), clock::now());
        let mut early = ticks.join(INTERVAL);
        sleep(INTERVAL / 2).await;
        let mut late = ticks.join(INTERVAL);
        let first = tick(&mut late).await;
        assert!(is_period(first - start), "{:?}", first - start);
        assert!(is_period(tick(&mut late).await - first));
        sleep(INTERVAL / 2).await;
        assert_eq!(clock::now(), tick(&mut early).await, "the missed ticks");
        let (early, late) = tokio::join!(tick(&mut early), tick(&mut late));
        assert_eq!(early, late);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stream_waits_a_whole_period_if_the_others_have_ended_or_are_too_many() {
        for others in [0, STREAMS_MAX] {
            let ticks = Ticks::default();
            let mut open: Vec<_> = (0..STREAMS_MAX).map(|_| ticks.join(INTERVAL)).collect();
            open.truncate(others);
            sleep(INTERVAL / 2).await;
            let (mut ticker, start) = (ticks.join(INTERVAL), clock::now());
            assert!(is_period(tick(&mut ticker).await - start), "{others}");
        }
    }
}
