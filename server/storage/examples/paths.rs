//! Times the index, the store and snapshot transfer without a server.
//!
//!     cargo run --release -p ballast-storage --example paths -- [keys [engine [part]]]
//!
//! `part` is `tree`, `store` or `snapshot`. CPU time covers the whole process, committer included.

#![expect(
    clippy::print_stdout,
    clippy::unwrap_used,
    reason = "a tool for developers"
)]

use std::path::Path;
use std::time::{Duration, Instant};

use ballast_storage::backend::EngineKind;
use ballast_storage::mvcc::tree::{Live, Tree};
use ballast_storage::mvcc::{InstallOptions, Pace, RangeOptions, Store, StoreOptions, View};
use ballast_storage::{LogPosition, clock};

/// The allocator that the server uses.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// The chunk size in which members send snapshots.
const PIECE_BYTES: usize = 256 << 10;

fn cpu() -> Duration {
    let text = std::fs::read_to_string("/proc/self/stat").unwrap();
    let fields: Vec<&str> = text.rsplit(") ").next().unwrap().split(' ').collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    Duration::from_millis(ticks * 10)
}

fn timed(what: &str, ops: usize, work: impl FnOnce()) {
    let (started, cpu_before): (Instant, _) = (clock::now(), cpu());
    work();
    let (wall, cpu) = (started.elapsed(), cpu().checked_sub(cpu_before).unwrap());
    let per = |time: Duration| time.as_nanos() as f64 / ops as f64 / 1000.0;
    println!(
        "{what:40} {:9.3} us/op  {:9.3} us CPU/op",
        per(wall),
        per(cpu)
    );
}

#[derive(Clone)]
struct Entry([u64; 6]);

impl Live for Entry {
    fn is_live(&self) -> bool {
        self.0[0] != u64::MAX
    }
}

fn key(i: usize) -> String {
    // Scatter the keys, so that consecutive writes are not adjacent in the index.
    format!(
        "/registry/pods/ns-{:03}/pod-{:08}",
        i % 97,
        i.wrapping_mul(0x9E37_79B1) % 100_000_007
    )
}

fn tree(keys: usize) {
    let mut tree = Tree::default();
    let names: Vec<String> = (0..keys).map(key).collect();
    timed("tree: insert, nothing shared", keys, || {
        for name in &names {
            tree.upsert(name.as_bytes(), |_| Entry([1; 6]));
        }
    });
    let overwrites = keys / 4;
    timed("tree: overwrite, a snapshot each", overwrites, || {
        let mut published = tree.clone();
        for name in names.iter().step_by(4) {
            tree.upsert(name.as_bytes(), |_| Entry([2; 6]));
            published = tree.clone();
        }
        drop(published);
    });
    timed("tree: get", keys, || {
        assert!(names.iter().all(|name| tree.get(name.as_bytes()).is_some()));
    });
    timed("tree: count to a key", keys, || {
        let sum: usize = names
            .iter()
            .map(|name| tree.live_before(name.as_bytes()))
            .sum();
        assert!(sum > 0);
    });
    timed("tree: scan", tree.len(), || {
        assert_eq!(
            tree.live_from(b"")
                .filter(|(key, _)| !key.is_empty())
                .count(),
            tree.len()
        );
    });
}

fn options(dir: &Path, engine: EngineKind) -> StoreOptions {
    StoreOptions {
        dir: dir.to_owned(),
        engine,
        value_cache_bytes: 256 << 20,
        engine_cache_bytes: 64 << 20,
        compaction_batch_limit: 1000,
        compaction_sleep: Duration::from_millis(10),
        batch_interval: Duration::from_millis(100),
        batch_limit: 10_000,
    }
}

fn store(keys: usize, engine: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let options = options(dir.path(), engine);
    let store = Store::open(options.clone()).unwrap();
    store.set_log_synced(u64::MAX);
    let value = vec![b'v'; 256];
    let mut index = 0;
    let mut put_all = |what: &str| {
        timed(what, keys, || {
            for i in 0..keys {
                index += 1;
                let mut txn = store.begin(LogPosition { term: 1, index });
                txn.put(key(i).into(), value.clone().into(), 0).unwrap();
                txn.commit();
            }
            store.flush().unwrap();
        });
    };
    put_all("store: put new, 256 bytes, flushed");
    put_all("store: put again");
    let view = store.view();
    timed("store: get", keys, || {
        for i in 0..keys {
            let got = store
                .view()
                .range(key(i).as_bytes(), b"", &RangeOptions::default())
                .unwrap();
            assert_eq!(got.count, 1);
        }
    });
    ranges(&view);
    timed("store: hash", 2 * keys, || {
        store.hash_kv(0).unwrap();
    });
    timed("store: compact", 2 * keys, || {
        let mut txn = store.begin(LogPosition {
            term: 1,
            index: 1 << 40,
        });
        let compaction = txn.compact(view.revision()).unwrap();
        txn.commit();
        compaction.wait().unwrap();
    });
    timed("store: defragment", keys, || {
        println!("{:?}", store.defragment(Pace::Background).unwrap());
    });
    store.close().unwrap();
    timed("store: open", keys, || drop(Store::open(options).unwrap()));
}

/// Times the range requests of a paginated list.
fn ranges(view: &View) {
    for (what, options) in [
        (
            "page of 500",
            RangeOptions {
                limit: 500,
                ..RangeOptions::default()
            },
        ),
        (
            "page of 500, 5000 revisions back",
            RangeOptions {
                limit: 500,
                revision: view.revision() - 5000,
                ..RangeOptions::default()
            },
        ),
        (
            "page of 500, keys only",
            RangeOptions {
                limit: 500,
                keys_only: true,
                ..RangeOptions::default()
            },
        ),
        (
            "count",
            RangeOptions {
                count_only: true,
                ..RangeOptions::default()
            },
        ),
    ] {
        timed(&format!("store: {what}"), 200, || {
            for _ in 0..200 {
                view.range(b"/registry/pods/", b"/registry/pods0", &options)
                    .unwrap();
            }
        });
    }
}

/// Times the transfer of a snapshot with 1 KiB values from one store to another.
fn snapshot(keys: usize, engine: EngineKind) {
    let dir = tempfile::tempdir().unwrap();
    let leader = Store::open(options(&dir.path().join("leader"), engine)).unwrap();
    leader.set_log_synced(u64::MAX);
    for i in 0..keys {
        let index = i as u64 + 1;
        let mut txn = leader.begin(LogPosition { term: 1, index });
        txn.put(key(i).into(), vec![b'v'; 1024].into(), 0).unwrap();
        txn.commit();
    }
    leader.flush().unwrap();
    timed("snapshot: read", keys, || {
        let mut pages = leader.pages().unwrap();
        while pages.next_pages(PIECE_BYTES).unwrap().is_some() {}
    });
    let behind = options(&dir.path().join("behind"), engine);
    let learner = Store::open(behind.clone()).unwrap();
    let mut pages = leader.pages().unwrap();
    let mut receiving = learner.receive_pages(&dir.path().join("received")).unwrap();
    timed("snapshot: read and received", keys, || {
        while let Some(pages) = pages.next_pages(PIECE_BYTES).unwrap() {
            receiving.take_pages(&pages).unwrap();
        }
    });
    let installed = InstallOptions {
        applied: pages.applied(),
        membership: pages.membership(),
    };
    timed("snapshot: installed", keys, || {
        learner.install(receiving, &installed).unwrap();
    });
    drop(learner);
    timed("snapshot: opened", keys, || {
        let learner = Store::open(behind).unwrap();
        assert_eq!(learner.view().revision(), leader.view().revision());
    });
}

fn main() {
    let mut args = std::env::args().skip(1);
    let keys = args.next().map_or(200_000, |text| text.parse().unwrap());
    let engine = args.next().map_or_else(EngineKind::default, |name| {
        EngineKind::named(&name).unwrap()
    });
    let only = args.next();
    let wanted = |part| only.as_deref().is_none_or(|only| only == part);
    if wanted("tree") {
        tree(keys);
    }
    if wanted("store") {
        store(keys, engine);
    }
    if wanted("snapshot") {
        snapshot(keys, engine);
    }
}
