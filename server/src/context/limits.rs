//! The bounds on requests: those set by flags, and those on concurrent large reads.

use std::num::NonZero;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::error::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tonic::Status;

use crate::clock::Clock;

/// Requests that read the whole database at the same time: each has a thread, of which everybody's blocking work has only so many.
const WHOLE_READS_MAX: usize = 8;
/// Reads of many keys that are under way at once, for each core: more would only share it.
const WIDE_READS_PER_CORE: usize = 4;

/// Bounds on requests, from the flags.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub txn_ops_max: usize,
    pub request_bytes_max: usize,
    /// Memory that large responses may hold together.
    pub response_memory_bytes: u64,
    /// None when the quota is switched off.
    pub quota_bytes: Option<u64>,
    /// As Status tells it: a negative quota is told as it was given.
    pub quota_reported: i64,
    /// How long a request may wait for its answer.
    pub request_timeout: Duration,
    pub lease_ttl_secs_min: i64,
    /// `--warning-unary-request-duration` and `--warning-apply-duration`.
    pub slow_request: Duration,
    pub slow_apply: Duration,
}

/// What the flags say of membership changes.
#[derive(Clone, Copy, Debug)]
pub struct MemberRules {
    /// `--strict-reconfig-check`.
    pub strict: bool,
    /// `--max-learners`.
    pub learners_max: usize,
    pub clock: Clock,
}

/// Hands out the right to read the whole database; others wait, and a client that goes away waits no more.
#[derive(Clone, Debug)]
pub struct FullScanLimit(Arc<Semaphore>);

impl Default for FullScanLimit {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(WHOLE_READS_MAX)))
    }
}

impl FullScanLimit {
    pub async fn acquire(&self) -> Result<OwnedSemaphorePermit, Error> {
        let permit = Arc::clone(&self.0).acquire_owned().await;
        permit.map_err(|_| Error::Stopped)
    }
}

/// Whose turn it is to read many keys. A read that has begun goes to its end whatever its client does meanwhile, so those beyond a
/// few wait here, and what is given up while it waits is never begun.
#[derive(Debug)]
pub struct LargeRangeLimit(Semaphore);

impl Default for LargeRangeLimit {
    fn default() -> Self {
        let cores = std::thread::available_parallelism().map_or(1, NonZero::get);
        Self(Semaphore::new(cores * WIDE_READS_PER_CORE))
    }
}

impl LargeRangeLimit {
    pub async fn acquire(&self) -> Result<SemaphorePermit<'_>, Status> {
        self.0.acquire().await.map_err(|_| Error::Stopped.into())
    }
}
