//! Decides when maintenance pauses between its steps: only while it could delay a client.
//!
//! Compaction, defragmentation, background hashes, the scrub and a snapshot between members all
//! ask here. They run at full speed on a store that no request has reached for a moment, and on one
//! whose writes are refused or held until they are done. Their threads have a low priority in
//! either case. A compaction that falls behind is an exception to both (`compact/pace.rs`).
//!
//! etcd: a compaction always pauses, and a defragmentation blocks all requests.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use crate::mvcc::store::{Shared, Store};
use crate::{clock, runner};

/// A store is idle after this long without a request. At 20 requests a second, fewer than one in a
/// hundred comes after so long a gap, and so meets maintenance at full speed.
const IDLE_AFTER: Duration = Duration::from_millis(250);
/// Beside clients, a step of a compaction or a copy takes this many times as long as the pause
/// after it. The slowest requests depend on the length of the steps, and hardly on this.
pub(super) const WORK_PER_PAUSE: u32 = 3;

/// What clients want from a store.
#[derive(Debug)]
pub(super) struct Demand {
    opened: Instant,
    /// The time of the last request, in milliseconds since `opened`.
    last_request: AtomicU64,
    /// Each [`Hurry`] holds a reference.
    hurries: Arc<()>,
    /// Each [`DiskLoan`] holds a reference.
    disk_loans: Arc<()>,
    adapts_compactions: AtomicBool,
}

/// Maintenance does not pause for as long as this exists.
#[derive(Debug)]
#[must_use]
pub struct Hurry {
    _counted: Arc<()>,
}

/// A temporary file takes space on the database's disk for as long as this exists.
#[derive(Debug)]
#[must_use]
pub struct DiskLoan {
    _counted: Arc<()>,
}

impl Demand {
    /// A new store is not idle yet, because its clients are about to return.
    pub(super) fn new() -> Self {
        Self {
            opened: clock::now(),
            last_request: AtomicU64::new(0),
            hurries: Arc::default(),
            disk_loans: Arc::default(),
            adapts_compactions: AtomicBool::new(false),
        }
    }

    /// To be called for each read and each write.
    pub(super) fn note_request(&self) {
        self.last_request
            .store(self.millis_at(clock::now()), Relaxed);
    }

    pub(super) fn adapts_compactions(&self) -> bool {
        self.adapts_compactions.load(Relaxed)
    }

    fn must_yield_at(&self, now: Instant) -> bool {
        let silence = self
            .millis_at(now)
            .saturating_sub(self.last_request.load(Relaxed));
        Duration::from_millis(silence) < IDLE_AFTER && !self.is_hurried()
    }

    fn is_hurried(&self) -> bool {
        Arc::strong_count(&self.hurries) > 1
    }

    fn millis_at(&self, time: Instant) -> u64 {
        time.saturating_duration_since(self.opened).as_millis() as u64
    }
}

impl Store {
    /// Whether background work should now pause between its steps.
    pub fn must_yield(&self) -> bool {
        self.shared.must_yield()
    }

    /// Says that no user has chosen `compaction_sleep`. It is then only the longest pause, and a
    /// compaction that falls behind takes none.
    pub fn adapt_compactions(&self) {
        self.shared.demand.adapts_compactions.store(true, Relaxed);
    }

    /// Says that clients wait for the space that maintenance will free.
    pub fn hurry(&self) -> Hurry {
        Hurry {
            _counted: Arc::clone(&self.shared.demand.hurries),
        }
    }

    /// Whether a [`Hurry`] exists.
    pub fn is_hurried(&self) -> bool {
        self.shared.demand.is_hurried()
    }

    /// Says that a temporary file takes disk space which a defragmentation may need.
    pub fn lend_disk(&self) -> DiskLoan {
        DiskLoan {
            _counted: Arc::clone(&self.shared.demand.disk_loans),
        }
    }

    /// Whether a [`DiskLoan`] exists.
    pub fn has_lent_disk(&self) -> bool {
        Arc::strong_count(&self.shared.demand.disk_loans) > 1
    }
}

impl Shared {
    /// False for an offline command, which asks for no pauses.
    pub(super) const fn serves_clients(&self) -> bool {
        !self.options.compaction_sleep.is_zero()
    }

    /// Whether maintenance should now take small steps, and pause between them.
    pub(super) fn must_yield(&self) -> bool {
        // In a simulation, the real clock must not decide on the size of a step.
        self.serves_clients() && (runner::takes_turns() || self.demand.must_yield_at(clock::now()))
    }

    /// Ends a step of maintenance, with `pause` if that is due. Returns false, and returns early,
    /// if the store is closing.
    pub(super) fn yield_to_clients(&self, pause: Duration) -> bool {
        let pause = if self.must_yield() {
            pause
        } else {
            Duration::ZERO
        };
        self.compact_queue.pause(pause)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::RangeOptions;
    use crate::mvcc::testing::{open, put};

    #[test]
    fn maintenance_yields_only_soon_after_a_request_and_never_in_a_hurry() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let demand = &store.shared.demand;
        let last_request =
            || demand.opened + Duration::from_millis(demand.last_request.load(Relaxed));

        put(&store, "key", "value");
        let soon = last_request() + IDLE_AFTER / 2;
        assert!(demand.must_yield_at(soon));
        assert!(!demand.must_yield_at(last_request() + IDLE_AFTER));

        let (first, second) = (store.hurry(), store.hurry());
        drop(first);
        assert!(!demand.must_yield_at(soon));
        drop(second);
        assert!(demand.must_yield_at(soon));
    }

    #[test]
    fn reads_writes_and_events_are_requests_but_maintenance_is_none() {
        const NEVER: u64 = u64::MAX;
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let is_request = |work: &dyn Fn()| {
            let last_request = &store.shared.demand.last_request;
            last_request.store(NEVER, Relaxed);
            work();
            last_request.load(Relaxed) != NEVER
        };

        assert!(is_request(&|| put(&store, "key", "value")));
        assert!(is_request(&|| drop(store.view().range(
            b"key",
            b"",
            &RangeOptions::default()
        ))));
        assert!(is_request(&|| drop(store.view().values(&[], 2, false))));
        assert!(is_request(&|| drop(store.view().events(2, 1))));

        assert!(!is_request(&|| drop(
            store.hash_kv_in_background(0, &|| true)
        )));
        assert!(!is_request(&|| drop(
            store.defragment(crate::mvcc::Pace::Background)
        )));
    }
}
