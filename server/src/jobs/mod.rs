//! Background loops that need the whole member. `node` starts and cancels them.

pub(crate) mod auth;
pub(crate) mod auto_compaction;
pub(crate) mod cluster_version;
pub(crate) mod corruption_check;
pub mod lease_expiry;
pub(crate) mod losses;
pub mod membership;
pub(crate) mod reminders;
pub(crate) mod sampling;
pub(crate) mod slowness;
