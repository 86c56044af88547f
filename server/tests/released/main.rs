//! Checks that data of released versions opens intact, and that data of newer ones is refused.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod auth;
mod fixture;
mod member;
mod newer;
mod opens;
#[path = "../common/ports.rs"]
mod ports;
mod restore;
