//! Hooks through which the store reports to the member's metrics.

use std::time::Duration;

/// Receives events on the store's own threads. Every method defaults to doing nothing.
pub trait StoreObserver: Send + Sync + std::fmt::Debug {
    /// A batch was committed to the engine.
    fn committed(&self, _took: Duration) {}

    /// A compaction finished pruning the in-memory index.
    fn index_compacted(&self, _took: Duration) {}

    /// A compaction finished one step over the engine's records.
    fn compaction_stepped(&self, _took: Duration) {}

    /// A compaction finished after deleting this many records.
    fn compacted(&self, _took: Duration, _records: usize) {}

    /// A defragmentation started. [`Self::defragmented`] follows even if it fails.
    fn defragmenting(&self) {}

    fn defragmented(&self, _took: Duration) {}
}

/// Observes nothing.
#[derive(Clone, Copy, Debug)]
pub struct Unobserved;

impl StoreObserver for Unobserved {}
