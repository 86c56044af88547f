//! Background loops that need the whole member. `node.rs` starts and cancels them.

pub mod auth;
pub mod auto_compaction;
pub mod cluster_version;
pub mod corruption_check;
pub mod lease_expiry;
pub mod membership;
