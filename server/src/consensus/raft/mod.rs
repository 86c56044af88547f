//! Replicates commands with openraft; no other folder names that crate.
//!
//! The layers above see commands and log positions. Below are the WAL and the peer connections.
//! openraft's node id is the number in a `MemberId`.
//!
//! - `node.rs` starts Raft and proposes, `read/` makes reads linearizable, `members.rs` changes the
//!   membership, `leadership.rs` and `transfer.rs` follow and move the leader, `election/` decides
//!   on votes, and `pace.rs` keeps the times of `timeouts.rs`. `role.rs` wakes them when this
//!   member's role changes.
//! - `log/` and `state_machine.rs` are openraft's storage, `peer/` and `snapshot/` its network.
//! - `guards/` handles faults that openraft does not, and `origin.rs`, `revisions.rs`,
//!   `landmarks.rs` and `attendance.rs` remember what members compare.
//!
//! etcd: server/etcdserver/raft.go and the raft library.

mod attendance;
mod election;
pub mod entry;
mod failure;
mod guards;
pub(crate) mod landmarks;
mod leadership;
pub mod log;
pub mod members;
pub(crate) mod node;
pub(crate) mod observe;
pub mod open;
mod options;
pub(crate) mod origin;
mod pace;
mod peer;
mod read;
pub mod revisions;
mod role;
pub(crate) mod snapshot;
pub mod state_machine;
mod status;
#[cfg(test)]
mod tests;
mod timeouts;
mod transfer;

pub use entry::PeerNode;
pub use failure::{End, ProposeError, StartError};
pub(crate) use guards::class;
pub use guards::disk::DiskFault;
pub use guards::refusals;
pub(crate) use leadership::NO_LEADER_ELECTIONS;
pub use node::RaftNode;
pub use options::RaftOptions;
pub use status::RaftStatus;
