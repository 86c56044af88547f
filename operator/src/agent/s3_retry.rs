//! Repeats requests to a bucket for as long as their failures may pass.
//!
//! The library's own retries are off. They miss errors that Amazon's clients repeat, and one budget
//! covers a whole download, however much progress it makes.

use std::time::Duration;

use tokio::time::Instant;

use super::s3_error::{Cause, Failure};
use crate::clock;

/// For work that is lost if it fails: an upload or a download.
pub(super) const PATIENT: Duration = Duration::from_mins(5);
/// For work that is repeated anyway, and whose error a user waits for.
pub(super) const BRIEF: Duration = Duration::from_secs(3);
const PAUSE_MIN: Duration = Duration::from_millis(100);
const PAUSE_MAX: Duration = Duration::from_secs(15);

/// A run of failures without progress between them.
#[derive(Default)]
pub(super) struct Backoff {
    since: Option<Instant>,
    pause: Duration,
}

impl Backoff {
    /// Pauses before the next attempt, or returns the failure if it is final or has lasted `limit`.
    pub(super) async fn pause(&mut self, failure: Failure, limit: Duration) -> Result<(), Failure> {
        let since = self.since.get_or_insert_with(clock::monotonic);
        let cause = Cause::of(failure.as_ref());
        if !cause.may_pass() || since.elapsed() >= limit {
            return Err(failure);
        }
        tracing::info!(error = cause.summary(), "bucket request failed; retrying");
        self.pause = (self.pause * 2).clamp(PAUSE_MIN, PAUSE_MAX);
        // Stores with one schedule must not all come back at the same moment.
        let chance = f64::from(clock::now_micros().subsec_microsecond() % 1000) / 1000.0;
        tokio::time::sleep(self.pause.mul_f64(1.0 - chance / 2.0)).await;
        Ok(())
    }
}

/// Repeats `request` until it succeeds, fails for good, or has failed for `limit`.
pub(super) async fn patiently<T>(
    limit: Duration,
    request: impl AsyncFn() -> object_store::Result<T>,
) -> Result<T, Failure> {
    let mut backoff = Backoff::default();
    loop {
        match request().await {
            Ok(response) => return Ok(response),
            Err(error) => backoff.pause(error.into(), limit).await?,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;
    use std::io;

    use object_store::client::{HttpError, HttpErrorKind};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn an_outage_is_outlasted_up_to_the_limit_with_few_requests() {
        for (outage, outlasted) in [(290, true), (330, false)] {
            let (start, requests) = (clock::monotonic(), Cell::new(0));
            let result = patiently(PATIENT, async || {
                requests.set(requests.get() + 1);
                if start.elapsed().as_secs() >= outage {
                    return Ok(());
                }
                let refused = io::Error::from(io::ErrorKind::ConnectionRefused);
                let source = Box::new(HttpError::new(HttpErrorKind::Connect, refused));
                let store = "S3";
                Err(object_store::Error::Generic { store, source })
            });
            assert_eq!(result.await.is_ok(), outlasted);
            assert!(requests.get() < 60);
        }
    }
}
