//! Storage errors: deterministic results that all replicas share, and failures that stop the node.
//!
//! Not here: unavailability, which belongs to the Raft layer.

use std::fmt::Display;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};

/// A deterministic error: part of the applied result, and the same on all replicas.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MvccError {
    #[error("required revision has been compacted")]
    Compacted { compact_revision: i64 },
    #[error("required revision is a future revision")]
    FutureRevision { current: i64 },
}

/// The disk or its data cannot be trusted. The node stops; this never becomes a gRPC response.
#[derive(Debug, thiserror::Error)]
pub enum StorageError {
    #[error("{op} {path}: {source}{}", remedy(op, source))]
    Io {
        op: &'static str,
        path: PathBuf,
        source: std::io::Error,
    },
    #[error("engine {op} in {path}: {detail}")]
    Engine {
        op: &'static str,
        path: PathBuf,
        detail: String,
        cause: Cause,
    },
    #[error("{path} is damaged at byte {offset}: {what}")]
    Damaged {
        path: PathBuf,
        offset: u64,
        what: String,
    },
    /// A record in the engine is invalid or missing.
    #[error("{path} is damaged: record {record}: {what}")]
    DamagedRecord {
        path: PathBuf,
        record: String,
        what: String,
    },
    /// The disk has too little free space. Nothing was changed.
    #[error("{path}: {available} bytes are free on its disk, and {needed} are needed")]
    NoRoom {
        path: PathBuf,
        needed: u64,
        available: u64,
    },
    /// The storage has already failed or been closed.
    #[error("storage stopped: {first}")]
    Stopped { first: String },
    /// The data is intact but must not be used; `why` says what to do.
    #[error("refusing {path}: {why}")]
    Refused { path: PathBuf, why: String },
}

/// What to add to the system's error if the volume itself is unfit: advice, or nothing.
pub fn remedy(op: &str, error: &std::io::Error) -> &'static str {
    match error.kind() {
        ErrorKind::ReadOnlyFilesystem => {
            "; if the kernel made the volume read-only after an error (see dmesg), copy the data elsewhere before you repair it; otherwise mount it for writing"
        }
        ErrorKind::InvalidInput | ErrorKind::Unsupported if op == "sync" => {
            "; this file system cannot sync, so a power cut would lose data: move the directory to a local one, such as ext4 or XFS"
        }
        ErrorKind::StorageFull | ErrorKind::QuotaExceeded if op == "allocate" => {
            "; the write-ahead log usually takes up to 384 MiB: free some space, or enlarge the volume"
        }
        _ => "",
    }
}

/// What is known about the cause of a [`StorageError`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The data was read, and is invalid.
    Damage,
    DiskFull,
    /// The data may be intact.
    Other,
}

impl Cause {
    pub fn of_io(error: &std::io::Error) -> Self {
        match error.kind() {
            ErrorKind::StorageFull | ErrorKind::QuotaExceeded => Self::DiskFull,
            _ => Self::Other,
        }
    }
}

impl StorageError {
    pub fn cause(&self) -> Cause {
        match self {
            Self::Io { source, .. } => Cause::of_io(source),
            Self::Engine { cause, .. } => *cause,
            Self::Damaged { .. } | Self::DamagedRecord { .. } => Cause::Damage,
            Self::NoRoom { .. } => Cause::DiskFull,
            Self::Stopped { .. } | Self::Refused { .. } => Cause::Other,
        }
    }

    pub(crate) fn engine(
        op: &'static str,
        path: &Path,
        cause: Cause,
        detail: &dyn Display,
    ) -> Self {
        Self::Engine {
            op,
            path: path.to_owned(),
            detail: detail.to_string(),
            cause,
        }
    }

    /// The error for a file that contains `what`, which only a newer release writes.
    pub(crate) fn newer(path: &Path, what: &str) -> Self {
        Self::Refused {
            path: path.to_owned(),
            why: format!(
                "it has {what}, which this release does not know: a newer release wrote it; start that release"
            ),
        }
    }

    pub fn io(op: &'static str, path: &Path, source: std::io::Error) -> Self {
        Self::Io {
            op,
            path: path.to_owned(),
            source,
        }
    }
}

/// The ways a read can fail.
#[derive(Debug, thiserror::Error)]
pub enum ReadError {
    #[error(transparent)]
    Mvcc(#[from] MvccError),
    #[error(transparent)]
    Storage(#[from] StorageError),
    /// The result would exceed [`crate::mvcc::RangeOptions::bytes_max`].
    #[error("the range holds {bytes} bytes")]
    TooLarge { bytes: u64 },
}
