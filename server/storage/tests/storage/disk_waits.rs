//! Which reads the store reports as waits for the disk.

use std::cell::Cell;
use std::time::Duration;

use ballast_storage::backend::EngineKind;
use ballast_storage::disk_waits::wrap_with;
use ballast_storage::mvcc::{Store, StoreOptions};
use ballast_storage::{LogPosition, Revision};

thread_local! {
    static READS: Cell<u32> = const { Cell::new(0) };
}

#[test]
fn only_reads_from_the_engine_are_wrapped() {
    wrap_with(|read| {
        READS.set(READS.get() + 1);
        read();
    });
    let dir = tempfile::tempdir().unwrap();
    let options = StoreOptions {
        dir: dir.path().join("db"),
        engine: EngineKind::Redb,
        value_cache_bytes: 1 << 20,
        engine_cache_bytes: 1 << 20,
        compaction_batch_limit: 1000,
        compaction_sleep: Duration::ZERO,
        batch_interval: Duration::ZERO,
        batch_limit: 1000,
    };
    let is_wrapped = |read: &dyn Fn() -> bool| {
        READS.set(0);
        assert!(read(), "the record is found");
        READS.get() > 0
    };
    let wrapped_reads = |store: &Store| {
        let record = || store.view().record(Revision::new(2, 0)).unwrap().is_some();
        let events = || store.view().events(2, usize::MAX).unwrap().0.len() == 1;
        [is_wrapped(&record), is_wrapped(&events)]
    };
    let store = Store::open(options.clone()).unwrap();
    store.set_log_synced(1);
    let mut txn = store.begin(LogPosition { term: 1, index: 1 });
    txn.put("k".into(), "v".into(), 0).unwrap();
    drop(txn.commit());
    assert_eq!(wrapped_reads(&store), [false, false]);
    store.close().unwrap();
    drop(store);
    assert_eq!(wrapped_reads(&Store::open(options).unwrap()), [true, true]);
}
