//! Tests that a snapshot whose reader pauses stays the store at its revision.

use std::fs;
use std::sync::Arc;

use ballast_storage::LogPosition;
use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::{InstallOptions, Pace, Pages, Store, WriteTxn};

use crate::snapshot::{Log, fill, hash_at, open, receive_snapshot, save};

/// Writes two megabytes, of which the last transaction with half of them stays pending.
fn fill_with_pending(store: &Arc<Store>) -> Log {
    let mut log = fill(store);
    let put_many = |txn: &mut WriteTxn<'_>| {
        for number in 0..500 {
            let value = format!("{number} is a number. ").repeat(120);
            txn.put(format!("many-{number}").into(), value.into(), 0)
                .unwrap();
        }
    };
    log.entry(put_many);
    store.flush().unwrap();

    // The log is not reported as synced for this entry.
    let index = store.applied().index + 1;
    let mut txn = store.begin(LogPosition { term: 2, index });
    put_many(&mut txn);
    txn.commit();
    Log::new(store)
}

fn a_paused_snapshot_stays_exact_beside_a_compaction_a_defragmentation_and_an_install(
    kind: EngineKind,
) {
    const CHUNK_BYTES: usize = 64 << 10;
    let dir = tempfile::tempdir().unwrap();
    let store = open(kind, &dir.path().join("a"));
    let mut log = fill_with_pending(&store);
    let (before, applied) = (hash_at(&store, 0), store.applied());

    // The files pause before the pending transaction, within it and near its end. The packed pages
    // pause before it.
    let mut paused = [1, 25, 33].map(|chunks| {
        let mut stream = store.snapshot(&|| true).unwrap().unwrap();
        let read = (0..chunks).flat_map(|_| stream.next_chunk(CHUNK_BYTES).unwrap().unwrap());
        (read.collect::<Vec<u8>>(), stream)
    });
    let receiver = open(kind, &dir.path().join("b"));
    let receiving = receiver.receive_pages(&dir.path().join("pages"));
    let (mut receiving, mut packed) = (receiving.unwrap(), store.pages().unwrap());
    let mut pass_pages_on = || {
        let pages = packed.next_pages(CHUNK_BYTES).unwrap()?;
        receiving.take_pages(&pages).unwrap();
        Some(pages)
    };
    while !matches!(pass_pages_on().unwrap(), Pages::Records(_)) {}

    store.set_log_synced(applied.index);
    store.flush().unwrap();
    let whole = dir.path().join("whole.db");
    save(&store, &whole, CHUNK_BYTES);

    log.entry(|txn| txn.delete_range(b"a", b"z").unwrap());
    let revision = store.view().revision();
    log.entry(|txn| txn.compact(revision)).unwrap();
    store.defragment(Pace::Urgent).unwrap();
    let leader = open(kind, &dir.path().join("c"));
    fill(&leader);
    let (mut received, options) = receive_snapshot(&leader, &store, dir.path(), CHUNK_BYTES);
    received.allow_lower_revision();
    store.install(received, &options).unwrap();

    for (bytes, stream) in &mut paused {
        while let Some(chunk) = stream.next_chunk(CHUNK_BYTES).unwrap() {
            bytes.extend_from_slice(&chunk);
        }
        assert!(*bytes == fs::read(&whole).unwrap());
    }
    while pass_pages_on().is_some() {}
    let options = InstallOptions { applied, ..options };
    receiver.install(receiving, &options).unwrap();
    drop(receiver);
    assert_eq!(hash_at(&open(kind, &dir.path().join("b")), 0), before);
}

on_each_engine!(a_paused_snapshot_stays_exact_beside_a_compaction_a_defragmentation_and_an_install);
