//! Tests the storage crate through its public interface, on each engine.
//!
//! Not here: the tests that need a process to themselves, `sled_sync` and `stall`.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[macro_use]
mod engines;

mod convert;
mod cost;
mod damage;
mod engine;
mod entries;
mod format;
mod model;
mod race;
mod snapshot;
mod store;
mod stores;
