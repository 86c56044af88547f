//! Helpers for unit tests that need the store's internals.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use crate::LogPosition;
use crate::backend::EngineKind;
use crate::mvcc::{Store, StoreOptions};

pub(super) fn options(dir: &Path) -> StoreOptions {
    StoreOptions {
        dir: dir.to_owned(),
        engine: EngineKind::Redb,
        value_cache_bytes: 1 << 20,
        engine_cache_bytes: 1 << 20,
        compaction_batch_limit: 10,
        compaction_sleep: Duration::ZERO,
        batch_interval: Duration::from_millis(5),
        batch_limit: 1000,
    }
}

pub(super) fn open(dir: &Path) -> Arc<Store> {
    let store = Store::open(options(dir)).unwrap();
    store.set_log_synced(u64::MAX);
    store
}

/// The log position of the next entry.
pub(super) fn next(store: &Store) -> LogPosition {
    let index = store.applied().index + 1;
    LogPosition { term: 1, index }
}

pub(super) fn put(store: &Store, key: &str, value: impl Into<bytes::Bytes>) {
    let mut txn = store.begin(next(store));
    txn.put(key.to_owned().into(), value.into(), 0).unwrap();
    txn.commit();
}
