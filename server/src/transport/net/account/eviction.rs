//! Chooses the connections to reset when all together fill `--connection-memory-bytes`.
//!
//! Stalled connections go first, beginning with the one whose unsent bytes have not moved for
//! longest. If that is not enough, the largest goes. If unsent responses cause the shortage, only
//! they count, so that a busy writer does not pay for many small watchers.

use std::cmp::Reverse;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use parking_lot::Mutex;

use super::{Account, MemoryAccounts, OUTPUT_UNIT_BYTES, REQUESTS_DIVISOR, State, UNIT_BYTES};
use crate::runtime::clock;

/// Unsent bytes have stalled after this time, which is longer than a round trip or a lost packet.
const STALL_TIME: Duration = Duration::from_secs(1);
/// Stalled connections leave this fraction of the limit free, so that reviews stay rare.
const HEADROOM_DIVISOR: usize = 8;
/// They may keep this fraction of the limit while the member is over its budget.
const OVER_BUDGET_DIVISOR: usize = 8;
/// A connection with less than this fraction of the limit causes a shortage only in a crowd.
const SMALL_DIVISOR: usize = 16;
/// A crowd holds over this fraction. One large response may count as half, with its socket.
const CROWD_DIVISOR: usize = 4;
/// Below this fraction of the limit, the sockets are not worth measuring.
const QUIET_DIVISOR: usize = 16;
/// Above the limit, the charges grow by this fraction of it between two reviews. They may also grow
/// by some bytes for each socket that is not empty, because each costs a review two system calls.
const STEP_DIVISOR: usize = 64;
const STEP_BYTES_PER_SOCKET: usize = 2048;

/// Why a connection must be closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Eviction {
    pub(crate) held_bytes: usize,
    /// `None` if the connection was chosen for its size.
    pub(crate) stalled_for: Option<Duration>,
}

/// How the whole member stands with `--memory-bytes`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Pressure {
    WithinBudget,
    OverBudget,
}

/// What one review of all connections leaves for the next.
#[derive(Debug, Default)]
pub(super) struct Reviews {
    /// The growth above the limit after which a review is due. A review holds this lock.
    growth_until_due: Mutex<usize>,
    socket_bytes: AtomicUsize,
    /// What the evicted connections hold whose tasks have not closed them yet.
    pub(super) closing_bytes: AtomicUsize,
}

/// One connection, as a review found it. The sizes are in whole units.
struct Holder {
    state: Arc<State>,
    requests: usize,
    output: usize,
    waited: Option<Duration>,
    is_halted: bool,
}

impl Holder {
    fn bytes(&self) -> usize {
        self.requests + self.output
    }

    fn evict(&self, stalled_for: Option<Duration>) {
        let held_bytes = self.bytes();
        self.state.note_closing(held_bytes);
        self.state.evicted.get_or_init(|| Eviction {
            held_bytes,
            stalled_for,
        });
        self.state.connection.wake();
    }
}

impl MemoryAccounts {
    /// What the clients' sockets held at the last review.
    pub(crate) fn socket_bytes(&self) -> usize {
        self.reviews.socket_bytes.load(Relaxed)
    }

    /// Finds the connections that have stalled while no charge grew. Called once a second.
    pub(crate) fn patrol(&self, pressure: Pressure) {
        if self.estimated_bytes() < self.bytes_max() / QUIET_DIVISOR {
            self.reviews.socket_bytes.store(0, Relaxed);
            return;
        }

        // A chunk that meets a closed window does not wake the task that would start its clock.
        for state in self.states() {
            if state.output.has_untimed_offers() {
                state.connection.wake();
            }
        }

        let mut growth_until_due = self.reviews.growth_until_due.lock();
        *growth_until_due = self.review(pressure);
    }

    pub(super) fn note_growth(&self, bytes: usize) {
        if bytes == 0 || self.estimated_bytes() <= self.bytes_max() {
            return;
        }

        let mut growth_until_due = self.reviews.growth_until_due.lock();
        *growth_until_due = growth_until_due.saturating_sub(bytes);
        if *growth_until_due == 0 {
            *growth_until_due = self.review(Pressure::WithinBudget);
        }
    }

    fn estimated_bytes(&self) -> usize {
        self.rough_bytes() + self.sockets.bytes()
    }

    /// Measures all connections and makes room. Returns the growth after which to do so again.
    fn review(&self, pressure: Pressure) -> usize {
        let (now, limit) = (clock::now(), self.bytes_max());
        let (mut holders, mut sockets, mut socket_bytes) = (Vec::new(), 0, 0);
        for state in self.states() {
            // An evicted connection is about to free its memory.
            if state.evicted.get().is_some() {
                continue;
            }
            let measured = state.measure(now);
            sockets += usize::from(measured.socket_bytes > 0);
            socket_bytes += measured.socket_bytes;

            // Like a message, a socket alone never exceeds the limit.
            let output = state.responses.bytes() + measured.socket_bytes.min(limit / 4);
            let holder = Holder {
                requests: state.requests.bytes() / UNIT_BYTES * UNIT_BYTES,
                output: output / OUTPUT_UNIT_BYTES * OUTPUT_UNIT_BYTES,
                waited: measured.waited.filter(|_| output >= OUTPUT_UNIT_BYTES),
                is_halted: measured.is_halted,
                state,
            };
            if holder.bytes() > 0 {
                holders.push(holder);
            }
        }
        self.reviews.socket_bytes.store(socket_bytes, Relaxed);

        evict_stalled(&mut holders, limit, pressure);
        evict_excess(holders, limit);
        (limit / STEP_DIVISOR).max(sockets * STEP_BYTES_PER_SOCKET)
    }
}

impl Account {
    /// Whether a call should let other tasks run before it makes another chunk. One event can wake
    /// thousands of calls, and the tasks that close evicted connections are queued behind them all.
    pub(crate) fn should_yield_to_evictions(&self) -> bool {
        self.0.as_ref().is_some_and(|state| {
            state.all.reviews.closing_bytes.load(Relaxed) > state.all.bytes_max() / HEADROOM_DIVISOR
        })
    }
}

fn total<'a>(holders: impl IntoIterator<Item = &'a Holder>) -> usize {
    holders.into_iter().map(Holder::bytes).sum()
}

/// Evicts stalled connections until there is headroom, and removes them from `holders`.
fn evict_stalled(holders: &mut Vec<Holder>, limit: usize, pressure: Pressure) {
    let has_stalled = |holder: &Holder| holder.waited >= Some(STALL_TIME);
    let mut excess = total(&*holders).saturating_sub(limit - limit / HEADROOM_DIVISOR);
    if pressure == Pressure::OverBudget {
        let stalled = total(holders.iter().filter(|holder| has_stalled(holder)));
        excess = excess.max(stalled.saturating_sub(limit / OVER_BUDGET_DIVISOR));
    }

    holders.sort_unstable_by_key(|holder| holder.waited);
    while let Some(oldest) = holders.pop_if(|holder| excess > 0 && has_stalled(holder)) {
        oldest.evict(oldest.waited);
        excess = excess.saturating_sub(oldest.bytes());
    }
}

/// Evicts connections that have not stalled, until the rest fit the limit.
fn evict_excess(mut holders: Vec<Holder>, limit: usize) {
    let is_small = |holder: &Holder| holder.bytes() < limit / SMALL_DIVISOR;

    // One large event can fill the limit with its copies before their connections have tried to
    // write, and so before they have begun to wait. Those may all be sound, so they count as
    // waiting only if resetting every other connection would hardly make room.
    let has_copy = |holder: &Holder| is_small(holder) && holder.output >= UNIT_BYTES;
    let copies = holders.iter().filter(|holder| has_copy(holder));
    let copies_bytes: usize = copies.map(|holder| holder.output).sum();
    let is_flooded = copies_bytes > limit - limit / HEADROOM_DIVISOR;
    let may_wait = |holder: &Holder| holder.waited.is_some() || is_flooded && has_copy(holder);

    // Many small watchers that have frozen can fill the limit in less than `STALL_TIME`. The
    // largest connection is then a sound one, so any wait counts as a stall.
    let crowd = holders
        .iter()
        .filter(|holder| may_wait(holder) && is_small(holder));
    let (crowd_bytes, crowd_count) = (total(crowd.clone()), crowd.count());
    let is_crowd_the_cause = crowd_bytes > limit / CROWD_DIVISOR;
    let stalled_for = |holder: &Holder| holder.waited.filter(|_| is_crowd_the_cause);

    // A reader of a large response waits too, while the member is busy with the crowd's events. So
    // the connections of up to twice the crowd's mean size go first.
    let is_typical = |holder: &Holder| {
        is_crowd_the_cause && may_wait(holder) && holder.bytes() * crowd_count <= 2 * crowd_bytes
    };

    // A little output on its way is part of the fixed cost, so every watcher can get a small event.
    holders.retain(|holder| holder.bytes() >= UNIT_BYTES || holder.is_halted);
    let mut held = total(&holders);
    let requests: usize = holders.iter().map(|holder| holder.requests).sum();
    let size = |holder: &Holder| {
        if requests <= limit / REQUESTS_DIVISOR {
            holder.output
        } else {
            holder.bytes()
        }
    };

    holders.sort_unstable_by_key(|holder| {
        Reverse((is_typical(holder), stalled_for(holder), size(holder)))
    });
    for holder in holders {
        if held <= limit {
            break;
        }
        holder.evict(stalled_for(&holder));
        held -= holder.bytes();
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::super::Offer;
    use super::*;

    fn accounts() -> Arc<MemoryAccounts> {
        MemoryAccounts::new(64 * UNIT_BYTES, Duration::MAX)
    }

    /// A connection with a chunk for which its client has no room.
    fn waiting(all: &Arc<MemoryAccounts>, bytes: usize) -> (Account, Offer) {
        let (account, offer) = offered(all, bytes);
        account.note_polled();
        (account, offer)
    }

    /// A connection with a chunk that it has not yet tried to write.
    fn offered(all: &Arc<MemoryAccounts>, bytes: usize) -> (Account, Offer) {
        let account = all.open();
        let offer = account.offer(bytes, 0);
        (account, offer)
    }

    fn evicted(connections: &[(Account, Offer)]) -> Vec<usize> {
        (0..connections.len())
            .filter(|index| connections[*index].0.is_evicted())
            .collect()
    }

    #[tokio::test(start_paused = true)]
    async fn the_longest_stalled_go_before_a_slow_reader_and_one_that_was_idle() {
        let all = accounts();
        let (idle, answered) = waiting(&all, UNIT_BYTES);
        drop(answered);
        let mut connections = Vec::new();
        for _ in 0..5 {
            connections.push(waiting(&all, 10 * UNIT_BYTES));
            advance(STALL_TIME).await;
        }

        // The first client reads a little of its chunk. The second only renews a lease.
        connections[0].1.advance(UNIT_BYTES);
        connections[1].0.offer(50, 0).advance(50);
        let _large = idle.offer(16 * UNIT_BYTES, 0);
        assert_eq!(evicted(&connections), [1]);
        assert!(!idle.is_evicted());
    }

    #[tokio::test(start_paused = true)]
    async fn the_largest_goes_if_none_has_stalled() {
        let all = accounts();
        let mut connections = Vec::new();
        for units in [2, 15, 16, 15, 15, 15] {
            connections.push(waiting(&all, units * UNIT_BYTES));
            advance(STALL_TIME / 10).await;
        }
        assert_eq!(evicted(&connections), [2]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_that_has_just_frozen_goes_before_a_large_reader() {
        let all = accounts();
        let (reader, _offer) = waiting(&all, 16 * UNIT_BYTES);
        advance(STALL_TIME / 10).await;
        let crowd: Vec<_> = (0..60).map(|_| waiting(&all, UNIT_BYTES)).collect();
        assert_eq!((evicted(&crowd).len(), reader.is_evicted()), (12, false));
    }

    #[tokio::test(start_paused = true)]
    async fn copies_that_fill_the_limit_before_they_wait_go_before_a_reader() {
        for waiting_count in [0, 5, 20] {
            let all = accounts();
            let (reader, _offer) = waiting(&all, 6 * UNIT_BYTES);
            advance(STALL_TIME / 10).await;

            let mut crowd: Vec<_> = (0..waiting_count)
                .map(|_| waiting(&all, UNIT_BYTES))
                .collect();
            crowd.resize_with(80, || offered(&all, UNIT_BYTES));

            let evicted = evicted(&crowd);
            assert_eq!((evicted.len(), reader.is_evicted()), (22, false));
            assert!((0..waiting_count).all(|index| evicted.contains(&index)));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_connection_that_waits_goes_before_copies_that_would_fit_without_it() {
        let all = accounts();
        let (frozen, _offer) = waiting(&all, 16 * UNIT_BYTES);
        advance(STALL_TIME / 10).await;

        let watchers: Vec<_> = (0..60).map(|_| offered(&all, UNIT_BYTES)).collect();
        assert_eq!((evicted(&watchers).len(), frozen.is_evicted()), (0, true));
    }

    #[tokio::test(start_paused = true)]
    async fn small_events_count_once_they_have_stalled_and_get_less_room_over_the_budget() {
        let all = accounts();
        let watchers: Vec<_> = (0..200).map(|_| waiting(&all, UNIT_BYTES / 2)).collect();
        let open_after = |pressure| {
            all.patrol(pressure);
            watchers.len() - evicted(&watchers).len()
        };
        assert_eq!(open_after(Pressure::OverBudget), 200);

        advance(STALL_TIME).await;
        assert_eq!(open_after(Pressure::WithinBudget), 112);
        assert_eq!(open_after(Pressure::OverBudget), 16);
    }
}
