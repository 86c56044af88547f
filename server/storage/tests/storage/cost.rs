//! Tests how much disk space data takes, compared with etcd.

use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::{Pace, Store};
use rand::prelude::*;

use crate::stores::{compact, open, pod, put};

/// A lower bound on etcd's database size: a snapshot is a bbolt file with full pages.
fn etcds_bytes(store: &Store) -> u64 {
    store.snapshot(&|| true).unwrap().unwrap().size()
}

#[test]
fn values_that_cannot_be_compressed_fill_their_pages() {
    let mut noise = vec![0; 64 << 10];
    StdRng::seed_from_u64(1).fill_bytes(&mut noise);
    for bytes in [
        1_000, 1_900, 3_000, 4_096, 5_000, 9_000, 16_384, 40_000, 65_536,
    ] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(EngineKind::Redb, dir.path()).unwrap();
        for number in 0..(32 << 20) / bytes {
            put(&store, number, noise[..bytes].to_vec());
        }
        store.flush().unwrap();
        let report = store.defragment(Pace::Urgent).unwrap();
        let bound = etcds_bytes(&store).min(report.after.in_use * 106 / 100);
        let largest = report.before.allocated.max(report.after.allocated);
        assert!(largest <= bound, "{bytes}: {bound} against {report:?}");
    }
}

#[test]
fn objects_take_less_than_half_of_etcds_space_and_sizes_show_it() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(EngineKind::Redb, dir.path()).unwrap();
    (0..8_000).for_each(|number| put(&store, number % 4_000, pod(number)));
    store.flush().unwrap();
    let (full, etcds) = (store.sizes(), etcds_bytes(&store));
    assert!(full.allocated * 2 < etcds, "{full:?} against {etcds}");
    compact(&store);
    let percent_left = store.sizes().in_use * 100 / full.in_use;
    assert!((40..=55).contains(&percent_left), "{percent_left}");
}

#[test]
fn a_value_of_one_repeated_byte_is_not_compressed() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(EngineKind::Redb, dir.path()).unwrap();
    (0..100).for_each(|number| put(&store, number, vec![b'x'; 20_000]));
    store.flush().unwrap();
    assert!(store.sizes().in_use > 1_900_000, "{:?}", store.sizes());
}
