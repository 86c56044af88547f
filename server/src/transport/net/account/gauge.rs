//! Counts a connection's bytes exactly, and those of all connections in whole units.
//!
//! Promises: the shared total is touched only when a connection crosses a multiple of the unit.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

/// The bytes of one connection.
#[derive(Debug, Default)]
pub(super) struct Gauge(AtomicUsize);

/// The sum of many gauges, each rounded down to a multiple of `UNIT`.
#[derive(Debug, Default)]
pub(super) struct Total<const UNIT: usize>(AtomicUsize);

impl Gauge {
    pub(super) fn bytes(&self) -> usize {
        self.0.load(Relaxed)
    }

    /// Returns the bytes by which the total has grown.
    pub(super) fn add<const UNIT: usize>(&self, bytes: usize, total: &Total<UNIT>) -> usize {
        let before = self.0.fetch_add(bytes, Relaxed);
        let units = (before + bytes) / UNIT - before / UNIT;
        if units > 0 {
            total.0.fetch_add(units, Relaxed);
        }
        units * UNIT
    }

    pub(super) fn subtract<const UNIT: usize>(&self, bytes: usize, total: &Total<UNIT>) {
        let before = self.0.fetch_sub(bytes, Relaxed);
        let units = before / UNIT - (before - bytes) / UNIT;
        if units > 0 {
            total.0.fetch_sub(units, Relaxed);
        }
    }
}

impl<const UNIT: usize> Total<UNIT> {
    pub(super) fn bytes(&self) -> usize {
        // The total wraps for a moment if one thread's subtraction overtakes another's addition.
        self.0.load(Relaxed).cast_signed().max(0).cast_unsigned() * UNIT
    }
}
