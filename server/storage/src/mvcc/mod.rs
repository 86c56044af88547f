//! The multi-version key space: put, range and delete, with a new revision for every change.
//!
//! There is one writer ([`Store::begin`]). Each applied entry publishes an immutable [`View`], so
//! readers never wait for the writer.
//!
//! etcd: server/storage/mvcc.

mod bulk_load;
mod changes;
mod compact;
mod completeness;
mod cursor;
mod defrag;
mod fetch;
mod garbage;
mod hash;
mod hold;
mod install;
pub mod key_index;
mod pacing;
mod pages;
mod read;
mod rebuild;
mod recover;
pub mod restore;
mod scrub;
mod small;
pub mod snapshot;
mod sorted;
pub mod store;
mod sweep;
#[cfg(test)]
mod testing;
pub mod tree;
pub mod usage;
mod values;
mod write;

pub use crate::schema::FORMAT_VERSION;
pub use changes::Changes;
pub use cursor::{Cursor, DATA_TABLES, Pin, Row};
pub use garbage::Garbage;
pub use pacing::{DiskLoan, Hurry};
pub use pages::{PageStream, Pages};
pub use read::is_worth_caching;
pub use restore::{RestoreOptions, RestoreReport, restore, restore_with_progress};
pub use snapshot::SnapshotStream;
pub use store::{
    Committed, Compaction, DefragPhase, DefragProgress, DefragReport, Event, EventKind, HashKv,
    IncomingSnapshot, InstallOptions, Pace, RangeOptions, RangeResult, Sizes, Span, Store,
    StoreOptions, Touched, View, WriteTxn,
};
pub use values::RECENT_BYTES_MAX;
