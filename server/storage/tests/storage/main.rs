//! Tests the storage crate through its public interface, on each engine.
//!
//! Not here: `sled_sync`, which needs a process to itself.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[macro_use]
mod engines;

mod convert;
mod cost;
mod damage;
mod disk_waits;
mod engine;
mod entries;
mod format;
mod model;
mod packed;
mod paused;
mod race;
mod snapshot;
mod stall;
mod store;
mod stores;
