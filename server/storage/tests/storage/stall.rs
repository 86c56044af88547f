//! Tests that compacting a large index delays puts only briefly.

#![expect(clippy::print_stdout, reason = "the figures are worth seeing")]

use std::fs::{self, File};
use std::os::unix::fs::FileExt;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ballast_storage::LogPosition;
use ballast_storage::backend::EngineKind;
use ballast_storage::clock;
use ballast_storage::mvcc::{Store, StoreOptions};
use ballast_storage::observer::StoreObserver;
use rustix::time::{ClockId, clock_gettime};

const KEYS: u64 = 200_000;
/// Keys per entry while the store is filled.
const ENTRY_KEYS: u64 = 2_000;
/// No put may wait for half of the index compaction. A relative bound holds on any machine, and
/// fails if the compaction runs in one step.
const SHARE_OF_INDEX_MAX: u32 = 2;

/// How long the compaction of the index took.
#[derive(Debug, Default)]
struct IndexTime(OnceLock<Duration>);

impl StoreObserver for IndexTime {
    fn index_compacted(&self, took: Duration) {
        self.0.set(took).unwrap();
    }
}

fn key(i: u64) -> bytes::Bytes {
    format!("/registry/things/{i:08}").into()
}

/// The CPU time of all threads of this process.
fn cpu_time() -> Duration {
    clock_gettime(ClockId::ProcessCPUTime).try_into().unwrap()
}

/// The scheduler's statistics of this process's threads. A kernel may keep none.
struct RunQueues(Vec<File>);

impl RunQueues {
    fn open() -> Self {
        let threads = fs::read_dir("/proc/self/task").unwrap().flatten();
        let files = threads.flat_map(|thread| File::open(thread.path().join("schedstat")));
        Self(files.collect())
    }

    /// How long the threads have waited for a CPU. A wait for a lock is no part of it.
    fn waited(&self) -> Duration {
        let nanoseconds = |file: &File| {
            let mut line = [0; 64];
            let length = file.read_at(&mut line, 0).ok()?;
            let mut fields = str::from_utf8(&line[..length]).ok()?.split(' ');
            fields.nth(1)?.parse::<u64>().ok()
        };
        Duration::from_nanos(self.0.iter().filter_map(nanoseconds).sum())
    }

    /// Times `work` without what a busy machine adds, to this thread or to one that it waits for.
    fn time(&self, work: impl FnOnce()) -> Duration {
        let (queued_before, cpu_before, before) = (self.waited(), cpu_time(), clock::now());
        work();
        let (took, computed) = (before.elapsed(), cpu_time().saturating_sub(cpu_before));
        let queued = self.waited().saturating_sub(queued_before);

        // The threads' waits may overlap, and must not excuse time in which this process computed.
        took.saturating_sub(queued).max(took.min(computed))
    }
}

struct Writer {
    store: Arc<Store>,
    index: u64,
}

impl Writer {
    fn entry(&mut self, keys: std::ops::Range<u64>, value: &'static str) {
        self.index += 1;
        let mut txn = self.store.begin(LogPosition {
            term: 1,
            index: self.index,
        });
        for i in keys {
            txn.put(key(i), value.into(), 0).unwrap();
        }
        txn.commit();
        self.store.set_log_synced(self.index);
    }
}

#[test]
#[ignore = "fills two cores; the suite `storage_stall` runs it"]
fn a_compaction_of_many_keys_never_holds_a_put_up_for_long() {
    let dir = tempfile::tempdir().unwrap();
    let store = Store::open(StoreOptions {
        dir: dir.path().to_owned(),
        engine: EngineKind::Redb,
        value_cache_bytes: 1 << 20,
        engine_cache_bytes: 64 << 20,
        compaction_batch_limit: 1_000,
        compaction_sleep: Duration::from_millis(1),
        batch_interval: Duration::from_millis(100),
        batch_limit: 10_000,
    })
    .unwrap();
    let mut writer = Writer {
        store: Arc::clone(&store),
        index: 0,
    };
    for value in ["first", "second"] {
        for from in (0..KEYS).step_by(ENTRY_KEYS as usize) {
            writer.entry(from..from + ENTRY_KEYS, value);
        }
    }
    store.flush().unwrap();

    let index_time = Arc::new(IndexTime::default());
    store.set_observer(Arc::clone(&index_time) as _);
    let head = store.view().revision();
    let mut txn = store.begin(LogPosition {
        term: 1,
        index: writer.index + 1,
    });
    writer.index += 1;
    let compaction = txn.compact(head).unwrap();
    txn.commit();
    store.set_log_synced(writer.index);
    let (run_queues, mut waits) = (RunQueues::open(), Vec::new());
    let started = clock::now();
    while index_time.0.get().is_none() {
        let at = waits.len() as u64 * 7919 % KEYS;
        // Exclude waits for a slow disk from the measurement.
        store.wait_for_room();
        waits.push(run_queues.time(|| writer.entry(at..at + 1, "third")));
    }
    waits.sort_unstable();
    let longest = waits[waits.len() - 1];
    println!(
        "{} puts during a compaction of {:?}: median {:?}, p99.9 {:?}, longest {longest:?}",
        waits.len(),
        started.elapsed(),
        waits[waits.len() / 2],
        waits[waits.len() - 1 - waits.len() / 1000],
    );
    assert!(waits.len() > 100, "nothing was measured");
    let whole = *index_time.0.get().unwrap();
    assert!(
        longest < whole / SHARE_OF_INDEX_MAX,
        "{longest:?} of {whole:?}"
    );
    compaction.wait().unwrap();
    store.close().unwrap();
}
