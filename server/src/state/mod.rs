//! What a committed command does, and the state that it changes.
//!
//! - `apply` executes the commands. It is deterministic, so that equal logs give equal data.
//! - `auth`, `lease` and `cluster` hold the users, the leases and the member list.
//! - `watch` delivers the resulting events, and `insight` counts and reports the writes.
//! - `defrag` decides when this member rewrites its database.
//!
//! Nothing here knows of Raft or of other members' connections. The keys themselves are in
//! `ballast_storage`.

pub mod apply;
pub(crate) mod auth;
pub mod cluster;
pub(crate) mod defrag;
pub(crate) mod insight;
pub mod lease;
pub mod watch;
