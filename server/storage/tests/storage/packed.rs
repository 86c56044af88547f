//! Copies packed records between databases, and compares with the way through a snapshot file.

use std::path::Path;
use std::sync::Arc;

use ballast_storage::StorageError;
use ballast_storage::backend::EngineKind;
use ballast_storage::bolt::BoltFile;
use ballast_storage::mvcc::{InstallOptions, Pace, Pages, Store, restore};
use ballast_storage::schema::Table;
use bytes::Bytes;
use rand::prelude::*;

use crate::snapshot::{Log, fill, open, options, save};

/// Enough for three dictionaries.
const WRITES: usize = 800;

/// Writes values that compress and values that do not, and some deletions.
fn write(log: &mut Log, random: &mut StdRng, count: usize) {
    for _ in 0..count {
        let key = format!("object-{}", random.random_range(0..300));
        let length = random.random_range(0..200);
        match random.random_range(0..10) {
            0 => log.delete(&key),
            1 => {
                let noise: Vec<u8> = random.random_iter().take(10 * length).collect();
                log.put(&key, &noise, 0);
            }
            _ => {
                let fields = (0..length)
                    .map(|field| format!("label-{field}: value-{}", random.random::<u8>()));
                log.put(&key, fields.collect::<Vec<_>>().join(", ").as_bytes(), 0);
            }
        }
    }
}

fn seeded() -> StdRng {
    StdRng::seed_from_u64(ballast_testkit::seed::one())
}

/// The store's pages. `meanwhile` runs after the chunk with the given number.
fn pages_of(store: &Store, mut meanwhile: impl FnMut(usize)) -> (Vec<Pages>, InstallOptions) {
    let mut stream = store.pages().unwrap();
    let mut all = Vec::new();
    meanwhile(0);
    while let Some(pages) = stream.next_pages(16 << 10).unwrap() {
        all.push(pages);
        meanwhile(all.len());
    }
    let position = InstallOptions {
        applied: stream.applied(),
        membership: Bytes::new(),
    };
    (all, position)
}

fn install(
    kind: EngineKind,
    dir: &Path,
    pages: &[Pages],
    position: &InstallOptions,
) -> Result<Arc<Store>, StorageError> {
    let store = open(kind, dir);
    let mut incoming = store.receive_pages(&dir.with_extension("received"))?;
    for chunk in pages {
        incoming.take_pages(chunk)?;
    }
    store.install(incoming, position)?;
    drop(store);
    Ok(open(kind, dir))
}

/// The snapshot file, which is made from every stored record and table.
fn contents(store: &Store) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new().unwrap();
    save(store, file.path(), 64 << 10);
    std::fs::read(file.path()).unwrap()
}

fn a_member_gets_the_same_data_while_its_sender_changes_dictionaries(kind: EngineKind) {
    let mut random = seeded();
    let dir = tempfile::tempdir().unwrap();
    let sender = open(kind, &dir.path().join("sender"));
    let mut log = Log::new(&sender);

    // The first round has so few records that they get no page of their own.
    for (round, writes) in [0, WRITES, WRITES].into_iter().enumerate() {
        write(&mut log, &mut random, writes);
        log.put("last", b"value", 0);
        let expected = contents(&sender);
        let (pages, position) = pages_of(&sender, |chunk| {
            if chunk == round * 4 {
                write(&mut log, &mut random, 100);
                log.delete("last");
                sender.defragment(Pace::Urgent).unwrap();
            }
        });

        for other in EngineKind::ALL {
            let folder = dir.path().join(format!("{round}-{other}"));
            let receiver = install(other, &folder, &pages, &position).unwrap();
            assert!(contents(&receiver) == expected, "round {round}, to {other}");
        }
    }
}

fn a_store_restores_like_its_snapshot_and_then_trains_its_own_dictionaries(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let source = open(kind, &dir.path().join("source"));
    write(&mut fill(&source), &mut seeded(), WRITES);
    let file = dir.path().join("snapshot.db");
    save(&source, &file, 64 << 10);

    for (other, bump) in [
        (EngineKind::Redb, 0),
        (EngineKind::Redb, 1_000),
        (EngineKind::Sled, 0),
    ] {
        let folders =
            ["direct", "through-file"].map(|way| dir.path().join(format!("{way}-{other}-{bump}")));
        let options = options(other, bump);
        assert_eq!(
            source
                .restore_into(&folders[0], &options, &mut |_| ())
                .unwrap(),
            restore(&BoltFile::open(&file).unwrap(), &folders[1], &options).unwrap()
        );

        let [direct, through_file] = folders.map(|folder| {
            let store = open(other, &folder);
            let mut log = Log::new(&store);
            write(&mut log, &mut seeded(), WRITES);
            // This also waits for the compaction that a bump has begun.
            log.compact(store.view().compact_revision() + 1);
            store.close().unwrap();

            let store = open(other, &folder);
            (contents(&store), store.table(Table::Meta).unwrap())
        });
        assert!(direct == through_file, "to {other}, with a bump of {bump}");
    }
}

#[test]
fn a_damaged_record_and_a_missing_late_or_damaged_dictionary_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    let sender = open(EngineKind::Redb, &dir.path().join("sender"));
    write(&mut Log::new(&sender), &mut seeded(), WRITES);
    sender.flush().unwrap();
    let (pages, position) = pages_of(&sender, |_| ());
    let dictionary = pages
        .iter()
        .position(|chunk| matches!(chunk, Pages::Dictionary(_)))
        .unwrap();
    let records = pages
        .iter()
        .position(|chunk| matches!(chunk, Pages::Records(_)))
        .unwrap();

    let flipped = |at: usize| {
        let mut changed = pages.clone();
        if let Pages::Dictionary(bytes) | Pages::Records(bytes) = &mut changed[at] {
            let mut copy = bytes.to_vec();
            copy[1_000] ^= 4;
            *bytes = copy.into();
        }
        changed
    };
    let mut missing = pages.clone();
    let mut late = pages.clone();
    late.insert(records + 1, missing.remove(dictionary));

    for (changed, expected) in [
        (flipped(records), "its checksum does not match"),
        (flipped(dictionary), "its checksum does not match"),
        (missing, "it cannot be decompressed"),
        (late, "a dictionary where none belongs"),
    ] {
        let refused = install(
            EngineKind::Redb,
            &dir.path().join("receiver"),
            &changed,
            &position,
        )
        .unwrap_err();
        assert!(refused.to_string().contains(expected), "{refused}");
    }
}

on_each_engine!(
    a_member_gets_the_same_data_while_its_sender_changes_dictionaries,
    a_store_restores_like_its_snapshot_and_then_trains_its_own_dictionaries,
);
