//! Sums the memory of the commits that have been queued for any watch stream.
//!
//! Streams share commits, so the sum of their mailboxes would count a commit many times. Here it
//! counts once, from when it is first queued until it is freed.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// A step of catching up takes an eighth of the limit, within these bounds.
const STEP_BYTES_MIN: usize = 1 << 20;
const STEP_BYTES_MAX: usize = 8 << 20;
/// Bytes of commits that one stream's pending entries may keep alive.
const STREAM_BYTES_MAX: usize = 4 << 20;
/// The same while the backlog is full.
const STREAM_BYTES_SCARCE: usize = 64 << 10;

#[derive(Debug)]
pub struct Backlog {
    bytes: AtomicUsize,
    bytes_max: AtomicUsize,
    ring_bytes: usize,
}

/// Counts until it is dropped.
#[derive(Debug)]
pub(super) struct Counted(Arc<Backlog>, usize);

impl Backlog {
    pub(super) fn new(ring_bytes: usize) -> Self {
        Self {
            bytes: AtomicUsize::new(0),
            bytes_max: AtomicUsize::new(usize::MAX),
            ring_bytes,
        }
    }

    pub fn limit(&self, bytes_max: u64) {
        self.bytes_max.store(bytes_max as usize, Relaxed);
    }

    /// What the streams hold, beyond what the ring might hold anyway.
    pub fn bytes(&self) -> usize {
        self.bytes.load(Relaxed).saturating_sub(self.ring_bytes)
    }

    /// The bytes at which a stream's mailbox is now full.
    pub(super) fn stream_bytes_max(&self) -> usize {
        if self.bytes() > self.bytes_max.load(Relaxed) {
            STREAM_BYTES_SCARCE
        } else {
            STREAM_BYTES_MAX
        }
    }

    /// The history to read in one step of catching up.
    pub(super) fn step_bytes(&self) -> usize {
        (self.bytes_max.load(Relaxed) / 8).clamp(STEP_BYTES_MIN, STEP_BYTES_MAX)
    }

    pub(super) fn count(self: &Arc<Self>, bytes: usize) -> Counted {
        self.bytes.fetch_add(bytes, Relaxed);
        Counted(Arc::clone(self), bytes)
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.0.bytes.fetch_sub(self.1, Relaxed);
    }
}
