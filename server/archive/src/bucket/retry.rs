//! Bounds each request to a bucket in time, and repeats it for as long as its failure may pass.
//!
//! The library's own retries are off. They miss errors that Amazon's clients repeat, and one budget
//! covers a whole download, however much progress it makes. Its timeouts are off too, because they
//! are the same for a small request as for a part of an upload.

use std::time::Duration;

use tokio::time::Instant;

use super::error::{Cause, Failure, Outcome, Silence};
use crate::clock;

/// Time allowed for a response to begin, and between its chunks.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(27);
/// An upload that is slower than this counts as stuck.
const BYTES_PER_SECOND_MIN: usize = 64 << 10;
const PAUSE_MIN: Duration = Duration::from_millis(100);
/// An archive goes on this soon after an outage.
const PAUSE_MAX: Duration = Duration::from_secs(5);

/// Time allowed for a request with a body of this length.
pub(super) fn time_to_send(bytes: usize) -> Duration {
    SILENCE_MAX + Duration::from_secs((bytes / BYTES_PER_SECOND_MIN) as u64)
}

/// Fails with `Silence` if the request takes longer than `limit`.
pub(super) async fn within<T, E: Into<Failure>>(
    limit: Duration,
    request: impl Future<Output = Result<T, E>>,
) -> Outcome<T> {
    let response = tokio::time::timeout(limit, request).await;
    response.map_err(|_| Silence(limit))?.map_err(Into::into)
}

/// A run of attempts without progress between them.
pub(super) struct Backoff {
    since: Instant,
    pause: Duration,
}

impl Backoff {
    pub(super) fn start() -> Self {
        Self {
            since: clock::monotonic(),
            pause: Duration::ZERO,
        }
    }

    /// Pauses before the next attempt, or returns the failure if it is final or has lasted `limit`.
    pub(super) async fn pause(&mut self, failure: Failure, limit: Duration) -> Outcome {
        let cause = Cause::of(&failure);
        if !cause.may_pass() || self.since.elapsed() >= limit {
            return Err(failure);
        }
        tracing::info!(error = cause.summary(), "bucket request failed; retrying");
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        // Stores with one schedule must not all come back at the same moment.
        let share = 1.0 - rand::random::<f64>() / 2.0;
        tokio::time::sleep(self.pause.mul_f64(share)).await;
        Ok(())
    }
}

/// Repeats `request` until it succeeds, fails for good, or has failed for `limit`.
pub(super) async fn patiently<T, F: Future<Output = Outcome<T>>>(
    limit: Duration,
    mut request: impl FnMut() -> F,
) -> Outcome<T> {
    let mut backoff = Backoff::start();
    loop {
        let failure = match request().await {
            Ok(response) => return Ok(response),
            Err(failure) => failure,
        };
        backoff.pause(failure, limit).await?;
    }
}

#[cfg(test)]
mod tests {
    use std::{future, io};

    use object_store::client::{HttpError, HttpErrorKind};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_outlasted_up_to_the_limit_and_ends_within_one_pause() {
        for (outage, outlasted) in [(290, true), (330, false)] {
            let (start, mut requests) = (clock::monotonic(), 0);
            let result = patiently(Duration::from_secs(300), || {
                requests += 1;
                let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
                let refused = HttpError::new(HttpErrorKind::Connect, refused);
                let is_over = start.elapsed().as_secs() >= outage;
                future::ready(is_over.then_some(()).ok_or(refused.into()))
            });
            assert_eq!(result.await.is_ok(), outlasted);
            assert!(start.elapsed().as_secs() <= outage + PAUSE_MAX.as_secs());
            assert!(requests < 130);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_that_cannot_be_built_is_not_repeated() {
        let mut requests = 0;
        let result = patiently(Duration::from_secs(300), || {
            requests += 1;
            let why = io::Error::other("failed to parse header value");
            let invalid = HttpError::new(HttpErrorKind::InvalidRequest, why);
            future::ready(Outcome::<()>::Err(invalid.into()))
        });
        assert!(result.await.is_err());
        assert_eq!(requests, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_uses_up_the_patience() {
        let start = clock::monotonic();
        let silent = || within(SILENCE_MAX, future::pending::<Outcome>());
        let error = patiently(Duration::from_secs(5), silent).await.unwrap_err();
        assert_eq!(error.to_string(), "no response within 27s");
        assert_eq!(start.elapsed().as_secs(), 27);
    }
}
