//! Tests clusters of the real binary on loopback: bootstrap, failover, membership and catch-up.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

#[path = "../common/authority.rs"]
mod authority;
mod corrupt;
mod failover;
mod forced;
#[path = "../common/get.rs"]
mod get;
mod harness;
mod lost_disk;
mod membership;
mod no_majority;
#[path = "../common/ports.rs"]
mod ports;
mod replication;
mod rolling;
mod tls;
