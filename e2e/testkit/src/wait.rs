//! Polls a condition until it holds or a timeout expires. Tests use this instead of sleeping.

use std::time::{Duration, Instant};

use anyhow::{Error, Result, anyhow};

/// Ends a test that hangs. No test proves anything by it, so it is long enough for a busy machine.
pub const TIMEOUT: Duration = Duration::from_mins(2);
const INTERVAL_MIN: Duration = Duration::from_millis(10);
const INTERVAL_MAX: Duration = Duration::from_millis(100);

/// The monotonic clock.
#[expect(
    clippy::disallowed_methods,
    reason = "the harness observes real programs in real time"
)]
pub fn now() -> Instant {
    Instant::now()
}

/// The deadline and backoff of one polling loop. Use it directly where a loop must fail early.
#[derive(Debug)]
pub struct Retry<'a> {
    what: &'a str,
    timeout: Duration,
    start: Instant,
    interval: Duration,
    interval_max: Duration,
    last_error: Option<Error>,
}

impl<'a> Retry<'a> {
    /// `what` names the awaited condition in the timeout's error.
    pub fn new(what: &'a str, timeout: Duration) -> Self {
        Self {
            what,
            timeout,
            start: now(),
            interval: INTERVAL_MIN,
            interval_max: INTERVAL_MAX,
            last_error: None,
        }
    }

    /// Polls every 10 ms throughout, for a wait whose length is measured.
    #[must_use]
    pub fn without_backoff(mut self) -> Self {
        self.interval_max = INTERVAL_MIN;
        self
    }

    /// Returns an attempt's value, or keeps its error as the cause of a later timeout.
    pub fn record<T>(&mut self, attempt: Result<T>) -> Option<T> {
        attempt.map_err(|error| self.last_error = Some(error)).ok()
    }

    /// Sleeps until the next attempt, or fails if the timeout has expired.
    pub async fn sleep(&mut self) -> Result<()> {
        tokio::time::sleep(self.next_interval()?).await;
        Ok(())
    }

    pub fn sleep_blocking(&mut self) -> Result<()> {
        std::thread::sleep(self.next_interval()?);
        Ok(())
    }

    fn remaining(&self) -> Duration {
        self.timeout.saturating_sub(self.start.elapsed())
    }

    fn next_interval(&mut self) -> Result<Duration> {
        if self.remaining().is_zero() {
            let message = format!(
                "timed out after {:?} waiting for: {}",
                self.timeout, self.what
            );
            return Err(match self.last_error.take() {
                Some(cause) => cause.context(message),
                None => anyhow!(message),
            });
        }
        let interval = self.interval;
        self.interval = (2 * interval).min(self.interval_max);
        Ok(interval)
    }
}

/// Polls until the condition yields a value. An error counts as "not yet", and the last one is
/// reported at the timeout.
pub async fn wait_for<T, F, Fut>(what: &str, timeout: Duration, mut condition: F) -> Result<T>
where
    F: FnMut() -> Fut,
    Fut: Future<Output = Result<Option<T>>>,
{
    let mut retry = Retry::new(what, timeout);
    loop {
        // A condition that hangs must not outlive the timeout.
        let attempt = tokio::time::timeout(retry.remaining().max(INTERVAL_MAX), condition()).await;
        let attempt = attempt.unwrap_or_else(|_| Err(anyhow!("the last attempt did not finish")));
        if let Some(value) = retry.record(attempt).flatten() {
            return Ok(value);
        }
        retry.sleep().await?;
    }
}

/// [`wait_for`] for synchronous code.
pub fn wait_for_blocking<T>(
    what: &str,
    timeout: Duration,
    mut condition: impl FnMut() -> Result<Option<T>>,
) -> Result<T> {
    let mut retry = Retry::new(what, timeout);
    loop {
        if let Some(value) = retry.record(condition()).flatten() {
            return Ok(value);
        }
        retry.sleep_blocking()?;
    }
}

/// [`wait_for`] as an assertion: panics after [`TIMEOUT`].
pub async fn eventually<T, Fut>(what: &str, mut condition: impl FnMut() -> Fut) -> T
where
    Fut: Future<Output = Option<T>>,
{
    let result = wait_for(what, TIMEOUT, || {
        let attempt = condition();
        async { Ok(attempt.await) }
    });
    result.await.unwrap_or_else(|error| panic!("{error:#}"))
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn a_timeout_names_the_condition_and_its_last_error() {
        let result: Result<()> =
            wait_for("a leader", INTERVAL_MAX, || ready(Err(anyhow!("refused")))).await;
        assert_eq!(
            format!("{:#}", result.unwrap_err()),
            "timed out after 100ms waiting for: a leader: refused"
        );
    }

    #[tokio::test]
    async fn a_condition_that_hangs_times_out() {
        let result: Result<()> = wait_for("a leader", INTERVAL_MAX, pending).await;
        assert!(format!("{:#}", result.unwrap_err()).ends_with("did not finish"));
    }

    #[tokio::test]
    async fn a_condition_is_polled_until_it_holds() {
        let mut attempts = [None, None, Some(3)].into_iter();
        assert_eq!(
            eventually("a value", || ready(attempts.next().unwrap())).await,
            3
        );
    }
}
