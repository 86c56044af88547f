//! Tests that an older database format is converted and a newer one is refused unchanged.

#![expect(
    clippy::disallowed_types,
    reason = "other releases' files are made with the engine itself"
)]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

use ballast_storage::backend::{Batch, EngineKind, Tally, current};
use ballast_storage::bolt::Writer;
use ballast_storage::mvcc::{FORMAT_VERSION, InstallOptions, Pace, Pages, Store};
use ballast_storage::schema::{Table, meta};
use ballast_storage::{LogPosition, Revision, check};
use bytes::Bytes;

use crate::stores::{compact, open, pod, put};

const NEWER: &str = "a newer release wrote it";

fn files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut found = BTreeMap::new();
    for path in fs::read_dir(dir)
        .unwrap()
        .map(|entry| entry.unwrap().path())
    {
        if path.is_dir() {
            found.extend(files(&path));
        } else {
            found.insert(path.clone(), fs::read(path).unwrap());
        }
    }
    found
}

fn put_into_engine(dir: &Path, key: &[u8], value: &[u8]) {
    let (kind, path) = current::find(dir).unwrap();
    let mut batch = Batch::default();
    batch.put(key.to_vec(), value.to_vec());
    kind.open(&path, 1 << 20).unwrap().write(&batch).unwrap();
}

fn put_into_redb(dir: &Path, table: &str, key: &[u8], value: &[u8]) {
    let database = ::redb::Database::create(dir.join("000001.redb")).unwrap();
    let txn = database.begin_write().unwrap();
    let table = ::redb::TableDefinition::<&[u8], &[u8]>::new(table);
    txn.open_table(table).unwrap().insert(key, value).unwrap();
    txn.commit().unwrap();
}

fn refused_after(kind: EngineKind, named: &str, change: impl FnOnce(&Path)) {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let store = open(kind, dir).unwrap();
    put(&store, 0, pod(0));
    store.close().unwrap();
    change(dir);
    fs::write(dir.join("000002.redb.new"), "left by the newer release").unwrap();
    let before = files(dir);
    let checked = check::database(dir, &mut check::Problems::default());
    for error in [open(kind, dir).unwrap_err(), checked.unwrap_err()] {
        let error = error.to_string();
        assert!(error.contains(NEWER) && error.contains(named), "{error}");
    }
    assert!(files(dir) == before, "{named}: a file changed");
}

fn a_newer_database_is_refused_and_unchanged(kind: EngineKind) {
    let next = FORMAT_VERSION + 1;
    let format = format!("format {next}");
    for (key, named) in [
        ("mformat", &format[..]),
        ("mcolour", "meta entry colour"),
        ("z1", "table z"),
        ("B", "table B"),
    ] {
        refused_after(kind, named, |dir| {
            put_into_engine(dir, key.as_bytes(), &next.to_le_bytes());
        });
    }
    for (text, named) in [
        (&format!("{format}\n000001.{kind}\n")[..], &format[..]),
        ("000001.next\n", "000001.next"),
    ] {
        refused_after(kind, named, |dir| {
            fs::write(dir.join("CURRENT"), text).unwrap();
        });
    }
}

fn a_newer_field_is_refused_and_unchanged(kind: EngineKind) {
    // Field 1 is an id or a key; no release has field 15.
    let (with_id, with_key) = (b"\x08\x07\x78\x01", b"\x0a\x01a\x78\x01");
    let with_members = b"\x12\x01\x07\x78\x01";
    let id = 7_u64.to_be_bytes();
    for (key, value) in [
        (Table::Lease.key(&id), &with_id[..]),
        (Table::Member.key(&id), with_id),
        (Table::Alarm.key(with_id), b""),
        (Table::Meta.key(meta::RAFT_MEMBERSHIP), with_members),
        (Table::Key.key(&Revision::new(3, 0).to_bytes()), with_key),
    ] {
        let named = format!("a field in the table {}", char::from(key[0]));
        refused_after(kind, &named, |dir| put_into_engine(dir, &key, value));
    }
}

#[test]
fn an_unknown_table_of_redb_is_refused_and_unchanged() {
    refused_after(EngineKind::Redb, "table \"more\"", |dir| {
        put_into_redb(dir, "more", b"a", b"b");
    });
}

fn a_newer_snapshot_is_refused_and_the_database_stays(kind: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let store = open(kind, dir.path()).unwrap();
    put(&store, 0, pod(0));
    store.flush().unwrap();
    let before = files(dir.path());
    for (bucket, entry, named) in [
        ("tenants", Some(("a", "b")), "tenants"),
        ("tenants", None, "tenants"),
        ("meta", Some(("colour", "red")), "meta/colour"),
        (
            "members",
            Some(("7", r#"{"id":7,"zone":"a"}"#)),
            "members/7/zone",
        ),
        ("alarm", Some(("\x08\x07\x78\x01", "")), "a field"),
    ] {
        let mut writer = Writer::without_plan();
        for name in BTreeSet::from(["key", "meta", bucket]) {
            writer.begin_bucket(name.into()).unwrap();
            if let Some((key, value)) = entry.filter(|_| name == bucket) {
                writer.entry(key.into(), value.into()).unwrap();
            }
        }
        let (pages, metas) = writer.finish_with_metas().unwrap();
        let mut receiving = store.receive_pages(&dir.path().join("received")).unwrap();
        for pages in [Pages::Other(pages.freeze()), Pages::Metas(metas)] {
            receiving.take_pages(&pages).unwrap();
        }
        let options = InstallOptions {
            applied: LogPosition::default(),
            membership: Bytes::new(),
        };
        let error = store.install(receiving, &options).unwrap_err().to_string();
        assert!(error.contains(NEWER) && error.contains(named), "{error}");
        assert!(files(dir.path()) == before, "{named}: a file changed");
    }
}

/// Creates an empty database in format 2.
fn make_format_2(dir: &Path) {
    let (key, tally) = (b"\xfft", Tally::default().to_bytes());
    let seal = crc32c::crc32c(&[&key[..], &tally].concat()).to_le_bytes();
    put_into_redb(dir, "ballast", key, &[&tally[..], &seal].concat());
    fs::write(dir.join("CURRENT"), "000001.redb\n").unwrap();
    put_into_engine(dir, &Table::Meta.key(meta::FORMAT), &2_u64.to_le_bytes());
}

#[test]
fn format_2_is_kept_until_a_defragmentation_converts_it_to_format_3() {
    let dir = tempfile::tempdir().unwrap();
    let dir = dir.path();
    let format = |store: &Store| {
        let entries: BTreeMap<_, _> = store.table(Table::Meta).unwrap().into_iter().collect();
        (
            entries[meta::FORMAT][0],
            fs::read_to_string(dir.join("CURRENT")).unwrap(),
        )
    };
    let contents = |store: &Store| {
        let mut snapshot = store.snapshot(&|| true).unwrap().unwrap();
        let sha = std::iter::from_fn(|| snapshot.next_chunk(1 << 20).unwrap()).last();
        (store.hash_kv(0).unwrap(), store.hash().unwrap(), sha)
    };
    make_format_2(dir);
    let store = open(EngineKind::Redb, dir).unwrap();
    (0..3_000).for_each(|number| put(&store, number % 2_000, pod(number)));
    compact(&store);
    let before = contents(&store);
    store.close().unwrap();

    let store = open(EngineKind::Redb, dir).unwrap();
    assert_eq!(format(&store), (2, "000001.redb\n".to_owned()));
    let report = store.defragment(Pace::Background).unwrap();
    assert!(report.after.in_use * 2 < report.before.in_use, "{report:?}");
    let converted = ((3, "format 3\n000002.redb\n".to_owned()), before.clone());
    assert_eq!((format(&store), contents(&store)), converted);
    store.close().unwrap();

    // Converting to sled returns to format 2, which the first release can open.
    let store = open(EngineKind::Sled, dir).unwrap();
    assert_eq!((format(&store), contents(&store)), converted);
    assert_eq!(store.sizes().in_use, report.after.in_use);
    store.defragment(Pace::Urgent).unwrap();
    assert_eq!(format(&store), (2, "000003.sled\n".to_owned()));
    assert_eq!(contents(&store), before);
}

on_each_engine!(
    a_newer_database_is_refused_and_unchanged,
    a_newer_field_is_refused_and_unchanged,
    a_newer_snapshot_is_refused_and_the_database_stays,
);
