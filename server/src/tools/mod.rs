//! What the `ballast` command does besides running a member. No member uses any of it.
//!
//! - `archive` copies a running store into an archive, and rebuilds a store from one.
//! - `migrate` moves data between Ballast and etcd.
//! - `offline` works on data that no server has open.
//!
//! The first two build on `offline`, and not on each other. All arguments and output are in `cli`.

pub(crate) mod archive;
pub(crate) mod migrate;
pub(crate) mod offline;
