//! The bounds on requests: those set by flags, and those on blocking work.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tonic::Status;

use crate::config::client_share::ClientShare;
use crate::config::memory_plan::MemoryPlan;
use crate::config::prefix_quota::PrefixQuota;
use crate::runtime::threads::may_block;

/// Concurrent large ranges per core. More would only compete for the core.
const LARGE_RANGES_PER_CORE: usize = 4;
/// Concurrent small reads. Only those that wait for the disk ever take their permit for long.
const SMALL_READS_MAX: usize = 16;
/// Concurrent scrapes, calls of Status and lists of leases.
const REPORTS_MAX: usize = 4;
/// Archivers that follow one member. Each holds a chunk, and the rows that changed in a second.
const FOLLOWERS_MAX: usize = 16;

/// Bounds on requests, from the flags.
#[derive(Clone, Debug)]
pub struct Limits {
    pub txn_ops_max: usize,
    pub request_bytes_max: usize,
    pub memory: MemoryPlan,
    /// How long a request may take to arrive.
    pub receive_timeout: Duration,
    /// None when the quota is switched off.
    pub quota_bytes: Option<u64>,
    /// The quota that Status reports. A negative flag value is reported unchanged.
    pub quota_reported: i64,
    pub prefix_quotas: Vec<PrefixQuota>,
    /// How long a request may wait for its answer.
    pub request_timeout: Duration,
    pub lease_ttl_secs_min: i64,
    /// `--warning-unary-request-duration` and `--warning-apply-duration`.
    pub slow_request: Duration,
    pub slow_apply: Duration,
    pub client_share: Option<ClientShare>,
}

/// The rules for membership changes, from the flags.
#[derive(Clone, Copy, Debug)]
pub struct MemberRules {
    /// `--strict-reconfig-check`.
    pub strict: bool,
    /// `--max-learners`.
    pub learners_max: usize,
}

/// Limits the open streams of `Archive/Follow`. They last, so one more is refused, not queued.
#[derive(Debug)]
pub struct FollowerLimit(Arc<Semaphore>);

impl Default for FollowerLimit {
    fn default() -> Self {
        Self(Arc::new(Semaphore::new(FOLLOWERS_MAX)))
    }
}

impl FollowerLimit {
    pub fn admit(&self) -> Result<OwnedSemaphorePermit, Status> {
        Arc::clone(&self.0).try_acquire_owned().map_err(|_| {
            let text = format!("ballast: {FOLLOWERS_MAX} archivers follow this member already");
            Status::resource_exhausted(text)
        })
    }
}

/// Limits one kind of work that may block, and so the threads that it takes. Running work cannot be
/// cancelled, so the rest queues here, where a cancelled request costs nothing.
///
/// Each kind has a queue of its own, so that none waits behind a slower one.
#[derive(Clone, Debug)]
pub struct WorkLimit(Arc<Semaphore>);

impl WorkLimit {
    pub(in crate::request) fn for_large_ranges(cores: usize) -> Self {
        Self::new(cores * LARGE_RANGES_PER_CORE)
    }

    /// For large reads that need no disk.
    pub(in crate::request) fn for_index_scans(cores: usize) -> Self {
        Self::new(cores)
    }

    pub(in crate::request) fn for_small_reads() -> Self {
        Self::new(SMALL_READS_MAX)
    }

    pub(in crate::request) fn for_reports() -> Self {
        Self::new(REPORTS_MAX)
    }

    fn new(permits: usize) -> Self {
        Self(Arc::new(Semaphore::new(permits)))
    }

    /// Waits for a permit, and runs `work` beside the other tasks.
    pub async fn run<T>(&self, work: impl FnOnce() -> T) -> T {
        let _permit = self.acquire().await;
        may_block(work)
    }

    /// For work that seldom blocks, and says so itself when it does.
    pub(in crate::request) async fn acquire(&self) -> SemaphorePermit<'_> {
        let permit = self.0.acquire().await;
        permit.expect("the semaphore is never closed")
    }

    pub(in crate::request) fn try_acquire(&self) -> Option<SemaphorePermit<'_>> {
        self.0.try_acquire().ok()
    }
}
