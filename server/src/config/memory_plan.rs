//! Divides `--memory-bytes` among the buffers, the index and the work of a member.
//!
//!     |-- buffers --|-- index and leases --|------------------- pool -------------------|
//!                                          | large responses | connections | watch queues |
//!
//! The pool is what the index leaves. The value cache borrows the part of it that is not in use.
//! Below a memory limit of 256 MiB, all fixed sizes but the program's own shrink, that of the
//! connections last.
//!
//! The budget is four fifths of the memory limit. A defragmentation and the hashes have fixed parts
//! of the rest, and the snapshots get what all other parts leave when each of those is full.
//!
//! Not here: applying the shares (`request/admission/memory.rs` and `scans.rs` beside it).

use ballast_api::supervision::MEMORY_MIB_MIN;
use ballast_storage::mvcc::RECENT_BYTES_MAX;

use super::{Values, flags, memory};

const MIB: u64 = 1 << 20;
const BUDGET_MIN: u64 = 32 * MIB;
const SMALL_BUDGET_MAX: u64 = 512 * MIB;
/// From this budget on, the fixed sizes below apply in full.
const FULL_SIZE_BUDGET: u64 = budget_within(256 * MIB);
/// They never shrink to less than this fraction.
const SHRINK_DIVISOR_MAX: u64 = 4;
const PROGRAM_BYTES: u64 = 32 * MIB;
/// The part of the program that the kernel cannot take back: its data, stacks and allocator.
const PROGRAM_RESIDENT_BYTES: u64 = 11 * MIB;
/// The largest value with the default of `--max-request-bytes`.
pub const USUAL_VALUE_BYTES_MAX: u64 = 3 * MIB / 2;
/// The caches that every member has: of the engine, the log and recent events.
const CACHES_BYTES: u64 = 40 * MIB;
/// New keys are refused before the index leaves a smaller pool.
const POOL_MIN: u64 = 32 * MIB;
/// Enough for eight snapshots of a store with small values.
const SNAPSHOTS_CAP_MIN: u64 = 20 * MIB;
/// More than this gains little for any part of the pool.
const SHARE_MAX: u64 = 4096 * MIB;
/// The allocator keeps memory for each thread, so a core is used only with this much of the budget.
const BYTES_PER_CORE: u64 = 64 * MIB;
/// Further threads for connections cost memory all the time. Large work gets threads of its own,
/// which end when it is done.
const WORKER_THREADS_MAX: usize = 8;

#[derive(Clone, Copy, Debug)]
pub struct MemoryPlan {
    /// `--memory-bytes`.
    pub total: u64,
    /// The most that the value cache may borrow.
    pub value_cache: u64,
    /// What one log entry may hold on every member.
    pub one_write: u64,
    /// These replace their parts of the pool, if their flags are given.
    pub responses: Option<u64>,
    pub connections: Option<u64>,
}

/// The pool beside an index of some size, and its parts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shares {
    pub pool: u64,
    pub responses: u64,
    pub connections: u64,
    pub watch_queues: u64,
}

/// What the memory of a snapshot or a hash depends on.
#[derive(Clone, Copy, Debug, Default)]
pub struct Scanned {
    pub largest_record_bytes: u64,
    pub records: u64,
    /// The leases' part of the index.
    pub lease_bytes: u64,
}

impl Scanned {
    /// A hash has one chunk of records. The chunk ends with a whole record, of which the engine
    /// has a copy too. The list of the records that a compaction keeps takes two bytes for each.
    pub fn hash_bytes(self) -> u64 {
        MIB / 4 + 2 * self.largest_record_bytes + 2 * self.records
    }

    /// A snapshot has two chunks of records, the pages made of them, and the messages on their way
    /// to the client. Each of those may keep a whole record alive. It also copies the leases' rows.
    pub fn snapshot_bytes(self) -> u64 {
        7 * MIB / 4 + 4 * self.largest_record_bytes + 2 * self.records + self.lease_bytes / 3
    }
}

/// The rest of the memory limit is for maintenance, the allocator, the stacks and the kernel.
pub(crate) const fn budget_within(limit: u64) -> u64 {
    limit / 5 * 4
}

impl MemoryPlan {
    pub fn new(total: u64) -> Self {
        Self {
            total,
            // Misses are served from the page cache, so a larger cache gains little.
            value_cache: (total / 32 * 5).min(192 * MIB),
            one_write: (total / 8 * 3).max(32 * MIB),
            responses: None,
            connections: None,
        }
    }

    /// The default for a memory limit.
    pub fn within(limit: u64) -> Self {
        Self::new(budget_within(limit))
    }

    pub(super) fn from_values(values: &Values, warnings: &mut Vec<String>) -> Result<Self, String> {
        let total = match values.bytes(flags::MEMORY_BYTES) {
            None => budget_within(memory::limit()),
            Some(0) => u64::MAX,
            Some(bytes) if bytes < BUDGET_MIN => {
                return Err(format!(
                    "--memory-bytes is {bytes}, but must be auto, 0 or at least {BUDGET_MIN} bytes, such as 512MiB"
                ));
            }
            Some(bytes) => bytes,
        };
        if total < budget_within(u64::from(MEMORY_MIB_MIN) * MIB) {
            warnings.push(format!(
                "the member has less memory than is supported: its budget is {} MiB; give it a memory limit of at least {} MiB, and leave --memory-bytes at auto",
                total / MIB,
                MEMORY_MIB_MIN
            ));
        }

        let limit = |flag| {
            values
                .bytes(flag)
                .map(|bytes| if bytes == 0 { u64::MAX } else { bytes })
        };
        let auto = Self::new(total);
        Ok(Self {
            total,
            value_cache: (values.bytes(flags::VALUE_CACHE_BYTES)).unwrap_or(auto.value_cache),
            one_write: limit(flags::WRITE_MEMORY_BYTES).unwrap_or(auto.one_write),
            responses: values.bytes(flags::RESPONSE_MEMORY_BYTES),
            connections: limit(flags::CONNECTION_MEMORY_BYTES),
        })
    }

    /// Whether there is a budget, and it is larger than `bytes`.
    pub(crate) fn exceeds(&self, bytes: u64) -> bool {
        self.total != u64::MAX && self.total > bytes
    }

    /// Whether the limit is below the budget, or was lowered into the margin above the budget.
    pub(crate) fn exceeds_limit(&self, limit: u64, first_limit: u64) -> bool {
        self.exceeds(limit) || (limit < first_limit && self.exceeds(budget_within(limit)))
    }

    /// Whether freed memory should be returned at once, which costs some CPU.
    pub(crate) fn is_small(&self) -> bool {
        self.total <= SMALL_BUDGET_MAX
    }

    /// The cores that the budget has room for.
    pub fn cores(&self) -> usize {
        crate::runtime::threads::cores().min((self.total / BYTES_PER_CORE).max(2) as usize)
    }

    /// The size of the pool for clients.
    pub fn worker_threads(&self) -> usize {
        self.cores().min(WORKER_THREADS_MAX)
    }

    /// A fixed size, in proportion to what a small budget leaves beside the program.
    fn shrunk(&self, bytes: u64) -> u64 {
        let room = self
            .total
            .min(FULL_SIZE_BUDGET)
            .saturating_sub(PROGRAM_BYTES);
        (bytes * room / (FULL_SIZE_BUDGET - PROGRAM_BYTES)).max(bytes / SHRINK_DIVISOR_MAX)
    }

    /// The engine's page cache; current values have a separate cache. Half of it is for dirty
    /// pages, enough for all but the largest batches. A miss is served by the kernel's cache.
    pub fn engine_cache(&self) -> u64 {
        self.shrunk(8 * MIB)
    }

    /// The newest writes that stay in memory for watchers. The log keeps twice as much.
    pub fn recent_writes(&self) -> u64 {
        self.shrunk(RECENT_BYTES_MAX as u64)
    }

    fn pool_min(&self) -> u64 {
        self.shrunk(POOL_MIN)
    }

    /// This floor shrinks later than the others, because exceeding it disconnects a client.
    fn connections_min(&self) -> u64 {
        self.shrunk(2 * POOL_MIN).min(POOL_MIN)
    }

    /// The size of the process up to which idle connections may fill it. The rest of the budget is
    /// for what they will send and receive.
    pub(crate) fn idle_bytes_max(&self) -> u64 {
        self.total.saturating_sub(self.connections_min())
    }

    /// The applied writes that may wait for the database.
    pub fn pending_writes(&self) -> u64 {
        (self.total / 16).clamp(self.shrunk(16 * MIB), 64 * MIB)
    }

    /// The large writes that a member may have proposed and not yet applied.
    pub fn proposed_writes(&self) -> u64 {
        (self.total / 32).clamp(self.shrunk(4 * MIB), 64 * MIB)
    }

    /// The caches that every member has, and the writes on their way to the database.
    pub fn buffers(&self) -> u64 {
        // A proposed write is in memory as a request and as an entry.
        let writes = self.pending_writes() + 2 * self.proposed_writes();
        self.shrunk(CACHES_BYTES) + writes
    }

    fn beside_buffers(&self) -> u64 {
        self.total.saturating_sub(PROGRAM_BYTES + self.buffers())
    }

    /// The cache of the new database, and two steps of the copy. A step is a quarter of that cache,
    /// and ends with a whole record.
    pub fn defragmentation(&self) -> u64 {
        self.engine_cache() + 2 * (self.engine_cache() / 4 + USUAL_VALUE_BYTES_MAX)
    }

    /// What all hashes may take together.
    pub fn hashes(&self) -> u64 {
        self.total / 24
    }

    /// What all snapshots for clients may take together, beside an index of this size.
    pub fn snapshots(&self, index_bytes: u64) -> u64 {
        // A flag that lifts the limit of another part must not leave the snapshots without room.
        let shares = Self::new(self.total).shares(index_bytes, 0);
        let work = shares.responses + shares.connections + shares.watch_queues;
        let maintenance = self.defragmentation() + self.hashes();
        let others = PROGRAM_RESIDENT_BYTES + self.buffers() + index_bytes + work + maintenance;

        // Half of a large member's margin stays for its allocator, which keeps freed memory.
        let margin = self.total / 4;
        let left = self.total.saturating_add(margin).saturating_sub(others);
        left.min((margin / 2).max(SNAPSHOTS_CAP_MIN))
    }

    /// The size of the index from which new keys are refused. A very small member seldom fills all
    /// its buffers at once, and so gets some keys anyway.
    pub fn index_max(&self) -> u64 {
        (self.beside_buffers().saturating_sub(self.connections_min())).max(self.total / 4)
    }

    /// The size from which updates are refused too.
    pub fn index_max_for_updates(&self) -> u64 {
        self.index_max().saturating_add(self.pool_min() / 2)
    }

    /// `resident_bytes` is what the process really holds. Above the budget it shrinks the pool, to
    /// its minimum at an eighth more, which by default is 90% of the memory limit.
    pub fn shares(&self, index_bytes: u64, resident_bytes: u64) -> Shares {
        let margin = self.total / 8;
        let left = margin.saturating_sub(resident_bytes.saturating_sub(self.total));
        let planned = self.beside_buffers().saturating_sub(index_bytes);
        let pool = (planned / 100 * (left / (margin / 100))).max(self.pool_min());
        Shares {
            pool,
            responses: self.responses.unwrap_or((pool / 2).min(SHARE_MAX)),
            connections: (self.connections)
                .unwrap_or((pool / 8 * 3).clamp(self.connections_min(), SHARE_MAX)),
            watch_queues: (pool / 8).min(SHARE_MAX),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn eight_snapshots_and_eight_hashes_of_small_values_fit_the_smallest_member() {
        let plan = MemoryPlan::within(u64::from(MEMORY_MIB_MIN) * MIB);
        let store = Scanned {
            largest_record_bytes: 10_000,
            records: 50_000,
            lease_bytes: 100_000,
        };
        assert!(8 * store.snapshot_bytes() <= plan.snapshots(10 * MIB));
        assert!(8 * store.hash_bytes() <= plan.hashes());
    }

    #[test]
    fn the_pool_shrinks_as_the_process_outgrows_the_budget() {
        let plan = MemoryPlan::within(1000 * MIB);
        let pool = |resident| plan.shares(0, resident * MIB).pool;
        assert_eq!(pool(800), pool(0));
        assert_eq!(pool(850), pool(0) / 2);
        assert_eq!((pool(900), pool(2000)), (POOL_MIN, POOL_MIN));
        let unlimited = MemoryPlan::new(u64::MAX).shares(0, u64::MAX);
        assert_eq!(unlimited.responses, SHARE_MAX);
    }

    #[test]
    fn a_lowered_limit_matters_only_if_the_budget_no_longer_fits() {
        let exceeds = |budget, limit| MemoryPlan::new(budget).exceeds_limit(limit, 1000);
        assert!(exceeds(800, 900) && exceeds(1100, 1000));
        assert!(!exceeds(900, 1000) && !exceeds(400, 500) && !exceeds(u64::MAX, 500));
    }

    /// Release cc67d14 advised twice the sum of 400 MiB, 150 bytes a key and 50 bytes a record. The
    /// estimate here is at most a third higher, for a store that is all history.
    #[test]
    fn a_store_that_was_sized_by_the_earlier_rule_is_not_refused() {
        for index in (0..50_000).step_by(97).map(|mib| mib * MIB) {
            assert!(MemoryPlan::within(2 * (400 * MIB + index)).index_max() > index / 3 * 4);
        }
    }
}
