//! Defragments a stopped member's database, optionally into another engine.
//!
//! Promises: a directory that is in use or has no database is refused. A crash leaves the old
//! database or the new one.
//!
//! Not here: the rewrite itself (`ballast_storage`), and online defragmentation (`defrag/` at the
//! crate's root).
//!
//! etcd: etcdutl/etcdutl/defrag_command.go.

use std::path::Path;
use std::time::Duration;

use ballast_storage::StorageError;
use ballast_storage::backend::EngineKind;
use ballast_storage::backend::current;
use ballast_storage::mvcc::{DefragReport, Pace, Store, StoreOptions};

use crate::config::data_dir::{DataDir, DataDirError};
use crate::config::memory;
use crate::config::nesting;

/// The old and the new database each have a cache, of at most this fraction of the memory limit.
const ENGINE_CACHE_DIVISOR: u64 = 32;
const ENGINE_CACHE_BYTES_MAX: u64 = 64 << 20;

#[derive(Debug, thiserror::Error)]
pub(crate) enum DefragError {
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// `transparent` would hide this cause from the advice for a full disk.
    #[error("{0}")]
    Storage(#[from] StorageError),
    #[error("no database found")]
    NoDatabase,
}

pub(crate) fn defragment(
    dir: &Path,
    engine: Option<EngineKind>,
) -> Result<DefragReport, DefragError> {
    nesting::check_before_reading(dir)?;
    if !dir.join("member/db/CURRENT").exists() {
        return Err(DefragError::NoDatabase);
    }
    let data_dir = DataDir::open(dir, None)?;
    let engine = engine.unwrap_or(current::find(&data_dir.db)?.0);
    let store = Store::open(StoreOptions {
        dir: data_dir.db.clone(),
        engine,
        value_cache_bytes: 0,
        engine_cache_bytes: (memory::limit() / ENGINE_CACHE_DIVISOR).min(ENGINE_CACHE_BYTES_MAX),
        compaction_batch_limit: 1_000,
        compaction_sleep: Duration::ZERO,
        batch_interval: Duration::ZERO,
        batch_limit: 1,
    })?;
    let report = store.defragment(Pace::Urgent)?;
    store.close()?;
    Ok(report)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_without_a_database_is_left_as_it_is() {
        let dir = tempfile::tempdir().unwrap();
        let error = defragment(dir.path(), None).unwrap_err();
        assert_eq!(error.to_string(), "no database found");
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
    }
}
