//! Admits a client's write, unless it is forbidden, has no room, or would exhaust a member.
//!
//! Promises: a refused write was not proposed. The estimates come from this member's newest view,
//! which for the delete of a range has every acknowledged write. Writes that are in flight at the
//! same time can add to them.
//!
//! Not here: the estimates (`apply/demand.rs`), the space quota (`admission/quota.rs`).
//!
//! etcd checks only the quota, the permissions and the size.

use std::sync::Arc;

use ballast_api::error::Error;
use ballast_api::{LeaseId, etcdserverpb as pb};
use ballast_storage::mvcc::View;
use prost::Message;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::budget::{Reservation, SMALL_RESPONSE_BYTES};
use super::fair_share::{Admission, Work};
use super::prefix_quota::Growth;
use super::quota;
use crate::command::Command;
use crate::request::Context;
use crate::state::apply::demand::{Part, Reach, deletion_bytes};
use crate::state::apply::quota::{LEASE_COST_BYTES, put_cost, txn_cost};
use crate::state::apply::waiters::Wanted;
use crate::state::auth::{Need, Principal};
use crate::transport::caller::Caller;

/// The work that a transaction may take beyond reading the whole store once: a few seconds.
const REPEATED_WORK_BYTES_MAX: u64 = 1 << 30;

/// What a write holds of its member. A cancelled call keeps it, because the proposal stays.
#[derive(Default)]
pub(in crate::request) struct Permits {
    share: Option<Admission>,
    window: Option<OwnedSemaphorePermit>,
}

impl Permits {
    pub(in crate::request) fn is_empty(&self) -> bool {
        self.share.is_none() && self.window.is_none()
    }
}

/// A write that may be proposed. Keep it until the write is applied.
pub(in crate::request) struct Admitted<'a> {
    pub(in crate::request) permits: Permits,
    /// What apply reads for the response.
    pub(in crate::request) wanted: Option<Wanted>,
    /// The memory for a response that may be large.
    pub(in crate::request) reservation: Option<Arc<Reservation>>,
    _growth: Option<Growth<'a>>,
}

impl Context {
    /// Runs every check of a client's write, waits for its turn, and gives the command its header.
    /// `user` is None unless the service has authorized the caller, and `invalid` is the error that
    /// the service has found in the request.
    pub(in crate::request) async fn admit(
        &self,
        caller: &Caller,
        command: &mut Arc<pb::InternalRaftRequest>,
        user: Option<Principal>,
        invalid: Option<Error>,
    ) -> Result<Admitted<'_>, Status> {
        let kind = Command::of(command);
        let write = Part::of(kind);
        let cost = match kind {
            Command::Put(put) => Some(put_cost(put)),
            Command::Txn(txn) => Some(txn_cost(txn)),
            Command::LeaseGrant(_) => Some(LEASE_COST_BYTES),
            // The other commands must pass in a full store.
            _ => None,
        };
        let user = match user {
            Some(user) => Ok(user),
            None => self.authorize(caller, Need::of(kind)).await,
        };

        // etcd's order of errors is quota, validity, permissions. But a caller without permission
        // must not be able to raise the alarm, and nor must a prefix that is over its own quota.
        let mut growth = None;
        if let (Ok(_), Some(cost)) = (&user, cost) {
            if let (None, Some(write)) = (invalid, write) {
                growth = self.check_prefixes(write).await?;
            }
            quota::check(self, cost).await?;
        }
        if let Some(error) = invalid {
            return Err(error.into());
        }
        let user = user?;
        if cost.is_some() {
            self.check_index(write)?;
        }
        self.add_header(Arc::make_mut(command), user)?;

        let kind = Command::of(command);
        let mut permits = Permits::default();
        if self.fair_shares.is_some()
            && let Some(work) = Work::of(kind)
        {
            permits.share = self.wait_for_share(caller, username(command), work).await?;
        }

        let (mut wanted, mut reservation) = (None, None);
        if let Some(write) = Part::of(kind) {
            self.check_leases(write)?;
            wanted = match write.reach() {
                Reach::NoValue => None,
                Reach::OneValue => Some(Wanted::OneValue),
                Reach::Many => {
                    // Boxed, so that the other writes do not carry this future.
                    let room = Box::pin(self.reserve_for(write)).await?;
                    reservation = Some(Arc::clone(&room));
                    Some(Wanted::Within(room))
                }
            };
        }

        let bytes = command.encoded_len();
        permits.window = self.wait_to_propose(bytes, &caller.account).await?;
        Ok(Admitted {
            permits,
            wanted,
            reservation,
            _growth: growth,
        })
    }

    /// Adds the header, unless the command is too large. The user does not count towards the limit.
    pub(in crate::request) fn add_header(
        &self,
        command: &mut pb::InternalRaftRequest,
        user: Principal,
    ) -> Result<(), Error> {
        let header = self.ids.header();
        command.header = Some(header.clone());
        if command.encoded_len() > self.limits.request_bytes_max {
            return Err(Error::RequestTooLarge);
        }
        command.header = Some(user.into_header(header.id));
        Ok(())
    }

    /// Checks a write that reaches many keys, and waits for room for its response.
    async fn reserve_for(&self, write: Part<'_>) -> Result<Arc<Reservation>, Status> {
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
    fn check_leases(&self, write: Part<'_>) -> Result<(), Status> {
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

pub(in crate::request) fn username(command: &pb::InternalRaftRequest) -> &str {
    (command.header.as_ref()).map_or("", |header| &header.username)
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
