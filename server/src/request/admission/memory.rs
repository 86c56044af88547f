//! Keeps a member within `--memory-bytes`: resizes the shares, and refuses keys that would not fit.
//!
//! Promises: the value cache gives way to large work. Only a request that has not been proposed is
//! refused, so no member's memory affects what is applied. Deletes and compactions always pass.
//!
//! Not here: the sizes (`config/memory_plan.rs`).
//!
//! etcd has no such bound.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};

use ballast_api::error::Error;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tonic::Status;

use crate::config::memory;
use crate::config::memory_plan::MemoryPlan;
use crate::request::Context;
use crate::request::compactions::API_SERVER_KEY;
use crate::state::apply::demand::Part;
use crate::transport::net::account::{Account, Pressure};
use crate::transport::net::receive::SMALL_REQUEST_BYTES;

/// The share of its limit from which the size of the index is warned of.
const NEARLY_FULL_PERCENT: u64 = 80;

#[derive(Debug)]
pub(in crate::request) struct MemoryUse {
    /// Bytes that large writes may have in the log and not yet applied.
    proposed: Arc<Semaphore>,
    /// The leases' memory at the last division, so that a write need not lock them.
    lease_bytes: AtomicU64,
    has_warned: AtomicBool,
}

impl MemoryUse {
    pub(in crate::request) fn new(plan: &MemoryPlan) -> Self {
        Self {
            proposed: Arc::new(Semaphore::new(plan.proposed_writes() as usize)),
            lease_bytes: AtomicU64::new(0),
            has_warned: AtomicBool::new(false),
        }
    }
}

impl Context {
    /// The estimated memory of all keys, their history and the leases.
    pub(crate) fn index_bytes(&self) -> u64 {
        self.store.index_bytes() + self.lease_bytes()
    }

    pub(crate) fn lease_bytes(&self) -> u64 {
        self.memory.lease_bytes.load(Relaxed)
    }

    fn is_mostly_leases(&self) -> bool {
        self.lease_bytes() > self.store.index_bytes()
    }

    /// Fits the shares to the index and the process's size, and the cache to their use. Called
    /// before a large response is read, and when large writes queue.
    pub(crate) fn divide_memory(&self) {
        self.divide_memory_beside(self.resident_bytes());
    }

    /// Divides the memory, and resets stalled connections if it is short. Called once a second.
    pub(crate) fn watch_memory(&self) {
        let resident_bytes = self.resident_bytes();
        self.divide_memory_beside(resident_bytes);
        self.accounts
            .patrol(if resident_bytes > self.limits.memory.total {
                Pressure::OverBudget
            } else {
                Pressure::WithinBudget
            });
    }

    /// The memory that the kernel cannot take back. A cgroup's own total includes the page cache.
    fn resident_bytes(&self) -> u64 {
        memory::own_bytes("RssAnon:").unwrap_or(0) + self.accounts.socket_bytes() as u64
    }

    fn divide_memory_beside(&self, resident_bytes: u64) {
        (self.memory.lease_bytes).store(self.lessor.memory_bytes(), Relaxed);
        let (plan, index_bytes) = (&self.limits.memory, self.index_bytes());
        let shares = plan.shares(index_bytes, resident_bytes);
        self.budget.resize(shares.responses);
        self.accounts.limit(shares.connections as usize);
        self.hub.backlog.limit(shares.watch_queues);
        self.hub.limit_prev_kvs(self.budget.response_bytes_max());
        let held =
            self.accounts.rough_bytes() + self.accounts.socket_bytes() + self.hub.backlog.bytes();
        let unused = (shares.pool).saturating_sub(self.budget.used_bytes() + held as u64);
        self.store.limit_value_cache(unused);

        let is_nearly_full = index_bytes / NEARLY_FULL_PERCENT >= plan.index_max() / 100;
        if !self.memory.has_warned.swap(is_nearly_full, Relaxed) && is_nearly_full {
            let limit_bytes = plan.index_max();
            if self.is_mostly_leases() {
                tracing::warn!(
                    index_bytes,
                    limit_bytes,
                    "leases nearly fill this member's memory; raise its memory limit, or revoke unused leases"
                );
            } else {
                tracing::warn!(
                    index_bytes,
                    limit_bytes,
                    "the keys nearly fill this member's memory; raise its memory limit, or delete keys and compact"
                );
            }
        }
    }

    /// Refuses a write that adds to an index which is full. None stands for the grant of a lease.
    pub(super) fn check_index(&self, write: Option<Part<'_>>) -> Result<(), Status> {
        let (plan, index_bytes) = (&self.limits.memory, self.index_bytes());
        if index_bytes < plan.index_max() {
            return Ok(());
        }
        let (view, may_update) = (
            self.store.view(),
            index_bytes < plan.index_max_for_updates(),
        );
        let mut is_refused = write.is_none();
        for put in write.into_iter().flat_map(Part::puts) {
            let is_update = may_update && view.usage(&put.key, b"").live > 0;
            // kube-apiserver begins each compaction with this write.
            is_refused |= !is_update && put.key != API_SERVER_KEY;
        }
        if !is_refused {
            return Ok(());
        }

        let (cause, remedy) = if self.is_mostly_leases() {
            ("leases", "revoke unused leases")
        } else {
            ("the keys and their history", "delete keys and compact")
        };
        Err(Status::resource_exhausted(format!(
            "{}: {cause} fill this member's memory ({index_bytes} of {} bytes); raise the members' memory limit (--memory-bytes), or {remedy}",
            Error::NoSpace.text(),
            plan.index_max()
        )))
    }

    /// Waits until a large write may be proposed. None for a small one, which never waits.
    pub(super) async fn wait_to_propose(
        &self,
        bytes: usize,
        account: &Account,
    ) -> Result<Option<OwnedSemaphorePermit>, Status> {
        if bytes <= SMALL_REQUEST_BYTES {
            return Ok(None);
        }
        let permits = (bytes as u64).min(self.limits.memory.proposed_writes()) as u32;
        let window = || Arc::clone(&self.memory.proposed);
        if let Ok(permit) = window().try_acquire_many_owned(permits) {
            return Ok(Some(permit));
        }
        self.divide_memory();
        account.admit()?;
        let _charge = account.charge_request(bytes);
        let waiting = window().acquire_many_owned(permits);
        // Boxed, so that small writes do not carry this future.
        match Box::pin(tokio::time::timeout(self.limits.request_timeout, waiting)).await {
            Ok(Ok(permit)) => Ok(Some(permit)),
            _ => Err(Error::RequestTooManyRequests.into()),
        }
    }
}
