//! Accounts for the memory that each client connection holds, in the process and in its socket.
//!
//!     gauge.rs  sums the charges    output.rs  follows unsent bytes    eviction.rs  makes room
//!
//! A connection is charged for open calls, watchers, partly received requests and unsent responses.
//! Above half of `--connection-memory-bytes` it may start nothing new. When all connections
//! together fill the limit, some are reset. Making clients wait instead would let one that never
//! reads block all others.
//!
//! Promises: below the limit a charge makes no system call, and small requests do not contend.
//! Not here: large reads and writes, which wait for memory (`request/admission/budget.rs`,
//! `intake.rs`).
//!
//! etcd has no such bound.

mod eviction;
mod gauge;
mod output;

use std::cmp::Ordering::{Equal, Greater, Less};
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, OnceLock, Weak};
use std::task::Poll;
use std::time::Duration;

use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tonic::Status;

use super::lane::{Halves, Kind, Lane, Permit};
use super::receive_timer::ReceiveTimer;
use super::unread::{Event, Unread};
use eviction::Reviews;
pub(crate) use eviction::{Eviction, Pressure};
use gauge::{Gauge, Total};
pub(crate) use output::Offer;
use output::Output;

/// Requests count in whole units. The remainder is part of a connection's fixed cost.
const UNIT_BYTES: usize = 32 * 1024;
/// Output counts in smaller units, because thousands of watchers may each leave a little unread.
const OUTPUT_UNIT_BYTES: usize = 4 * 1024;
/// A stream's window is this fraction of the limit, so that hundreds of large requests can wait on
/// one connection. The smallest passes a request of the default maximum size in twelve round trips,
/// and the largest in one.
const WINDOWS_PER_LIMIT: usize = 1024;
const WINDOW_BYTES_MIN: usize = 128 << 10;
const WINDOW_BYTES_MAX: usize = 2 << 20;
/// The fraction of the limit that the large requests which have a turn may hold.
const LARGE_REQUESTS_DIVISOR: usize = 8;
/// Large requests leave this fraction of the limit to their connection's small calls.
const SMALL_CALLS_DIVISOR: usize = 16;
/// A connection that holds less than this fraction of the limit is no cause of a shortage.
const BUSY_DIVISOR: usize = 64;
/// Unsent responses cause a shortage if all else holds at most this fraction of the limit.
const REQUESTS_DIVISOR: usize = 4;

/// The accounts of all client connections.
#[derive(Debug)]
pub(crate) struct MemoryAccounts {
    bytes_max: AtomicUsize,
    receive_timeout: Duration,
    requests: Total<UNIT_BYTES>,
    responses: Total<OUTPUT_UNIT_BYTES>,
    sockets: Total<OUTPUT_UNIT_BYTES>,
    reviews: Reviews,
    next_id: AtomicUsize,
    open: Mutex<HashMap<usize, Weak<State>>>,
    large_requests: Arc<Lane>,
}

/// One connection's account. The default has no limits. Cheap to clone.
#[derive(Clone, Debug, Default)]
pub struct Account(Option<Arc<State>>);

#[derive(Debug)]
struct State {
    all: Arc<MemoryAccounts>,
    id: usize,
    /// Calls, watchers and their requests.
    requests: Gauge,
    /// The part of `requests` that was read from the socket and has not reached a handler.
    unparsed: AtomicUsize,
    /// The output that is still in the process.
    responses: Gauge,
    /// What the socket held when it was last measured, and all that was written to it since.
    socket: Gauge,
    output: Output,
    /// Not a `CancellationToken`, which takes a lock to be read: every response reads this.
    evicted: OnceLock<Eviction>,
    connection: AtomicWaker,
    unread: Mutex<Unread>,
    halves: Halves,
    stream_window_bytes: usize,
}

/// Bytes that count against an account until this is dropped.
#[derive(Debug)]
pub struct Charge {
    account: Account,
    bytes: usize,
    is_response: bool,
}

impl MemoryAccounts {
    pub(crate) fn new(bytes_max: usize, receive_timeout: Duration) -> Arc<Self> {
        let accounts = Self {
            bytes_max: AtomicUsize::new(0),
            receive_timeout,
            requests: Total::default(),
            responses: Total::default(),
            sockets: Total::default(),
            reviews: Reviews::default(),
            next_id: AtomicUsize::new(0),
            open: Mutex::default(),
            large_requests: Lane::new(Kind::LargeRequests, 0),
        };
        accounts.limit(bytes_max);
        Arc::new(accounts)
    }

    pub(crate) fn open(self: &Arc<Self>) -> Account {
        let state = Arc::new(State {
            all: Arc::clone(self),
            id: self.next_id.fetch_add(1, Relaxed),
            requests: Gauge::default(),
            unparsed: AtomicUsize::new(0),
            responses: Gauge::default(),
            socket: Gauge::default(),
            output: Output::default(),
            evicted: OnceLock::new(),
            connection: AtomicWaker::new(),
            unread: Mutex::default(),
            halves: Halves::default(),
            stream_window_bytes: (self.bytes_max() / WINDOWS_PER_LIMIT)
                .clamp(WINDOW_BYTES_MIN, WINDOW_BYTES_MAX),
        });
        self.open.lock().insert(state.id, Arc::downgrade(&state));
        Account(Some(state))
    }

    /// Takes effect with the next charge.
    pub(crate) fn limit(&self, bytes_max: usize) {
        self.bytes_max.store(bytes_max, Relaxed);
        let large_requests_bytes = bytes_max / LARGE_REQUESTS_DIVISOR;
        self.large_requests.resize(large_requests_bytes as u64);
    }

    fn bytes_max(&self) -> usize {
        self.bytes_max.load(Relaxed)
    }

    /// Like [`Self::bytes`], in whole units and without a lock.
    pub(crate) fn rough_bytes(&self) -> usize {
        self.requests.bytes() + self.responses.bytes()
    }

    /// The sum of all charges, without the sockets.
    pub(crate) fn bytes(&self) -> usize {
        self.states().iter().map(|state| state.bytes()).sum()
    }

    /// Returns a copy, because dropping the last reference to a state takes the lock.
    fn states(&self) -> Vec<Arc<State>> {
        self.open
            .lock()
            .values()
            .filter_map(Weak::upgrade)
            .collect()
    }
}

impl State {
    fn bytes(&self) -> usize {
        self.requests.bytes() + self.responses.bytes()
    }

    fn admit_holding(&self, bytes: usize) -> Result<(), Status> {
        if bytes > self.all.bytes_max() / 2 {
            return Err(Status::resource_exhausted(
                "ballast: this connection's calls, watchers and unread responses hold over half of --connection-memory-bytes",
            ));
        }
        Ok(())
    }

    fn add(&self, bytes: usize) {
        self.all
            .note_growth(self.requests.add(bytes, &self.all.requests));
    }

    fn subtract(&self, bytes: usize) {
        self.requests.subtract(bytes, &self.all.requests);
    }
}

impl Drop for State {
    fn drop(&mut self) {
        self.subtract(self.requests.bytes());
        self.all.open.lock().remove(&self.id);
    }
}

impl Account {
    pub fn charge(&self, bytes: usize) -> Charge {
        let mut charge = Charge {
            account: self.clone(),
            bytes: 0,
            is_response: false,
        };
        charge.set(bytes);
        charge
    }

    pub fn charge_response(&self, bytes: usize) -> Charge {
        let mut charge = self.charge(0);
        charge.is_response = true;
        charge.set(self.capped(bytes));
        charge
    }

    /// Charges a request that has arrived whole, and waits.
    pub(crate) fn charge_request(&self, bytes: usize) -> Charge {
        self.charge(self.capped(bytes))
    }

    /// A message counts as at most a quarter of the limit, so that any single one can pass.
    fn capped(&self, bytes: usize) -> usize {
        let state = self.0.as_ref();
        state.map_or(0, |state| bytes.min(state.all.bytes_max() / 4))
    }

    /// The sum of this connection's charges, without its socket.
    pub(crate) fn bytes(&self) -> usize {
        self.0.as_ref().map_or(0, |state| state.bytes())
    }

    /// None without a connection.
    pub(crate) fn halves(&self) -> Option<&Halves> {
        Some(&self.0.as_ref()?.halves)
    }

    /// What the client may send on an HTTP/2 stream before the member reads it.
    pub(crate) fn stream_window_bytes(&self) -> usize {
        let state = self.0.as_ref();
        state.map_or(WINDOW_BYTES_MAX, |state| state.stream_window_bytes)
    }

    /// Whether large requests must take turns: this connection holds what its turns would give it,
    /// or all connections twice that of all turns.
    pub(super) fn is_crowded(&self) -> bool {
        self.0.as_ref().is_some_and(|state| {
            let turns_bytes = state.all.bytes_max() / LARGE_REQUESTS_DIVISOR;
            state.bytes() > turns_bytes / 2 || state.all.rough_bytes() > turns_bytes * 2
        })
    }

    /// Waits for the turn of a large request. Meanwhile its client fills the stream's window.
    pub(super) async fn wait_to_receive(self, request_bytes: usize) -> Result<Permit, Status> {
        let state = self.0.as_ref().expect("only a connection is crowded");
        let (lane, bytes) = (&state.all.large_requests, request_bytes as u64);
        if let Some(turn) = lane.try_take(bytes, self.halves()) {
            return Ok(turn);
        }

        self.admit_large_request(0)?;
        let _unread = self.charge(state.stream_window_bytes);
        lane.take(bytes, self.halves()).await
    }

    /// Fails if the connection holds too much to start another call or watcher.
    pub fn admit(&self) -> Result<(), Status> {
        match &self.0 {
            Some(state) => state.admit_holding(state.bytes()),
            None => Ok(()),
        }
    }

    /// Like [`Self::admit`], for a request of over 16 KiB whose own charge does not count.
    pub(super) fn admit_large_request(&self, own_bytes: usize) -> Result<(), Status> {
        let Some(state) = &self.0 else {
            return Ok(());
        };
        let others = state.bytes().saturating_sub(own_bytes);
        let bytes_max = state.all.bytes_max();
        state.admit_holding(others + bytes_max / SMALL_CALLS_DIVISOR)?;

        // The bursts of several connections lose some requests, before one loses its connection.
        if state.all.rough_bytes() > bytes_max / 4 * 3
            && others > bytes_max / BUSY_DIVISOR
            && state.all.requests.bytes() > bytes_max / REQUESTS_DIVISOR
        {
            return Err(Status::resource_exhausted(
                "ballast: client connections hold over three quarters of --connection-memory-bytes, and this one has many requests in flight",
            ));
        }
        Ok(())
    }

    /// Keeps the charge for requests that no call has read in step with their estimate.
    pub(crate) fn note_unread(&self, event: Event) {
        let Some(state) = &self.0 else { return };
        let mut unread = state.unread.lock();
        let before = unread.bytes();
        unread.note(event, state.stream_window_bytes);

        match unread.bytes() {
            now if now > before => state.add(now - before),
            now if now < before => state.subtract(before - now),
            _ => {}
        }
    }

    /// Charges bytes that an HTTP/1 or WebSocket parser buffers, until [`Self::clear_unparsed`].
    pub fn add_unparsed(&self, bytes: usize) {
        if let Some(state) = &self.0 {
            state.add(bytes);
            state.unparsed.fetch_add(bytes, Relaxed);
        }
    }

    /// Records that the parser has delivered a request, a chunk or a message.
    pub fn clear_unparsed(&self) {
        if let Some(state) = &self.0
            && state.unparsed.load(Relaxed) > 0
        {
            state.subtract(state.unparsed.swap(0, Relaxed));
        }
    }

    /// Records that the parser has consumed these bytes, and may still buffer others.
    pub fn subtract_unparsed(&self, bytes: usize) {
        if let Some(state) = &self.0 {
            let lower = |unparsed: usize| unparsed.saturating_sub(bytes);
            state.subtract(bytes.min(state.unparsed.update(Relaxed, Relaxed, lower)));
        }
    }

    pub fn is_evicted(&self) -> bool {
        let state = self.0.as_ref();
        state.is_some_and(|state| state.evicted.get().is_some())
    }

    pub fn receive_timer(&self) -> ReceiveTimer {
        ReceiveTimer::new(self.0.as_ref().map(|state| state.all.receive_timeout))
    }

    /// Resolves when the connection must be closed. Only one task may wait for this.
    pub(crate) async fn evicted(&self) -> Eviction {
        let Some(state) = &self.0 else {
            return std::future::pending().await;
        };
        std::future::poll_fn(|cx| {
            state.connection.register(cx.waker());
            state
                .evicted
                .get()
                .copied()
                .map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

impl Charge {
    pub fn account(&self) -> &Account {
        &self.account
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn add(&mut self, bytes: usize) {
        self.set(self.bytes + bytes);
    }

    pub fn set(&mut self, bytes: usize) {
        let before = std::mem::replace(&mut self.bytes, bytes);
        let Some(state) = &self.account.0 else { return };

        let all = &state.all;
        match (bytes.cmp(&before), self.is_response) {
            (Equal, _) => {}
            (Greater, false) => state.add(bytes - before),
            (Less, false) => state.subtract(before - bytes),
            (Greater, true) => all.note_growth(state.responses.add(bytes - before, &all.responses)),
            (Less, true) => state.responses.subtract(before - bytes, &all.responses),
        }
    }
}

impl Drop for Charge {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[tokio::test]
    async fn the_bursts_of_many_connections_wait_or_are_refused_and_evict_nobody() {
        let all = MemoryAccounts::new(32 << 20, Duration::MAX);
        let accounts: Vec<_> = (0..6).map(|_| all.open()).collect();
        let (mut turns, mut waiting, mut refused) = (Vec::new(), Vec::new(), 0);
        for account in accounts.iter().cycle().take(1000) {
            let mut request = Box::pin(account.clone().wait_to_receive(1 << 20));
            match futures::poll!(&mut request) {
                Poll::Ready(Ok(turn)) => turns.push(turn),
                Poll::Ready(Err(_)) => refused += 1,
                Poll::Pending => waiting.push(request),
            }
        }

        assert_eq!((turns.len(), waiting.len(), refused), (4, 193, 803));
        assert!(!accounts.iter().any(Account::is_evicted));
    }

    #[test]
    fn a_writer_is_neither_refused_nor_evicted_for_smaller_connections_that_do_not_read() {
        let all = MemoryAccounts::new(100 * UNIT_BYTES, Duration::MAX);
        let writer = all.open();
        drop(writer.charge_response(10 * UNIT_BYTES));
        let mut requests = writer.charge(20 * UNIT_BYTES);

        let stalled: Vec<_> = (0..50)
            .map(|_| all.open().charge_response(2 * UNIT_BYTES))
            .collect();
        let evicted = stalled
            .iter()
            .filter(|charge| charge.account().is_evicted());
        assert_eq!(evicted.count(), 10);
        assert!(!writer.is_evicted() && writer.admit_large_request(0).is_ok());

        // With over a quarter of the limit, the writer is part of the shortage.
        requests.add(6 * UNIT_BYTES);
        assert!(writer.is_evicted());
    }

    #[test]
    fn only_the_largest_holder_is_refused_and_then_evicted() {
        let all = MemoryAccounts::new(10 * UNIT_BYTES, Duration::MAX);
        let (large, small) = (all.open(), all.open());
        let (held, mut growing) = (large.charge(7 * UNIT_BYTES), small.charge(3 * UNIT_BYTES));
        assert!(large.admit().is_err() && small.admit().is_ok());
        assert_eq!(large.evicted().now_or_never(), None);
        growing.add(UNIT_BYTES);
        small.add_unparsed(UNIT_BYTES);
        let eviction = large.evicted().now_or_never().unwrap();
        assert_eq!(eviction.held_bytes, 7 * UNIT_BYTES);
        assert_eq!(small.evicted().now_or_never(), None);
        drop((large, small, held, growing));
        assert_eq!((all.rough_bytes(), all.open.lock().len()), (0, 0));
    }
}
