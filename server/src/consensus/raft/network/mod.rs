//! Implements openraft's network: sends Raft's messages to the other members.
//!
//! - `transport.rs` sends them, thinned out by `coalesce_commits.rs`.
//! - Heartbeats take the stream of `heartbeat.rs`.
//! - `wire.rs` converts the messages, for the receiving side too.
//!
//! Not here: the connections (`crate::consensus::peer`), the parts of a snapshot (`snapshot/`), and
//! the answers to other members (`election/vote.rs`, `replication/`).

mod coalesce_commits;
mod heartbeat;
pub(super) mod transport;
pub(super) mod wire;
