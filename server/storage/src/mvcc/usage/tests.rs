//! Tests usage by prefix against a list of all records. `BALLAST_SEED=n` selects another history.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;
use prost::Message;
use rand::prelude::*;

use super::*;
use crate::mvcc::testing::{next, open};
use crate::mvcc::{InstallOptions, Pace, Store};

/// Each key's records with their revisions, oldest first. A tombstone has version 0.
#[derive(Default)]
struct Model(BTreeMap<String, Vec<(i64, KeyValue)>>);

/// Keys, records, bytes and live bytes by prefix.
type Rows = BTreeMap<Vec<u8>, [u64; 4]>;

impl Model {
    fn write(&mut self, store: &Store, random: &mut StdRng) {
        let mut txn = store.begin(next(store));
        let mut key = || {
            let directory = ["", "/", "/a/", "/a//", "/a/b/", "/a/b/c/", "/a0/", "b/"];
            let number = random.random_range(0..1_000) >> random.random_range(0..12);
            format!("{}{number}", directory.choose(random).unwrap())
        };
        let deleted = key() + "1";
        txn.delete_range(deleted.as_bytes(), format!("{deleted}~").as_bytes())
            .unwrap();
        for length in 0..30 {
            txn.put(key().into(), vec![0; length * 7].into(), 0)
                .unwrap();
        }
        let committed = txn.commit();
        for event in committed.events.iter() {
            let mut kv = event.kv.clone();
            if kv.version == 0 {
                kv.mod_revision = 0;
            }
            let records = self.0.entry(String::from_utf8(kv.key.to_vec()).unwrap());
            records.or_default().push((committed.revision, kv));
        }
    }

    fn compact(&mut self, store: &Store, revision: i64) {
        let mut txn = store.begin(next(store));
        let compaction = txn.compact(revision).unwrap();
        txn.commit();
        compaction.wait().unwrap();
        self.0.retain(|_, records| {
            while records.get(1).is_some_and(|(at, _)| *at <= revision) {
                records.remove(0);
            }
            records.retain(|(at, kv)| kv.version > 0 || *at >= revision);
            !records.is_empty()
        });
    }

    fn rows(&self, prefix: &str, depth: usize) -> Rows {
        let mut rows = Rows::new();
        for (key, records) in self.0.iter().filter(|(key, _)| key.starts_with(prefix)) {
            let name = prefix_of(key.as_bytes(), prefix.len(), depth);
            let row = rows.entry(name.to_vec()).or_default();
            for (_, kv) in records {
                row[1] += 1;
                row[2] += kv.encoded_len() as u64;
            }
            if let Some((_, kv)) = records.last().filter(|(_, kv)| kv.version > 0) {
                row[0] += 1;
                row[3] += kv.encoded_len() as u64;
            }
        }
        rows
    }

    fn check(&self, store: &Store, when: &str) {
        for (prefix, depth) in [("", 0), ("", 1), ("", 9), ("/a", 2), ("b/1", 1), ("x", 1)] {
            let mut found = Rows::new();
            for row in store.view().usage_by_prefix(prefix.as_bytes(), depth) {
                let sum = row.counts;
                assert!(!row.merged);
                if sum != Counts::default() {
                    let sums = [
                        sum.live.into(),
                        sum.records.into(),
                        sum.bytes,
                        sum.live_bytes,
                    ];
                    found.insert(row.prefix, sums);
                }
            }
            assert_eq!(found, self.rows(prefix, depth), "{prefix:?}, {when}");
        }
    }
}

fn install(from: &Store, dir: &Path) -> Arc<Store> {
    let to = open(dir);
    let mut incoming = to.receive_pages(&dir.with_extension("snapshot")).unwrap();
    let mut stream = from.pages().unwrap();
    while let Some(pages) = stream.next_pages(1 << 20).unwrap() {
        incoming.take_pages(&pages).unwrap();
    }
    let options = InstallOptions {
        applied: from.applied(),
        membership: Bytes::new(),
    };
    to.install(incoming, &options).unwrap();
    drop(to);
    open(dir)
}

#[test]
fn usage_matches_a_model_after_compaction_restart_defragmentation_and_snapshot_install() {
    let seed = ballast_testkit::seed::one();
    let mut random = StdRng::seed_from_u64(seed);
    let root = tempfile::tempdir().unwrap();
    let mut dir = root.path().join("first");
    let (mut store, mut model) = (open(&dir), Model::default());
    let mut steps = ["compaction", "restart", "defragmentation", "install"].repeat(3);
    steps.shuffle(&mut random);
    for (number, step) in steps.into_iter().enumerate() {
        for _ in 0..20 {
            model.write(&store, &mut random);
        }
        model.check(&store, &format!("before step {number}"));
        match step {
            "compaction" => {
                model.compact(&store, store.view().revision() - random.random_range(0..20));
            }
            "restart" => {
                store.close().unwrap();
                store = open(&dir);
            }
            "defragmentation" => drop(store.defragment(Pace::Urgent).unwrap()),
            _ => {
                dir = root.path().join(number.to_string());
                store = install(&store, &dir);
            }
        }
        model.check(&store, &format!("after step {number}, {step}"));
    }
}

#[test]
fn a_listing_that_reaches_a_limit_says_so_and_still_counts_every_key() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut txn = store.begin(next(&store));
    for n in 0..10_100 {
        for key in [format!("/plain/{n}"), format!("/nested/{n}/key")] {
            txn.put(key.into(), Bytes::new(), 0).unwrap();
        }
    }
    let view = txn.commit().view;
    let rows = view.usage_by_prefix(b"", 2);
    assert_eq!(rows.len(), ROWS_MAX);
    assert_eq!(rows.iter().map(|row| row.counts.live).sum::<u32>(), 20_200);
    let merged = rows.iter().filter(|row| row.merged);
    let merged: Vec<_> = merged.map(|row| &row.prefix[..]).collect();
    assert_eq!(merged, [&b"/nested/"[..], b"/plain/"]);
    for (end, keys) in [("", 1), ("/plain/999~", 11), ("\0", 11), ("/a", 0)] {
        assert_eq!(view.usage(b"/plain/999", end.as_bytes()).live, keys);
    }
}

#[test]
fn a_prefix_ends_after_a_slash_that_is_not_the_first_byte() {
    let long = format!("a/{}/b", "x".repeat(PREFIX_BYTES_MAX));
    for (key, start, depth, prefix) in [
        ("/registry/pods/a", 0, 0, ""),
        ("/registry/pods/a", 0, 1, "/registry/"),
        ("/registry/pods/a", 0, 5, "/registry/pods/"),
        ("/registry/pods/a", 4, 1, "/registry/"),
        ("/registry/pods/a", 10, 1, "/registry/pods/"),
        ("plain", 2, 1, "pl"),
        ("", 0, 1, ""),
        (&long, 0, 2, "a/"),
    ] {
        assert_eq!(prefix_of(key.as_bytes(), start, depth), prefix.as_bytes());
    }
    assert_eq!(prefix_end(b"a\xff"), Some(b"b".to_vec()));
    assert_eq!(prefix_end(b"\xff"), None);
}
