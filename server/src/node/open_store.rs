//! Opens the database as the flags ask, and defragments it first if they ask for that.

use std::path::Path;
use std::sync::Arc;

use ballast_storage::StorageError;
use ballast_storage::mvcc::{Pace, Store, StoreOptions};
use ballast_storage::runner::Runner;

use super::StartError;
use crate::config::Config;
use crate::runtime::tasks::blocking;
use crate::telemetry::metrics;

pub(crate) async fn open_store(
    config: &Config,
    db: &Path,
    runner: Arc<dyn Runner>,
) -> Result<Arc<Store>, StartError> {
    let options = StoreOptions {
        dir: db.to_owned(),
        engine: config.storage_engine,
        value_cache_bytes: config.memory.value_cache,
        engine_cache_bytes: config.memory.engine_cache(),
        compaction_batch_limit: config.compaction_batch_limit,
        compaction_sleep: config.compaction_sleep,
        batch_interval: config.batch_interval,
        batch_limit: config.batch_limit,
    };
    let freed_min = config.bootstrap_defrag_bytes;
    let store = blocking(move || {
        let store = Store::open_on(options, &*runner)?;
        if let Some(freed_min) = freed_min {
            defragment_first(&store, freed_min)?;
        }
        Ok::<_, StorageError>(store)
    })
    .await
    .map_err(|error| StartError::Stopped(error.to_string()))??;
    store.limit_pending(config.memory.pending_writes());
    store.limit_recent(config.memory.recent_writes());
    if config.adapts_compactions {
        store.adapt_compactions();
    }
    store.set_observer(Arc::new(metrics::disk::StoreMetrics));
    Ok(store)
}

/// Applies `--bootstrap-defrag-threshold-megabytes`, before any client is served.
fn defragment_first(store: &Store, freed_min: u64) -> Result<(), StorageError> {
    let sizes = store.sizes();
    let free = sizes.allocated.saturating_sub(sizes.in_use);
    if free < freed_min {
        tracing::info!(
            current_db_size_bytes = sizes.allocated,
            current_db_size_in_use_bytes = sizes.in_use,
            defrag_threshold_bytes = freed_min,
            "skipping defragmentation"
        );
        return Ok(());
    }
    let report = match store.defragment(Pace::Urgent) {
        Err(error @ StorageError::NoRoom { .. }) => {
            // The database is unchanged, so the member can still start.
            tracing::warn!(error = %error, "failed to defragment");
            return Ok(());
        }
        done => done?,
    };
    tracing::info!(
        size_before = report.before.allocated,
        size_after = report.after.allocated,
        took = ?report.took,
        "defragmented the database before serving"
    );
    Ok(())
}
