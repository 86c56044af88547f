//! Bounds each request to a bucket in time, and repeats it for as long as its failure may pass.
//!
//! The library's own retries are off. They miss errors that Amazon's clients repeat, and one budget
//! covers a whole download, however much progress it makes. Its timeouts are off too, because they
//! are the same for a small request as for a part of an upload.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use tokio::time::Instant;

use super::error::{Cause, Failure, Outcome, Silence};
use crate::clock;

/// Time allowed for a response to begin, and between its chunks.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(27);
/// The least patience with a bucket that has answered. It outlasts one silence.
const PATIENCE_ONCE_ANSWERED: Duration = Duration::from_secs(30);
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

/// How long a failure that may pass is repeated.
///
/// A short limit serves to name a wrong endpoint soon. It no longer applies once the bucket has
/// answered, even with "slow down". A limit of zero always means one attempt.
#[derive(Clone)]
pub(super) struct Patience {
    limit: Duration,
    has_answered: Arc<AtomicBool>,
}

impl Patience {
    pub(super) fn new(limit: Duration) -> Self {
        let has_answered = Arc::default();
        Self {
            limit,
            has_answered,
        }
    }

    /// Another limit for the same bucket.
    pub(super) fn with_limit(&self, limit: Duration) -> Self {
        Self {
            limit,
            ..self.clone()
        }
    }

    pub(super) fn note_answer(&self) {
        self.has_answered.store(true, Ordering::Relaxed);
    }

    pub(super) fn has_answered(&self) -> bool {
        self.has_answered.load(Ordering::Relaxed)
    }

    pub(super) fn limit(&self) -> Duration {
        if self.has_answered() && !self.limit.is_zero() {
            return self.limit.max(PATIENCE_ONCE_ANSWERED);
        }
        self.limit
    }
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

/// Repeats `request` until it succeeds, fails for good, or has used up the patience.
pub(super) async fn patiently<T, F: Future<Output = Outcome<T>>>(
    patience: &Patience,
    mut request: impl FnMut() -> F,
) -> Outcome<T> {
    let mut backoff = Backoff::start();
    loop {
        let failure = match request().await {
            Ok(response) => {
                patience.note_answer();
                return Ok(response);
            }
            Err(failure) => failure,
        };
        if !Cause::of(&failure).is_transport {
            patience.note_answer();
        }
        backoff.pause(failure, patience.limit()).await?;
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
            let patience = Patience::new(Duration::from_secs(300));
            let result = patiently(&patience, || {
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
        let patience = Patience::new(Duration::from_secs(300));
        let result = patiently(&patience, || {
            requests += 1;
            let why = io::Error::other("failed to parse header value");
            let invalid = HttpError::new(HttpErrorKind::InvalidRequest, why);
            future::ready(Outcome::<()>::Err(invalid.into()))
        });
        assert!(result.await.is_err());
        assert_eq!(requests, 1);
    }

    #[tokio::test(start_paused = true)]
    async fn silence_is_repeated_only_for_a_bucket_that_has_answered() {
        let start = clock::monotonic();
        let silent = || within(SILENCE_MAX, future::pending::<Outcome>());
        let patience = Patience::new(Duration::from_secs(5));
        let error = patiently(&patience, silent).await.unwrap_err();
        assert_eq!(error.to_string(), "no response within 27s");
        assert_eq!(start.elapsed().as_secs(), 27);

        patiently(&patience, || future::ready(Ok(())))
            .await
            .unwrap();
        patiently(&patience, silent).await.unwrap_err();
        assert_eq!(start.elapsed().as_secs(), 3 * 27);
    }

    #[tokio::test(start_paused = true)]
    async fn throttling_outlasts_a_short_limit_unless_one_attempt_was_asked_for() {
        for (limit, outlasted) in [(3, true), (0, false)] {
            let start = clock::monotonic();
            let throttled = || {
                let is_over = start.elapsed().as_secs() >= 25;
                future::ready(is_over.then_some(()).ok_or("status code: 503".into()))
            };
            let patience = Patience::new(Duration::from_secs(limit));
            assert_eq!(patiently(&patience, throttled).await.is_ok(), outlasted);
        }
    }
}
