//! Background loops that need the whole member. `node` starts them, and drops them when the
//! member stops. One that must first finish its work takes the token of that stop instead.

pub(crate) mod auth;
pub(crate) mod auto_compaction;
pub(crate) mod cluster_version;
pub(crate) mod corruption_check;
pub(crate) mod lease_expiry;
pub(crate) mod losses;
pub(crate) mod membership;
pub(crate) mod reminders;
pub(crate) mod sampling;
pub(crate) mod slowness;
