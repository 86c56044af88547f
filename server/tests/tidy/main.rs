//! Checks the rules of the source tree that the compiler cannot: layers, style, links and names.
//!
//! It needs only std, so `rustc --test --edition 2024 tests/tidy/main.rs` builds it in seconds.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod banned;
mod case_numbers;
mod circles;
mod floor;
mod layers;
mod links;
mod log_messages;
mod paths;
mod planted;
mod source;
mod style;
