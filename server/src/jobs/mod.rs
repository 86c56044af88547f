//! Background loops that need the whole member. `node.rs` starts them; each ends with its token.

pub mod cluster_version;
