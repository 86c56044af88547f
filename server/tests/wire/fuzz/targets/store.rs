//! Fills the small store from which the seeds of snapshots and of index files come.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use ballast_api::leasepb::Lease;
use ballast_storage::LogPosition;
use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::{Store, StoreOptions};
use ballast_storage::schema::Table;
use prost::Message as _;

pub(super) fn open(dir: &Path) -> Arc<Store> {
    let opened = Store::open(StoreOptions {
        dir: dir.to_owned(),
        engine: EngineKind::Redb,
        value_cache_bytes: 1 << 16,
        engine_cache_bytes: 1 << 20,
        compaction_batch_limit: 1000,
        compaction_sleep: Duration::ZERO,
        batch_interval: Duration::from_millis(5),
        batch_limit: 1000,
    });
    let store = opened.unwrap();
    store.set_log_synced(u64::MAX);
    store
}

/// Opens a new store with a lease, several versions of keys, a deletion and a compaction.
pub(super) fn filled(dir: &Path, value_bytes: usize) -> Arc<Store> {
    let store = open(dir);
    let begin = || {
        let index = store.applied().index + 1;
        store.begin(LogPosition { term: 1, index })
    };
    let lease = Lease {
        id: 1,
        ttl: 600,
        ..Lease::default()
    };

    let mut txn = begin();
    txn.table_put(
        Table::Lease,
        &lease.id.to_be_bytes(),
        lease.encode_to_vec().into(),
    );
    txn.commit();
    for _ in 0..3 {
        let mut txn = begin();
        txn.put("a".into(), vec![0; value_bytes].into(), 0).unwrap();
        txn.put("b".into(), "value".into(), lease.id).unwrap();
        txn.commit();
    }
    let mut txn = begin();
    txn.delete_range(b"a", b"").unwrap();
    txn.commit();

    let mut txn = begin();
    let compaction = txn.compact(3).unwrap();
    txn.commit();
    compaction.wait().unwrap();
    store
}
