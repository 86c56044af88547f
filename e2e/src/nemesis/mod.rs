//! Injects faults into a cluster under load, one at a time, and checks all that its clients saw.
//!
//! A run is a series of windows, each with one fault:
//!
//! ```text
//! start load -> inject -> undo -> members healthy -> stop load -> watchers caught up -> check
//! checks: linearizability (porcupine), watches, serializable reads, leases, equal HashKV
//! ```
//!
//! Promises: a printed seed determines the faults and their targets. A check that fails or is
//! inconclusive fails the run, which then keeps the history, the members' logs and porcupine's
//! visualization. The members run the server under test or real etcd.
//!
//! Not here: the members (`servers`), their network and their disks (`faults`), and the oracles
//! for watches and leases, which the simulation shares (`ballast_testkit::oracles`).

pub mod faults;
pub mod linearize;
pub mod record;
pub mod run;
mod slow;
pub mod stale;
pub mod summary;
pub mod traffic;
pub mod watching;

pub use run::{Args, run};
