//! Limits the memory that responses hold, by making them wait for others of their size.
//!
//!     request --> take(bytes) --> read, encode, send --> release
//!
//! Promises: all large responses fit the budget, and those of one connection half of it. Small
//! lists have lanes beside it, which large responses cannot take. A client that takes no bytes
//! loses its response after a minute, or sooner if others wait.
//! Not here: tiny responses, watches, and the body that holds a share (`held_body.rs`).
//!
//! etcd has no such bound.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::timeout;
use tonic::Status;

use crate::state::apply::waiters::Room;
use crate::transport::net::account::Account;
use crate::transport::net::lane::{Kind, Lane, Permit, WAIT_MAX};
use crate::transport::net::last_read::LastRead;

/// A response up to this size is built before it has a share.
pub(crate) const SMALL_RESPONSE_BYTES: u64 = 1 << 20;
/// A list of over this size needs one to be sent.
pub(crate) const TINY_RESPONSE_BYTES: u64 = 64 << 10;
/// A response is in memory twice: as values and as encoded bytes.
const COPIES: u64 = 2;
/// Small lists have two lanes, for those up to this size and for the others. A slow reader takes a
/// few seconds for one of the first kind, and many for one of the second.
const SHORT_LIST_BYTES: u64 = 256 << 10;
/// How long the first kind waits if its connection holds little.
const SHORT_LIST_WAIT: Duration = Duration::from_millis(500);
/// Each lane is this fraction of the budget. They need no memory of their own, because a small
/// list is charged to its connection as a whole.
const LIST_LANE_DIVISOR: u64 = 8;
/// A client that reads nothing for this long loses its response.
const STALL_MAX: Duration = Duration::from_secs(60);
/// The same while other responses wait for memory.
pub(in crate::request) const STALL_MAX_IN_THE_WAY: Duration = Duration::from_secs(5);
pub(in crate::request) const STALL_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The budget of a member. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Budget {
    /// Each lane is for larger responses than the one before.
    lanes: [Arc<Lane>; 3],
    /// How long a response waits before it is refused.
    wait_max: Duration,
}

impl Budget {
    pub fn new(bytes: u64) -> Self {
        let kinds = [Kind::ShortLists, Kind::Lists, Kind::LargeResponses];
        let budget = Self {
            lanes: kinds.map(|kind| Lane::new(kind, 0)),
            wait_max: WAIT_MAX,
        };
        budget.resize(bytes);
        budget
    }

    /// The same budget, for responses that are refused only after `wait_max`.
    pub(crate) fn waiting_up_to(&self, wait_max: Duration) -> Self {
        Self {
            wait_max,
            ..self.clone()
        }
    }

    /// Shrinks only by what is not in use, so it must be called again later.
    pub(in crate::request) fn resize(&self, bytes: u64) {
        let [short_lists, lists, large] = &self.lanes;
        short_lists.resize(bytes / LIST_LANE_DIVISOR);
        lists.resize(bytes / LIST_LANE_DIVISOR);
        large.resize(bytes);
    }

    pub fn used_bytes(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.used_bytes()).sum()
    }

    fn large(&self) -> &Arc<Lane> {
        &self.lanes[2]
    }

    /// The lane of a small list, and then those of larger responses.
    fn lanes_for(&self, list_bytes: u64) -> &[Arc<Lane>] {
        &self.lanes[usize::from(list_bytes > SHORT_LIST_BYTES)..]
    }

    /// The largest response that fits.
    pub fn response_bytes_max(&self) -> u64 {
        (self.large().bytes_max() / COPIES).max(SMALL_RESPONSE_BYTES)
    }

    /// Waits for room for a large response, or for a part of one.
    pub async fn take(&self, response_bytes: u64, account: &Account) -> Result<Share, Status> {
        let taking =
            self.large()
                .take_within(memory_of(response_bytes), account.halves(), self.wait_max);
        taking.await.map(Share::new)
    }

    /// Waits for room for a small list, behind lists of about its size only.
    pub async fn take_small(&self, list_bytes: u64, account: &Account) -> Result<Share, Status> {
        if let Some(share) = self.try_take_small(list_bytes, account) {
            return Ok(share);
        }

        let lane = &self.lanes_for(list_bytes)[0];
        let taking = lane.take_within(memory_of(list_bytes), account.halves(), self.wait_max);
        let mut taking = pin!(taking);
        if let Ok(taken) = timeout(SHORT_LIST_WAIT, &mut taking).await {
            return taken.map(Share::new);
        }

        // Hundreds of stalled lists would keep this one out for long. If it is short, and its
        // connection holds little, it is charged to that connection alone, as a tiny response is.
        if list_bytes.max(account.bytes() as u64) <= SHORT_LIST_BYTES
            && let Some(nothing) = lane.try_take(0, None)
        {
            return Ok(Share::new(nothing));
        }
        taking.await.map(Share::new)
    }

    /// Like [`Self::take_small`], but None in place of a wait. A small list may also use the room
    /// that no larger response wants.
    pub(in crate::request) fn try_take_small(
        &self,
        list_bytes: u64,
        account: &Account,
    ) -> Option<Share> {
        let take = |lane: &Arc<Lane>| lane.try_take(memory_of(list_bytes), account.halves());
        self.lanes_for(list_bytes)
            .iter()
            .find_map(take)
            .map(Share::new)
    }

    /// Like [`Self::take`], for the response to a write, whose size is only an estimate.
    pub async fn reserve(&self, estimate: u64) -> Result<Reservation, Status> {
        let mut state = Reserved::default();
        if estimate > SMALL_RESPONSE_BYTES {
            state.permit = Some(self.large().take(memory_of(estimate), None).await?);
        }
        Ok(Reservation {
            lane: Arc::clone(self.large()),
            state: Mutex::new(state),
        })
    }
}

fn memory_of(response_bytes: u64) -> u64 {
    response_bytes.saturating_mul(COPIES)
}

/// The room for the response to a write. Apply cannot wait, so the response may outgrow its
/// estimate only by the size of a small response and by what is free in the budget.
#[derive(Debug)]
pub struct Reservation {
    lane: Arc<Lane>,
    state: Mutex<Reserved>,
}

#[derive(Debug, Default)]
struct Reserved {
    permit: Option<Permit>,
    used_bytes: u64,
    is_exceeded: bool,
}

impl Reservation {
    pub fn is_exceeded(&self) -> bool {
        self.state.lock().is_exceeded
    }

    /// Passes the room on to the finished response.
    pub fn share(&self) -> Option<Share> {
        self.state.lock().permit.take().map(Share::new)
    }
}

impl Room for Reservation {
    fn extend(&self, bytes: u64) -> bool {
        let mut state = self.state.lock();
        state.used_bytes += bytes;

        let needed = memory_of(state.used_bytes.saturating_sub(SMALL_RESPONSE_BYTES));
        let fits = match &mut state.permit {
            _ if needed == 0 => true,
            Some(permit) => permit.try_grow_to(needed),
            none => {
                *none = self.lane.try_take(needed, None);
                none.is_some()
            }
        };
        state.is_exceeded |= !fits;
        !state.is_exceeded
    }
}

/// A reservation in the budget, released when its last clone is dropped. It passes from the handler
/// to the body in the response's extensions.
#[derive(Clone, Debug)]
pub struct Share(Arc<Mutex<Permit>>);

impl Share {
    fn new(permit: Permit) -> Self {
        Self(Arc::new(Mutex::new(permit)))
    }

    /// Gives back what a response of this size does not need.
    pub(in crate::request) fn shrink_to(&self, response_bytes: u64) {
        self.0.lock().shrink_to(memory_of(response_bytes));
    }

    /// Waits for the client to read. None if it has stalled, and must lose its response.
    pub(in crate::request) async fn wait_for_client<T>(
        &self,
        last_read: &LastRead,
        read: impl Future<Output = T>,
    ) -> Option<T> {
        let mut read = pin!(read);
        last_read.note();
        loop {
            if let Ok(done) = timeout(STALL_CHECK_INTERVAL, &mut read).await {
                return Some(done);
            }
            if self.is_lost(last_read) {
                return None;
            }
        }
    }

    /// Whether the client has stalled for too long, which is logged.
    pub(in crate::request) fn is_lost(&self, last_read: &LastRead) -> bool {
        let (stalled, others_wait) = (last_read.stalled_for(), self.0.lock().is_in_the_way());
        let is_lost = stalled >= STALL_MAX || (others_wait && stalled >= STALL_MAX_IN_THE_WAY);
        if is_lost {
            tracing::warn!(
                ?stalled,
                others_wait,
                "client stopped reading a large response; dropping the response"
            );
        }
        is_lost
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;

    use futures::{FutureExt, poll};
    use tokio::time::sleep;

    use super::*;
    use crate::runtime::clock;
    use crate::transport::net::account::MemoryAccounts;

    const MIB: u64 = 1 << 20;

    #[tokio::test]
    async fn a_small_list_passes_large_responses_that_fill_the_budget_even_on_their_connection() {
        let budget = Budget::new(16 * MIB);
        let accounts = MemoryAccounts::new(usize::MAX, Duration::MAX);
        let (first, second) = (accounts.open(), accounts.open());
        let _large = [
            budget.take(4 * MIB, &first).await.unwrap(),
            budget.take(4 * MIB, &second).await.unwrap(),
        ];
        let mut queued = Box::pin(budget.take(MIB / 8, &first));
        assert!(poll!(&mut queued).is_pending());

        let list = budget.take_small(MIB, &first).now_or_never().unwrap();
        assert!(list.is_ok() && budget.try_take_small(MIB, &second).is_none());
        assert!(budget.try_take_small(SHORT_LIST_BYTES, &first).is_some());
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_lists_hold_up_a_short_one_for_long_only_if_its_connection_holds_much() {
        let budget = Budget::new(16 * MIB);
        let take = || budget.try_take_small(SHORT_LIST_BYTES, &Account::default());
        let _stalled: Vec<Share> = std::iter::from_fn(take).collect();
        let (account, since) = (
            MemoryAccounts::new(usize::MAX, Duration::MAX).open(),
            clock::now(),
        );

        budget.take_small(SHORT_LIST_BYTES, &account).await.unwrap();
        assert_eq!(clock::now() - since, SHORT_LIST_WAIT);
        let _held = account.charge(MIB as usize);
        assert!(budget.take_small(SHORT_LIST_BYTES, &account).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_takes_no_bytes_loses_its_response() {
        let (budget, account) = (Budget::new(MIB), Account::default());
        let (share, last_read) = (
            budget.take(MIB, &account).await.unwrap(),
            LastRead::default(),
        );
        let since = clock::now();
        assert_eq!(
            share.wait_for_client(&last_read, pending::<()>()).await,
            None
        );
        assert_eq!(clock::now() - since, STALL_MAX);

        let mut other = Box::pin(budget.take(MIB, &account));
        assert!(poll!(&mut other).is_pending());
        let reads_slowly = async {
            for _ in 0..100 {
                sleep(STALL_MAX_IN_THE_WAY.saturating_sub(STALL_CHECK_INTERVAL)).await;
                last_read.note();
            }
        };
        assert_eq!(
            share.wait_for_client(&last_read, reads_slowly).await,
            Some(())
        );

        let since = clock::now();
        assert_eq!(
            share.wait_for_client(&last_read, pending::<()>()).await,
            None
        );
        assert_eq!(clock::now() - since, STALL_MAX_IN_THE_WAY);
    }
}
