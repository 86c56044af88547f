//! Decides whether a request runs now, waits or is refused, so that none exhausts a member.
//!
//! - `admit.rs` admits a write: it runs all checks, in the order of their errors.
//! - `quota.rs`, `data_limit.rs`, `prefix_quota.rs` and `memory.rs` bound what the store may hold.
//! - `budget.rs` bounds the memory of responses, and `limits.rs` the work in progress.
//! - `scans.rs` bounds the memory of snapshots and hashes.
//! - `fair_share` keeps one client from taking all of the member's time.
//!
//! The limits on a connection's own memory are in `transport/net/account`.

pub(super) mod admit;
pub(crate) mod budget;
pub(super) mod data_limit;
pub(crate) mod fair_share;
pub(super) mod limits;
pub(super) mod memory;
pub(crate) mod prefix_quota;
mod quota;
pub(super) mod scans;
