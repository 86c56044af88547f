//! Data across releases: what a released version wrote opens whole, and what a newer one wrote is refused.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod auth;
mod fixture;
mod member;
mod newer;
mod opens;
#[path = "../common/ports.rs"]
mod ports;
mod restore;
