//! Tests that an open takes from the index file what it can, and gets the index of a full read.

use std::fs;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use rand::prelude::*;

use super::*;
use crate::backend::{Batch, EngineKind};
use crate::mvcc::key_index::Record;
use crate::mvcc::scrub::CHECKED_AT_OPEN_BYTES_MAX;
use crate::mvcc::testing::{next, options, put};
use crate::mvcc::{Pace, Store, StoreOptions};

fn open(dir: &Path) -> Arc<Store> {
    let store = Store::open(StoreOptions {
        compaction_batch_limit: 1000,
        compaction_sleep: Duration::from_micros(1),
        ..options(dir)
    });
    let store = store.unwrap();
    store.set_log_synced(u64::MAX);
    store
}

fn index_path(dir: &Path) -> PathBuf {
    current::index_path(&current::find(dir).unwrap().1)
}

fn contents(index: &Rebuilt) -> Vec<(Vec<u8>, i64, Vec<Record>)> {
    let keys = index.tree.from(b"");
    keys.map(|(key, index)| (key.to_vec(), index.lease(), index.records()))
        .collect()
}

/// Rebuilds the index of a closed database, and compares it with that of a full read. Returns the
/// last record that came from the index file.
fn listed(dir: &Path) -> Option<Revision> {
    let path = current::find(dir).unwrap().1;
    let engine = EngineKind::Redb.peek(&path).unwrap().unwrap();
    let mut small = Tally::default();
    for table in Table::SMALL {
        let prefix = table.prefix();
        small.add_all(&engine.scan(&[prefix], &[prefix + 1], usize::MAX).unwrap());
    }
    let throttle = &mut Throttle::default();
    let quick = rebuild(&*engine, &path, small, throttle).unwrap();
    let full = build(&*engine, &path, None, throttle).unwrap();
    assert_eq!(contents(&quick), contents(&full));
    quick.records.listed
}

/// Puts and deletes 2,500 times among 500 keys.
fn churn(store: &Store, random: &mut StdRng) {
    for _ in 0..25 {
        let mut txn = store.begin(next(store));
        for key in rand::seq::index::sample(random, 500, 100) {
            let key = Bytes::from(format!("/registry/things/default/thing-{key}"));
            if random.random_ratio(1, 5) {
                txn.delete_range(&key, b"").unwrap();
            } else {
                let value = vec![7; random.random_range(0..40)];
                txn.put(key, value.into(), random.random_range(0..3))
                    .unwrap();
            }
        }
        txn.commit();
    }
}

fn compact(store: &Store) -> crate::mvcc::Compaction {
    let revision = store.view().revision();
    let mut txn = store.begin(next(store));
    let compaction = txn.compact(revision).unwrap();
    txn.commit();
    compaction
}

#[test]
fn the_file_follows_writes_compactions_defragmentations_and_crashes() {
    let dir = tempfile::tempdir().unwrap();
    let random = &mut StdRng::seed_from_u64(1);
    let mut sizes = Vec::new();
    for round in 0..12 {
        let store = open(dir.path());
        churn(&store, random);
        let compaction = compact(&store);
        if round % 4 == 1 {
            store.defragment(Pace::Urgent).unwrap();
        }
        churn(&store, random);
        store.flush().unwrap();
        if round % 3 == 2 {
            store.abandon();
            assert!(listed(dir.path()).is_some(), "round {round}");
        } else {
            compaction.wait().unwrap();
            let revision = store.view().revision();
            store.close().unwrap();
            assert_eq!(listed(dir.path()).unwrap().main, revision, "round {round}");
        }
        sizes.push(fs::metadata(index_path(dir.path())).unwrap().len());
    }
    // The file would have grown twelvefold if it were never replaced.
    assert!(sizes[10] < 3 * sizes[0], "{sizes:?}");
}

#[test]
fn removals_that_a_crash_undid_are_cut_off() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for _ in 0..4 {
        put(&store, "key", "value");
    }
    store.flush().unwrap();
    let key = |main| record_key(Revision::new(main, 0));
    let mut batch = Batch::default();
    batch.delete(key(2));
    let committer = &store.shared.committer;
    committer.write_now(&batch, false).unwrap();
    committer.index_file().lock().remove(&[&key(3)]);
    committer.index_file().lock().remove(&[&key(4)]);
    store.abandon();
    assert_eq!(listed(dir.path()), Some(Revision::new(5, 0)));
    // Later records must not confirm them.
    let store = open(dir.path());
    put(&store, "key", "value");
    store.close().unwrap();
    assert_eq!(listed(dir.path()), Some(Revision::new(6, 0)));
}

#[test]
fn a_failed_rewrite_keeps_the_file_and_the_next_takes_what_is_appended_meanwhile() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut batch = Batch::default();
    for main in 2..5000 {
        put(&store, "key", "value");
        if main < 4900 {
            batch.delete(record_key(Revision::new(main, 0)));
        }
    }
    store.flush().unwrap();
    let committer = &store.shared.committer;
    committer.write_now(&batch, false).unwrap();
    let (index, path) = (committer.index_file(), index_path(dir.path()));
    let before = fs::read(&path).unwrap();
    crate::index_file::rewrite_if_stale(index, &|_| {
        for file in fs::read_dir(path.parent().unwrap()).unwrap() {
            let file = file.unwrap().path();
            if file.to_string_lossy().ends_with(current::UNPUBLISHED) {
                fs::remove_file(file).unwrap();
            }
        }
        true
    });
    assert_eq!(fs::read(&path).unwrap(), before);
    crate::index_file::rewrite_if_stale(index, &|_| {
        for is_whole_chunk in [true, false] {
            put(&store, "later", "value");
            store.flush().unwrap();
            if is_whole_chunk {
                index.lock().flush();
            }
        }
        true
    });
    assert!(fs::read(&path).unwrap().len() < before.len() / 2);
    let revision = store.view().revision();
    assert!(revision > 5000);
    store.abandon();
    assert_eq!(listed(dir.path()), Some(Revision::new(revision, 0)));
}

#[test]
fn a_missing_cut_flipped_or_foreign_file_gives_the_same_index_and_is_written_again() {
    let (dir, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    for (seed, dir) in [(1, &dir), (2, &other)] {
        let store = open(dir.path());
        for _ in 0..2 {
            churn(&store, &mut StdRng::seed_from_u64(seed));
            if store.view().compact_revision() < 0 {
                compact(&store).wait().unwrap();
            }
        }
        store.close().unwrap();
    }
    let (path, last) = (index_path(dir.path()), listed(dir.path()));
    let whole = fs::read(&path).unwrap();
    let mut variants = vec![None, fs::read(index_path(other.path())).ok()];
    for at in (0..whole.len()).step_by(whole.len() / 7) {
        let mut flipped = whole.clone();
        flipped[at] ^= 1;
        variants.extend([Some(flipped), Some(whole[..at].to_vec())]);
    }
    for variant in variants {
        match &variant {
            Some(bytes) => fs::write(&path, bytes).unwrap(),
            None => fs::remove_file(&path).unwrap(),
        }
        listed(dir.path());
        assert_eq!(fs::read(&path).ok(), variant, "only a start changes it");
        open(dir.path()).close().unwrap();
        assert_eq!(listed(dir.path()), last);
    }
}

#[test]
fn a_file_with_valid_checksums_but_impossible_records_is_ignored() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    put(&store, "key", "old");
    put(&store, "key", "new");
    store.close().unwrap();

    let file = File::open(index_path(dir.path())).unwrap();
    let mut listing = Listing::open(file, u64::MAX, &|_| true).unwrap();
    let entries = listing.next_entries().unwrap().unwrap();
    let (old, new) = (&entries[0], &entries[1]);
    let mut huge = new.clone();
    huge.head.bytes = u32::MAX;

    for forged in [[new, old], [old, old], [old, &huge]] {
        let mut file = IndexFile::create(&store.database_path());
        for entry in forged {
            file.add(entry);
            file.flush();
        }
        assert_eq!(listed(dir.path()), None, "{forged:?}");
    }
}

#[test]
fn a_file_that_outgrows_half_of_its_database_is_dropped() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let random = &mut StdRng::seed_from_u64(1);
    for _ in 0..9 {
        assert!(index_path(dir.path()).exists());
        let mut key = vec![0; 1_000_000];
        random.fill_bytes(&mut key);
        let mut txn = store.begin(next(&store));
        txn.put(key.into(), Bytes::new(), 0).unwrap();
        txn.commit();
        store.flush().unwrap();
    }
    assert!(!index_path(dir.path()).exists());
}

/// Writes `bytes` of values, and flips a bit in that of revision 3 on disk.
fn damaged_store(dir: &Path, bytes: u64) {
    const NEEDLE: &str = "the value to damage";
    let store = open(dir);
    // Every open reads the first record, to learn which tables exist.
    put(&store, "first", "value");
    put(&store, "damaged", NEEDLE);
    for _ in 0..bytes >> 20 {
        put(&store, "filler", vec![0; 1 << 20]);
    }
    store.close().unwrap();
    let path = store.database_path();
    let file = fs::File::options().write(true).open(&path).unwrap();
    for (at, window) in (0..).zip(fs::read(&path).unwrap().windows(NEEDLE.len())) {
        if window[0] == b't' && window == NEEDLE.as_bytes() {
            file.write_all_at(b"T", at).unwrap();
        }
    }
}

#[test]
fn a_damaged_value_fails_the_open_of_a_small_store() {
    let dir = tempfile::tempdir().unwrap();
    damaged_store(dir.path(), 1 << 20);
    let error = Store::open(options(dir.path())).unwrap_err().to_string();
    assert!(error.contains("3_0"), "{error}");
}

#[test]
fn a_large_store_opens_without_its_values_and_then_stops_at_a_damaged_one() {
    let dir = tempfile::tempdir().unwrap();
    damaged_store(dir.path(), CHECKED_AT_OPEN_BYTES_MAX);
    let store = open(dir.path());
    let (send, failure) = std::sync::mpsc::channel();
    store.on_failure(Box::new(move |error| send.send(error).unwrap()));
    let error = failure.recv_timeout(Duration::from_mins(1)).unwrap();
    assert!(error.to_string().contains("3_0"), "{error}");
}
