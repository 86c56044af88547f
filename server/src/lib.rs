//! The Ballast server: etcd's v3 API over openraft and the MVCC store.
//!
//! A put passes through `rpc -> context -> raft -> apply -> storage`, and its events reach clients
//! through `watch`. ARCHITECTURE.md draws the layers, and `tests/tidy` enforces them.
//!
//! A module is public only if the binary or a test uses it, so that the compiler finds dead code.

pub mod apply;
mod archive;
mod audit;
mod auth;
pub mod bootstrap;
pub mod caller;
pub mod cli;
mod client;
mod clock;
mod cluster;
mod command;
pub mod config;
pub mod context;
mod data_dir;
mod defrag;
mod fatal;
mod gateway;
mod http;
mod insight;
pub mod jobs;
pub mod lease;
mod logging;
mod metrics;
mod migrate;
pub mod net;
mod node;
mod offline;
pub mod peer;
mod progress;
pub mod raft;
pub mod replica;
pub mod rpc;
mod serve;
mod signals;
mod spans;
mod spool;
mod tasks;
mod test_seams;
mod threads;
pub mod tls;
mod version;
pub mod watch;
