//! The Ballast server: etcd's v3 API over openraft and the MVCC store.
//!
//! Each folder is a layer, and uses only the layers below it:
//!
//! ```text
//! cli  tools  node  serve  jobs  request  consensus  state
//! verdict  client  config  telemetry  command  transport  runtime
//! ```
//!
//! A put passes through `serve`, `request`, `consensus` and `state` into the storage crate.
//! ARCHITECTURE.md follows it file by file, and `tests/tidy` enforces the order.
//!
//! A module is public only if the binary or a test uses it, so that the compiler finds dead code.

pub mod cli;
mod client;
mod command;
pub mod config;
pub mod consensus;
mod jobs;
pub mod node;
pub mod request;
mod runtime;
pub mod serve;
pub mod state;
mod telemetry;
mod tools;
pub mod transport;
mod verdict;

// The simulation has no `cli` to call this.
pub use runtime::fatal::exit_on_broken_invariant;
