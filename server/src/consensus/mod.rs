//! How members find each other and agree on one log.
//!
//! - `replica` loads the replicated state, and `bootstrap` determines the member's identity.
//! - `raft` replicates commands, and is the only folder that imports openraft.
//! - `peer` keeps the connections to the other members.
//! - `spool` keeps a slow reader of a snapshot from delaying a compaction.
//!
//! What a committed command does belongs in `state`.

pub mod bootstrap;
pub mod peer;
pub mod raft;
pub mod replica;
pub(crate) mod spool;
