//! Runs readers, a writer, compactions and defragmentations concurrently.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::{Pace, RangeOptions, Store, StoreOptions};
use ballast_storage::{LogPosition, MvccError, ReadError};

const KEYS: usize = 50;
const ENTRIES: u64 = 800;

/// Each entry writes one value to all keys of a group, so at any revision a group is complete and
/// uniform.
fn write(store: &Store) {
    for index in 1..=ENTRIES {
        let mut txn = store.begin(LogPosition { term: 1, index });
        let group = index % 5;
        for i in 0..KEYS {
            txn.put(
                format!("g{group}/{i:03}").into(),
                index.to_string().into(),
                0,
            )
            .unwrap();
        }
        if index % 100 == 0 {
            let _ = txn.compact(txn.revision() - 20);
        }
        txn.commit();
        store.set_log_synced(index);
    }
}

fn read(store: &Store, stop: &AtomicBool, back: i64) -> u64 {
    let mut reads = 0;
    while !stop.load(Ordering::Relaxed) {
        let view = store.view();
        let head = view.revision();
        if head < 100 {
            continue;
        }
        let revision = if back == 0 { 0 } else { head - back };
        let options = RangeOptions {
            revision,
            ..RangeOptions::default()
        };
        for group in 0..5 {
            let (from, to) = (format!("g{group}/"), format!("g{group}0"));
            match view.range(from.as_bytes(), to.as_bytes(), &options) {
                Ok(result) => {
                    assert_eq!(
                        result.kvs.len(),
                        KEYS,
                        "group {group} at {revision} of {head}"
                    );
                    assert!(result.kvs.iter().all(|kv| kv.value == result.kvs[0].value));
                    assert!(revision == 0 || result.kvs[0].mod_revision <= revision);
                }
                Err(ReadError::Mvcc(MvccError::Compacted { .. })) if revision > 0 => {}
                Err(error) => panic!("group {group} at {revision} of {head}: {error}"),
            }
        }
        reads += 1;
    }
    reads
}

/// Follows the events like a watcher, and checks that every revision is complete.
fn follow(store: &Store, stop: &AtomicBool) -> u64 {
    let mut seen = 0;
    let mut next = 2;
    while !stop.load(Ordering::Relaxed) {
        let view = store.view();
        match view.events(next, 10_000) {
            Ok((events, further)) => {
                for chunk in events.chunks(KEYS) {
                    assert_eq!(chunk.len(), KEYS);
                    assert!(chunk.iter().all(|event| event.kv.mod_revision == next));
                    next += 1;
                }
                assert_eq!(further, next);
                seen += events.len() as u64;
            }
            Err(ReadError::Mvcc(MvccError::Compacted { compact_revision })) => {
                next = compact_revision;
            }
            Err(error) => panic!("events from {next}: {error}"),
        }
        // Skip the compact revision: only each key's newest record is guaranteed to exist there.
        if view.compact_revision() == next {
            next += 1;
        }
    }
    seen
}

fn reads_stay_consistent_during_compaction_and_defragmentation(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreOptions {
        dir: dir.path().to_owned(),
        engine: kind,
        value_cache_bytes: 0, // so that reads go to the overlay and the engine
        engine_cache_bytes: 4 << 20,
        compaction_batch_limit: 200,
        compaction_sleep: Duration::from_micros(100),
        batch_interval: Duration::from_millis(1),
        batch_limit: 500,
    })
    .unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    std::thread::scope(|scope| {
        let stop = &stop;
        let store = &store;
        let readers: Vec<_> = [0, 5, 60]
            .map(|back| scope.spawn(move || read(store, stop, back)))
            .into();
        let follower = scope.spawn(move || follow(store, stop));
        let defragmenter = scope.spawn(move || {
            while !stop.load(Ordering::Relaxed) {
                store.defragment(Pace::Background).unwrap();
                store.hash_kv(0).unwrap();
            }
        });
        write(store);
        stop.store(true, Ordering::Relaxed);
        for reader in readers {
            assert!(reader.join().unwrap() > 0);
        }
        follower.join().unwrap();
        defragmenter.join().unwrap();
    });
    assert!(store.failure().is_none());
    store.close().unwrap();
}

on_each_engine!(reads_stay_consistent_during_compaction_and_defragmentation,);
