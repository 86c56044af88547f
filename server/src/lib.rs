//! The Ballast server: etcd's v3 API over openraft and the MVCC store.
//!
//! A put passes through `rpc -> context -> raft -> apply -> storage`, and its events reach clients
//! through `watch`. ARCHITECTURE.md draws the layers, and `tests/tidy` enforces them.

pub mod apply;
pub mod audit;
pub mod auth;
pub mod bootstrap;
pub mod caller;
pub mod cli;
mod client;
pub mod clock;
pub mod cluster;
pub mod command;
pub mod config;
pub mod context;
pub mod data_dir;
pub mod defrag;
pub mod fatal;
pub mod gateway;
pub mod http;
pub mod insight;
pub mod jobs;
pub mod lease;
pub mod logging;
pub mod metrics;
mod migrate;
pub mod net;
pub mod node;
mod offline;
pub mod peer;
pub mod raft;
pub mod replica;
pub mod rpc;
pub mod serve;
mod signals;
pub mod spans;
pub mod spool;
pub mod tasks;
pub mod test_seams;
pub mod text_file;
pub mod tls;
pub mod version;
pub mod watch;
