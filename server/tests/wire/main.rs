//! Tests one member, run as the real binary, through its network interface.
//!
//! A test of a bug that was reported in another project cites the report.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod abuse;
mod auth;
#[path = "../common/authority.rs"]
mod authority;
#[path = "../common/binary.rs"]
mod binary;
mod clients;
mod commands;
mod compaction;
mod config;
mod connection;
mod defrag;
mod discovery;
mod effects;
mod frozen;
mod fuzz;
mod gateway;
mod harness;
mod http;
mod insight;
mod kv;
mod lease;
mod locks;
mod maintenance;
mod memory;
mod observe;
mod offline;
mod old_flags;
mod outputs;
mod pieces;
mod prefix_quota;
mod process;
mod progress;
mod quota;
mod security;
mod spans;
mod threads;
mod tls;
mod tools;
mod txn;
mod watch;
