//! Background loops that need the whole member. `node.rs` starts them; each ends with its token.

pub mod auto_compaction;
pub mod cluster_version;
pub mod corruption_check;
pub mod lease_expiry;
pub mod membership;
