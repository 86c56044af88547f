//! Enforces `--client-share`: each client has a few requests in progress, and the rest wait.
//!
//! The log, apply and the read paths serve requests in order of arrival, so a flood would put
//! thousands ahead of every other client's. Here it waits in a queue of its own instead.
//!
//! Promises: a request waits only for requests of its own share, in order of arrival. A refused
//! request has had no effect. A share without requests takes no memory.
//!
//! etcd: none.

mod work;

use std::collections::HashMap;
use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use ballast_api::error::Error;
use ballast_storage::mvcc::usage::prefix_of;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use crate::config::client_share::{ClientShare, ShareBy};
use crate::request::Context;
use crate::telemetry::metrics::{SHARE_DELAYED, SHARE_REFUSED};
use crate::transport::caller::Caller;
pub(crate) use work::Work;

/// A request takes one more slot for each such amount that it sends, reads or deletes.
const SLOT_BYTES: u64 = 16 << 10;
/// The memory of one share's requests, waiting or in progress, above which more are refused.
const QUEUE_BYTES_MAX: usize = 64 << 20;
/// The estimated memory of a request besides its message.
const REQUEST_OVERHEAD_BYTES: usize = 8 << 10;

/// The shares that have requests.
#[derive(Debug)]
pub(crate) struct FairShares {
    config: ClientShare,
    wait_max: Duration,
    /// Turns a share's name into its ID. It is keyed, so a client cannot aim for a collision.
    hasher: RandomState,
    queues: Mutex<HashMap<u64, Queue>>,
}

#[derive(Debug)]
struct Queue {
    slots: Arc<Semaphore>,
    bytes: usize,
}

/// A request's place in its share. Dropping it admits the next request.
#[derive(Debug)]
pub struct Admission {
    shares: Arc<FairShares>,
    id: u64,
    bytes: usize,
    /// None while the request waits.
    slots: Option<OwnedSemaphorePermit>,
}

impl Context {
    /// Waits until the caller's share has room for `work`. None if shares are off. Check
    /// permissions first, or a client could use up the share of a prefix that is closed to it.
    pub async fn wait_for_share(
        &self,
        caller: &Caller,
        user: &str,
        work: Work<'_>,
    ) -> Result<Option<Admission>, Error> {
        let Some(shares) = &self.fair_shares else {
            return Ok(None);
        };
        let id = shares.id(caller, user, work.first_key());
        let admission = shares.admit(id, work.request_bytes(), work.stored_bytes(&self.store));
        // Boxed, so that requests do not carry this future while shares are off.
        let admission = Box::pin(admission).await;
        admission.map(Some).inspect_err(|_| SHARE_REFUSED.inc())
    }
}

impl FairShares {
    pub(in crate::request) fn new(config: ClientShare, wait_max: Duration) -> Arc<Self> {
        Arc::new(Self {
            config,
            wait_max,
            hasher: RandomState::new(),
            queues: Mutex::default(),
        })
    }

    fn id(&self, caller: &Caller, user: &str, key: Option<&[u8]>) -> u64 {
        let hasher = &self.hasher;
        match (self.config.by, key, &caller.common_name) {
            (ShareBy::Prefix(depth), Some(key), _) => {
                hasher.hash_one(("prefix", prefix_of(key, 0, depth)))
            }
            (ShareBy::Connection, ..) => hasher.hash_one(("connection", caller.address)),
            _ if !user.is_empty() => hasher.hash_one(("user", user)),
            (.., Some(name)) if !name.is_empty() => hasher.hash_one(("certificate", name)),
            _ => hasher.hash_one(("host", caller.host())),
        }
    }

    async fn admit(
        self: &Arc<Self>,
        id: u64,
        request_bytes: usize,
        stored_bytes: u64,
    ) -> Result<Admission, Error> {
        // At most half of the share, so that one large request does not stop its client's others.
        let wanted = 1 + (request_bytes as u64 + stored_bytes) / SLOT_BYTES;
        let wanted = wanted.min(self.config.slots.div_ceil(2).into()) as u32;
        let (mut admission, slots) = self.enqueue(id, request_bytes + REQUEST_OVERHEAD_BYTES)?;
        admission.slots = Arc::clone(&slots).try_acquire_many_owned(wanted).ok();
        if admission.slots.is_none() {
            SHARE_DELAYED.inc();
            let waited =
                tokio::time::timeout(self.wait_max, slots.acquire_many_owned(wanted)).await;
            let acquired = waited.map_err(|_| Error::RequestTooManyRequests)?;
            admission.slots = Some(acquired.expect("the semaphore is never closed"));
        }
        Ok(admission)
    }

    fn enqueue(
        self: &Arc<Self>,
        id: u64,
        bytes: usize,
    ) -> Result<(Admission, Arc<Semaphore>), Error> {
        let mut queues = self.queues.lock();
        let queue = queues.entry(id).or_insert_with(|| Queue {
            slots: Arc::new(Semaphore::new(self.config.slots as usize)),
            bytes: 0,
        });
        if queue.bytes >= QUEUE_BYTES_MAX {
            return Err(Error::RequestTooManyRequests);
        }
        queue.bytes += bytes;
        let admission = Admission {
            shares: Arc::clone(self),
            id,
            bytes,
            slots: None,
        };
        Ok((admission, Arc::clone(&queue.slots)))
    }
}

impl Drop for Admission {
    fn drop(&mut self) {
        let mut queues = self.shares.queues.lock();
        if let Some(queue) = queues.get_mut(&self.id) {
            queue.bytes -= self.bytes;
            if queue.bytes == 0 {
                queues.remove(&self.id);
            }
        }
    }
}

#[cfg(test)]
mod tests;
