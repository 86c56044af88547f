//! Decides how large the steps of a compaction are, and how long it pauses between them.
//!
//! Promises: unless the user has set a pause, a compaction gives way to clients only while it stays
//! well ahead of their writes. So its pauses never let the garbage grow without end.
//!
//! Not here: whether the store has clients (`mvcc/pacing.rs`).

use std::time::Duration;

use crate::committer::BATCH_BYTES_MAX;
use crate::mvcc::defrag::Pace;
use crate::mvcc::pacing::WORK_PER_PAUSE;
use crate::mvcc::store::Shared;

/// Record bytes read per step: a few milliseconds of hashing and disk time.
pub(super) const STEP_BYTES_MAX: usize = 512 << 10;
/// The same at full speed, where fewer transactions and syncs matter more than short steps.
const FAST_STEP_BYTES_MAX: usize = 4 << 20;
/// Enough for a step to outdo the committer's largest batch.
const URGENT_STEP_BYTES_MAX: usize = 4 * BATCH_BYTES_MAX;
/// An urgent step counts as one usual step for each of so many bytes that it must remove.
const URGENT_BYTES_PER_WEIGHT: usize = 256 << 10;
const URGENT_WEIGHT_MAX: usize = 32;
/// etcd's pause between two steps. A longer one is kept on an idle store too.
const DEFAULT_SLEEP: Duration = Duration::from_millis(10);
/// A compaction must read this many times as fast as clients write. It then ends within half of
/// the time in which its garbage was written.
const LEAD_FACTOR: u64 = 2;
/// A burst of writes up to this size does not hurry a compaction.
const BURST_BYTES: u64 = 16 << 20;

/// How far one compaction has come, compared with the writers.
#[derive(Debug)]
pub(super) struct Progress {
    stored_at_start: u64,
    /// What clients had written since the start when the last step began.
    written_before_step: u64,
    /// The weight of the steps since the last sync.
    pub(super) unsynced_steps: u64,
    pub(super) read_bytes: u64,
    pub(super) freed_bytes: u64,
}

impl Progress {
    pub(super) const fn new(stored_bytes: u64) -> Self {
        Self {
            stored_at_start: stored_bytes,
            written_before_step: 0,
            unsynced_steps: 0,
            read_bytes: 0,
            freed_bytes: 0,
        }
    }

    const fn written(&self, stored_bytes: u64) -> u64 {
        (stored_bytes + self.freed_bytes).saturating_sub(self.stored_at_start)
    }

    const fn is_outrun(&self, stored_bytes: u64) -> bool {
        self.written(stored_bytes) > BURST_BYTES + self.read_bytes / LEAD_FACTOR
    }
}

/// The most that one step reads and deletes.
#[derive(Clone, Copy, Debug)]
pub(super) struct StepSize {
    pub(super) bytes: usize,
    pub(super) records: usize,
    /// How many usual steps it stands for.
    pub(super) weight: usize,
    /// A pause follows the step.
    pub(super) is_paced: bool,
}

impl Shared {
    /// Whether the compaction must finish at full speed, because garbage gathers meanwhile.
    pub(super) fn is_behind(&self, progress: &Progress) -> bool {
        self.demand.adapts_compactions()
            && (self.compact_queue.has_waiting() || progress.is_outrun(self.live_bytes()))
    }

    /// To be called once for each step.
    pub(super) fn next_step(&self, progress: &mut Progress, pace: Pace) -> StepSize {
        let written = progress.written(self.live_bytes());
        let written_lately = written.saturating_sub(progress.written_before_step);
        progress.written_before_step = written;

        let is_paced = self.options.compaction_sleep > DEFAULT_SLEEP || self.must_yield();
        let usual = StepSize {
            bytes: if is_paced {
                STEP_BYTES_MAX
            } else {
                FAST_STEP_BYTES_MAX
            },
            records: self.options.compaction_batch_limit.max(1),
            weight: 1,
            is_paced,
        };
        if pace == Pace::Background {
            return usual;
        }

        // A busy committer takes turns with the compaction. Leaving out the pause is then not
        // enough: each step must remove more than the batch before it has added. It is no larger
        // than that, because a sync of the log may have to wait for all that it rewrites.
        let needed = (written_lately * LEAD_FACTOR) as usize;
        let weight = (needed / URGENT_BYTES_PER_WEIGHT).clamp(1, URGENT_WEIGHT_MAX);
        StepSize {
            bytes: needed.clamp(usual.bytes, URGENT_STEP_BYTES_MAX),
            records: usual.records.saturating_mul(weight),
            weight,
            is_paced: false,
        }
    }

    pub(super) fn pause_after_step(&self, took: Duration) -> Duration {
        let sleep = self.options.compaction_sleep;
        if self.demand.adapts_compactions() {
            sleep.min(took / WORK_PER_PAUSE)
        } else {
            sleep
        }
    }

    /// Like [`Self::yield_to_clients`], for a compaction's work on the index.
    pub(super) fn yield_unless_behind(&self, progress: &Progress, pause: Duration) -> bool {
        if self.is_behind(progress) {
            return self.compact_queue.pause(Duration::ZERO);
        }
        self.yield_to_clients(pause)
    }
}
