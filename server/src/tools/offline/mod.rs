//! Works on data that no server has open: a stopped member's, a new member's, or a snapshot file.
//!
//! Not here: arguments and output (`cli/`), and the data of other stores (`migrate/`).

pub(crate) mod check;
pub(crate) mod database;
pub(crate) mod defrag;
pub(crate) mod rebuild;
pub(crate) mod replay;
pub(crate) mod snapshot_file;
pub(crate) mod staging;
pub(crate) mod stopped;
pub(crate) mod syncs;
pub(crate) mod target;
