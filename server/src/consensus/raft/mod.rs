//! Replicates commands with openraft; no other folder names that crate.
//!
//! The layers above see commands and log positions. Below are the WAL and the peer connections.
//! openraft's node id is the number in a `MemberId`.
//!
//! `node.rs` holds the rooms: `election/`, `read/`, `replication/`, `members.rs` and `guards/`. A
//! room owns its state, and never sees the node. `start.rs` gives each room those of four shared
//! handles that it needs:
//!
//! | handle | answers |
//! |---|---|
//! | `log/view.rs` | how far the log is written, committed and applied |
//! | `roster.rs` | who the members are, and what a quorum is |
//! | `leadership.rs` | who leads, and whether this member may act as the leader |
//! | `transfer.rs` | how this member gives up the leadership |
//!
//! `log/`, `state_machine.rs` and `network/` implement what openraft runs on. ARCHITECTURE.md draws
//! the order of all modules.
//!
//! etcd: server/etcdserver/raft.go and the raft library.

mod acks;
mod attendance;
mod election;
pub mod entry;
mod failure;
mod forward;
mod guards;
pub(crate) mod landmarks;
mod leadership;
mod lifetime;
pub mod log;
pub mod members;
mod network;
mod node;
pub(crate) mod observe;
pub mod open;
mod options;
pub(crate) mod origin;
mod read;
mod replication;
mod role;
mod roster;
pub(crate) mod snapshot;
mod start;
pub mod state_machine;
mod status;
#[cfg(test)]
mod testing;
#[cfg(test)]
mod tests;
mod timeouts;
mod transfer;

pub use entry::PeerNode;
pub use failure::{End, ProposeError, StartError};
pub use guards::disk::DiskFault;
pub(crate) use guards::other_origin::OriginGuard;
pub use guards::refusals;
pub(crate) use leadership::NO_LEADER_ELECTIONS;
pub use node::RaftNode;
pub use options::RaftOptions;
pub use status::RaftStatus;
