//! Tests clusters of the real binary on loopback: bootstrap, failover, membership and catch-up.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod administrator;
mod archive;
mod auth;
#[path = "../common/authority.rs"]
mod authority;
#[path = "../common/binary.rs"]
mod binary;
mod broken_links;
mod corrupt;
mod doctor;
mod failover;
mod fair_share;
mod far_apart;
mod forced;
mod forgotten_term;
mod harness;
mod inbound;
mod large_requests;
mod live_copy;
mod lost_disk;
mod membership;
mod mismatch;
mod moves;
mod no_majority;
mod not_ready;
mod origins;
mod peer_port;
mod relay;
mod reminders;
mod replication;
mod restored;
mod rolling;
mod snapshot_restart;
mod stalls;
mod stops;
mod storage_suite;
mod supervision;
mod tls;
mod tls_migration;
mod unreadable;
