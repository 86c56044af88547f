//! Simulates a StoreCluster around the real planner, from a seed or from a script.
//!
//! ```text
//! adversary.rs, cases/ --faults--> model/ --observe.rs--> the planner
//! user.rs -----------remedies-->     ^                        |
//!                                    +-- apply.rs <-- invariants.rs
//! ```
//!
//! Not here: Kubernetes objects and real certificates, which `tests/operator` covers.

#![expect(clippy::unwrap_used, reason = "tests fail by panicking")]

mod accounts;
mod adversary;
mod apply;
mod cases;
mod deletion;
mod histories;
mod in_place;
mod invariants;
mod model;
mod moves;
mod observe;
mod obstacles;
mod operator;
#[path = "../operator/support/printed.rs"]
mod printed;
mod user;
