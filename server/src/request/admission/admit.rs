//! Refuses a request that would exhaust the members' memory or keep them busy for long.
//!
//! Promises: a refused write was not proposed. The estimates come from this member's newest view,
//! which for the delete of a range has every acknowledged write. Writes that are in flight at the
//! same time can add to them.
//!
//! Not here: the estimates (`apply/demand.rs`), the space quota (`rpc/quota.rs`).
//!
//! etcd has no such limits.

use std::sync::Arc;

use ballast_api::LeaseId;
use ballast_storage::mvcc::View;
use tonic::Status;

use super::budget::{Reservation, SMALL_RESPONSE_BYTES};
use crate::request::Context;
use crate::state::apply::demand::{Part, deletion_bytes};

/// The work that a transaction may take beyond reading the whole store once: a few seconds.
const REPEATED_WORK_BYTES_MAX: u64 = 1 << 30;

impl Context {
    /// Admits a write that reaches many keys, and waits for room for its response.
    pub(in crate::request) async fn admit_write(
        &self,
        write: Part<'_>,
    ) -> Result<Arc<Reservation>, Status> {
        // A member that lags would miss the keys that every member must then delete.
        if write.deletes_range() {
            self.catch_up().await?;
        }
        let mut response_bytes = 0;
        if write.reached_bytes(&self.store.view()) > SMALL_RESPONSE_BYTES {
            let check = || self.check_large_write(write);
            response_bytes = self.large_ranges.run(check).await?;
        }
        Ok(Arc::new(self.budget.reserve(response_bytes).await?))
    }

    /// Returns the size of the response.
    fn check_large_write(&self, write: Part<'_>) -> Result<u64, Status> {
        let view = self.store.view();
        check_work(&view, write)?;
        let limit = self.limits.memory.one_write;
        if write.written_bytes(&view, limit) > limit {
            return Err(Status::resource_exhausted(format!(
                "ballast: this request would take over {limit} bytes of memory on every member (--write-memory-bytes); delete or rewrite fewer keys at a time"
            )));
        }
        let limit = self.budget.response_bytes_max();
        match write.response_bytes(&view, limit) {
            bytes if bytes > limit => Err(response_too_large(limit)),
            bytes => Ok(bytes),
        }
    }

    /// Refuses to add a key to a lease that is too large to revoke. A revocation cannot be refused,
    /// because the lease expires.
    pub(in crate::request) fn check_leases(&self, write: Part<'_>) -> Result<(), Status> {
        let limit = self.limits.memory.one_write;
        let mut full = None;
        // Counts the request's earlier keys too, whichever lease they join.
        let mut added = 0;
        write.sum(&mut |part| {
            if let Part::Put(put) = part
                && let Some(lease) = LeaseId::from_wire(put.lease)
            {
                added += deletion_bytes(1, put.key.len());
                let is_full = self.lessor.with_keys(lease, |keys| {
                    deletion_bytes(keys.count(), keys.bytes()) + added > limit
                        && !keys.contains(&put.key)
                });
                full = full.or((is_full == Some(true)).then_some(lease));
            }
            0
        });
        full.map_or(Ok(()), |LeaseId(lease)| {
            Err(Status::resource_exhausted(format!(
                "ballast: revoking lease {lease:x} would take over {limit} bytes of memory on every member (--write-memory-bytes); attach further keys to another lease"
            )))
        })
    }
}

pub(in crate::request) fn check_work(view: &View, request: Part<'_>) -> Result<(), Status> {
    if request.repeated_work(view) > REPEATED_WORK_BYTES_MAX {
        return Err(Status::resource_exhausted(
            "ballast: this transaction would scan the same keys too often; use fewer compares and ranges, or narrower ones",
        ));
    }
    Ok(())
}

pub(in crate::request) fn response_too_large(limit: u64) -> Status {
    Status::resource_exhausted(format!(
        "ballast: the response would exceed {limit} bytes (half of --response-memory-bytes), and nothing was changed; ask for fewer ranges or previous values"
    ))
}

/// The error for a write whose response outgrew its reservation.
pub(in crate::request) fn response_dropped(revision: i64) -> Status {
    Status::resource_exhausted(format!(
        "ballast: the request was applied at revision {revision}, but --response-memory-bytes had no room for its response; read the keys at that revision or the one before"
    ))
}
