//! Replicates commands with openraft; no other folder names that crate.
//!
//! The layers above see commands and log positions. Below are the WAL and the peer connections.
//!
//! etcd: server/etcdserver/raft.go and the raft library.

mod barrier;
mod coalesce_commits;
mod disk_watch;
mod diverged;
mod empty_log;
pub mod entry;
mod failure;
mod forward;
mod inbound;
mod initial_state;
mod leadership;
mod lease_read;
mod log_cutoff;
pub mod log_store;
pub mod members;
pub mod node;
pub mod observe;
pub mod open;
mod options;
mod purge;
mod receive;
pub(crate) mod snapshot;
pub mod state_machine;
mod status;
#[cfg(test)]
mod tests;
mod transfer;
pub mod transport;
mod wire;

pub use disk_watch::DiskFault;
pub use entry::{Nodes, PeerNode};
pub use failure::{End, ProposeError, StartError};
pub use node::RaftNode;
pub use options::RaftOptions;
pub use status::RaftStatus;
