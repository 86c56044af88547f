//! Tests when a write that finds no room waits, and what a run says about the engine's overhead.

use std::pin::pin;

use ballast_storage::LogPosition;
use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::{SnapshotStream, StoreOptions, WriteTxn};
use ballast_testkit::wait::{TIMEOUT, eventually};
use tokio::time::timeout;

use super::*;

const VALUE_BYTES: usize = 64 << 10;
const VALUES: usize = 64;
/// A little less than all values take.
const QUOTA: u64 = ((VALUES - 2) * VALUE_BYTES) as u64;
/// Many polls, and far more than a refusal takes.
const A_WHILE: Duration = Duration::from_millis(300);

pub(crate) fn open(dir: &tempfile::TempDir) -> Arc<Store> {
    let options = StoreOptions {
        dir: dir.path().join("db"),
        engine: EngineKind::default(),
        value_cache_bytes: 0,
        engine_cache_bytes: 1 << 20,
        compaction_batch_limit: 1000,
        compaction_sleep: Duration::ZERO,
        batch_interval: Duration::from_millis(1),
        batch_limit: 1000,
    };
    let store = Store::open(options).unwrap();
    store.set_log_synced(u64::MAX);
    store
}

fn begin(store: &Store) -> WriteTxn<'_> {
    let index = store.applied().index + 1;
    store.begin(LogPosition { term: 1, index })
}

/// Fills a store with the history of one key, and compacts the oldest `garbage` values while a
/// snapshot holds them.
fn held_compaction(dir: &tempfile::TempDir, garbage: usize) -> (Arc<Defragmenter>, SnapshotStream) {
    let store = open(dir);
    for _ in 0..VALUES {
        let mut value = vec![0_u8; VALUE_BYTES];
        rand::fill(&mut value[..]);
        let mut txn = begin(&store);
        txn.put("key".into(), value.into(), 0).unwrap();
        txn.commit();
    }
    store.flush().unwrap();

    let snapshot = store.snapshot(&|| true).unwrap().unwrap();
    let mut txn = begin(&store);
    txn.compact(2 + i64::try_from(garbage).unwrap()).unwrap();
    txn.commit();
    (Arc::new(Defragmenter::new(store, Some(QUOTA))), snapshot)
}

/// Asserts that `wait` lasts for as long as `obstacle` exists, and no longer.
async fn assert_waits_for<T>(obstacle: T, wait: impl Future<Output = ()>) {
    let mut wait = pin!(wait);
    assert!(timeout(A_WHILE, &mut wait).await.is_err());
    drop(obstacle);
    timeout(TIMEOUT, wait).await.unwrap();
}

#[tokio::test]
async fn a_write_waits_for_the_garbage_that_a_snapshot_holds() {
    let dir = tempfile::tempdir().unwrap();
    let (defragmenter, snapshot) = held_compaction(&dir, VALUES - 1);

    assert_waits_for(snapshot, defragmenter.make_room(QUOTA, 1)).await;
    assert!(defragmenter.store.sizes().allocated < QUOTA);
}

#[tokio::test]
async fn a_write_at_the_limit_of_uncompressed_data_waits_for_held_garbage_too() {
    let dir = tempfile::tempdir().unwrap();
    let (defragmenter, snapshot) = held_compaction(&dir, VALUES - 1);

    assert_waits_for(snapshot, defragmenter.wait_for_less_data(QUOTA)).await;
    assert!(defragmenter.store.data_bytes() < QUOTA);
}

#[tokio::test]
async fn a_write_does_not_wait_for_held_garbage_that_would_make_no_room() {
    let dir = tempfile::tempdir().unwrap();
    let (defragmenter, _snapshot) = held_compaction(&dir, 1);

    let waits = async {
        defragmenter.wait_for_less_data(QUOTA).await;
        defragmenter.make_room(QUOTA, 1).await;
    };
    timeout(TIMEOUT, waits).await.unwrap();
    assert!(defragmenter.store.is_compacting());
}

#[tokio::test]
async fn a_write_whose_defragmentation_fails_beside_a_snapshots_file_waits_for_that_file() {
    let dir = tempfile::tempdir().unwrap();
    let (defragmenter, snapshot) = held_compaction(&dir, VALUES - 1);
    drop(snapshot);
    let store = &defragmenter.store;
    eventually("the compaction's end", || async {
        (!store.is_compacting()).then_some(())
    })
    .await;

    // A folder in its way fails the switch to the copy, as a full disk would.
    let in_the_way = store.database_path().with_file_name("CURRENT.new");
    std::fs::create_dir(in_the_way).unwrap();
    let quota = store.sizes().allocated;

    assert_waits_for(store.lend_disk(), defragmenter.make_room(quota, 1)).await;
    assert!(defragmenter.finished().unwrap().outcome.is_err());
}

#[test]
fn space_freed_by_a_concurrent_compaction_is_not_overhead() {
    let mut last = LastRun::default();
    for (in_use, overlapped_compaction) in [(10 << 20, false), (1 << 20, true)] {
        last.measure_overhead(&DefragReport {
            before: Sizes::default(),
            after: Sizes {
                allocated: 11 << 20,
                in_use,
            },
            from: EngineKind::Redb,
            to: EngineKind::Redb,
            took: Duration::ZERO,
            overlapped_compaction,
        });
        assert_eq!(last.permille, Some(1_100));
    }
}
