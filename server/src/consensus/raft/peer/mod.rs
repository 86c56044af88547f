//! Exchanges Raft's messages and forwarded proposals with the other members.
//!
//! - `transport.rs` sends openraft's messages, thinned out by `coalesce_commits.rs`.
//!   Heartbeats take the stream of `heartbeat.rs`.
//! - `forward.rs` sends a follower's proposals to the leader.
//! - `receive.rs` handles both at the other end, after `merge_appends.rs`, and `wire.rs` converts
//!   them.
//!
//! Not here: the connections (`crate::consensus::peer`), the parts of a snapshot
//! (`raft/snapshot/`).

mod coalesce_commits;
pub(super) mod forward;
pub(super) mod heartbeat;
mod merge_appends;
mod receive;
#[cfg(test)]
mod tests;
pub(super) mod transport;
pub(super) mod wire;
