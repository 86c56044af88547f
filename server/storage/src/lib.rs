//! Stores a replica's state: the write-ahead log, the MVCC key space and the engine below it.
//!
//!     apply --> mvcc::Store --(batches)--> committer --> backend (redb)
//!                   |                                       ^
//!                   +--- reads: index, value cache, overlay +
//!     raft/log_store --> wal
//!
//! Promises: this crate knows neither Raft nor gRPC (invariant 1). A batch carries the position of
//! its last log entry, so replay after a crash is a no-op (invariant 3).
//!
//! Not here: what a request means (`server/src/state/apply`), request validation
//! (`server/src/serve/rpc`).
//!
//! etcd: server/storage.

pub mod activity;
pub mod backend;
pub mod background;
pub mod bolt;
pub mod check;
pub mod clock;
pub mod committer;
pub mod dirs;
pub mod disk_waits;
pub mod error;
mod files;
mod history;
mod index_file;
pub mod invariant;
pub mod lock;
pub mod mvcc;
pub mod observer;
pub mod proc_file;
mod record;
mod revision;
pub mod runner;
pub mod schema;
pub mod space;
mod sums;
mod unsynced;
pub mod wal;

pub use error::{MvccError, ReadError, StorageError};
pub use revision::Revision;

/// An entry's position in the replicated log. Index 0 means "before the first entry".
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogPosition {
    pub term: u64,
    pub index: u64,
}
