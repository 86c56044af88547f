//! Tests the cost of compactions, their merging and the hashes they store.

use std::sync::atomic::AtomicUsize;

use rand::prelude::*;
use rustix::process::getpriority_process;

use super::*;
use crate::mvcc::fetch::record_key;
use crate::mvcc::store::Store;
use crate::mvcc::testing::{next, open, put};
use crate::observer::StoreObserver;

#[derive(Debug, Default)]
struct Counted {
    steps: AtomicUsize,
    runs: AtomicUsize,
}

impl StoreObserver for Counted {
    fn compaction_stepped(&self, _: Duration) {
        self.steps.fetch_add(1, Ordering::Relaxed);
    }

    fn compacted(&self, _: Duration, _: usize) {
        self.runs.fetch_add(1, Ordering::Relaxed);
    }
}

fn count(store: &Store) -> Arc<Counted> {
    let counted = Arc::new(Counted::default());
    store.set_observer(Arc::clone(&counted) as _);
    counted
}

fn compact(store: &Store, revision: i64) -> Compaction {
    let mut txn = store.begin(next(store));
    let compaction = txn.compact(revision).unwrap();
    txn.commit();
    compaction
}

#[test]
fn one_record_among_many_is_deleted_in_one_step() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let counted = count(&store);
    put(&store, "changed", "old");
    let mut txn = store.begin(next(&store));
    for key in 0..5_000 {
        txn.put(key.to_string().into(), vec![0; 1_000].into(), 0)
            .unwrap();
    }
    txn.commit();
    put(&store, "changed", "new");
    let before = store.hash_kv(4).unwrap();
    compact(&store, 4).wait().unwrap();
    assert_eq!(counted.steps.load(Ordering::Relaxed), 1);
    assert_eq!(store.hash_kv(4).unwrap(), before);
    assert_eq!(store.shared.records(Revision::default(), 4).count(), 5_001);
}

#[derive(Debug, Default)]
struct Priorities {
    steps: AtomicUsize,
    /// The nice value of each step. While a test holds the lock, no step can end.
    nice: Mutex<Vec<i32>>,
}

impl StoreObserver for Priorities {
    fn compaction_stepped(&self, _: Duration) {
        self.steps.fetch_add(1, Ordering::SeqCst);
        self.nice.lock().push(getpriority_process(None).unwrap());
    }
}

/// Runs `meanwhile` after the first step of a compaction, and tells whether the next was urgent.
fn is_hurried_by(adapts: bool, meanwhile: impl FnOnce(&Store)) -> bool {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    if adapts {
        store.adapt_compactions();
    }
    let priorities = Arc::new(Priorities::default());
    store.set_observer(Arc::clone(&priorities) as _);
    for _ in 0..2 * store.shared.options.compaction_batch_limit {
        put(&store, "key", "value");
    }

    let first_step = priorities.nice.lock();
    let compaction = compact(&store, store.view().revision() - 1);
    while priorities.steps.load(Ordering::SeqCst) == 0 {
        assert!(store.is_compacting());
        std::thread::yield_now();
    }
    meanwhile(&store);
    drop(first_step);

    compaction.wait().unwrap();
    let steps = priorities.nice.lock();
    steps[1] < steps[0]
}

#[test]
fn a_compaction_stops_giving_way_when_it_falls_behind_unless_the_user_has_set_its_pause() {
    // At the lowest priority of all, the background is no lower.
    let can_tell = getpriority_process(None).unwrap() < 19;
    let next_compaction = |store: &Store| drop(compact(store, store.view().revision()));
    let write = |mib: usize| move |store: &Store| put(store, "other", vec![0; mib << 20]);

    assert!(!is_hurried_by(true, write(1)));
    assert_eq!(is_hurried_by(true, write(17)), can_tell);
    assert_eq!(is_hurried_by(true, next_compaction), can_tell);
    assert!(!is_hurried_by(false, next_compaction));
}

#[test]
fn an_urgent_step_grows_only_with_what_clients_wrote_during_the_last() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    let mut progress = Progress::new(store.shared.live_bytes());
    let mut next_step = |pace| store.shared.next_step(&mut progress, pace);

    let usual = next_step(Pace::Background);
    put(&store, "key", vec![0; usual.bytes]);
    let grown = next_step(Pace::Urgent);
    assert!(grown.bytes >= 2 * usual.bytes && grown.records > usual.records);
    assert!(grown.weight as u64 >= STEPS_PER_SYNC_MIN, "it is synced");

    // On a slow disk, a needlessly large step would stall the log.
    let quiet = next_step(Pace::Urgent);
    assert_eq!((quiet.bytes, quiet.records), (usual.bytes, usual.records));
}

/// Puts and deletes, to some keys far more often than to others.
fn churn(store: &Store, seed: u64) {
    let mut random = StdRng::seed_from_u64(seed);
    for _ in 0..40 {
        let mut txn = store.begin(next(store));
        let keys = *[5, 3_000, 3_000].choose(&mut random).unwrap();
        for _ in 0..random.random_range(1..4) {
            let key = Bytes::from(random.random_range(0..keys).to_string());
            if random.random_ratio(1, 4) {
                txn.delete_range(&key, b"").unwrap();
            } else {
                txn.put(key, vec![0; random.random_range(0..8_000)].into(), 0)
                    .unwrap();
            }
        }
        txn.commit();
    }
}

#[test]
fn waiting_compactions_are_joined_and_leave_the_hashes_of_a_full_scan() {
    let dir = tempfile::tempdir().unwrap();
    let joined = open(&dir.path().join("joined"));
    let mut alone = open(&dir.path().join("alone"));
    let counted = count(&joined);
    let hold = joined.shared.holds.hold();
    let mut waiting = Vec::new();
    for round in 0..25 {
        churn(&joined, round);
        churn(&alone, round);
        if round == 7 {
            alone.close().unwrap();
            alone = open(&dir.path().join("alone"));
        }
        let revision = alone.view().revision() - (round % 5) as i64;
        let scanned = alone.hash_kv(revision).unwrap();
        compact(&alone, revision).wait().unwrap();
        assert_eq!(alone.compaction_hashes()[0], scanned, "round {round}");
        waiting.push(compact(&joined, revision));
        assert!(joined.shared.compact_queue.state.lock().jobs.len() <= JOBS_MAX);
    }
    drop(hold);
    for compaction in waiting {
        compaction.wait().unwrap();
    }
    assert!(!joined.is_compacting());
    assert!(counted.runs.load(Ordering::Relaxed) <= 2);
    assert_eq!(joined.compaction_hashes(), alone.compaction_hashes());
    assert_eq!(joined.hash().unwrap(), alone.hash().unwrap());
}

#[test]
fn a_lost_record_beside_the_garbage_stops_the_store() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    for key in ["a", "b", "a"] {
        put(&store, key, "value");
    }
    store.flush().unwrap();
    let mut batch = Batch::default();
    batch.delete(record_key(Revision::new(3, 0)));
    store.shared.committer.write_now(&batch, false).unwrap();
    let error = compact(&store, 4).wait().unwrap_err().to_string();
    assert!(error.contains("missing or changed"), "{error}");
    assert!(store.failure().is_some());
}

#[test]
#[should_panic(expected = "broken invariant: a compaction deletes nothing after its revision")]
fn a_record_after_the_compact_revision_is_not_deleted() {
    let dir = tempfile::tempdir().unwrap();
    let store = open(dir.path());
    put(&store, "key", "of revision 2");
    put(&store, "key", "of revision 3");
    store.flush().unwrap();

    let mut sums = store.shared.committer.take_sums();
    let garbage = vec![Garbage::new(Revision::new(3, 0), 0)];
    let mut sweep = Sweep::new(&mut sums, garbage, [(-1, 2)].into_iter());
    store
        .shared
        .compact_records(2, &mut sweep, &mut Progress::new(0), Pace::Urgent)
        .unwrap();
}

/// Panics in the thread of this name, when that thread reports its work.
#[derive(Debug)]
struct PanicsIn(&'static str);

impl StoreObserver for PanicsIn {
    fn committed(&self, _: Duration) {
        assert_ne!(std::thread::current().name(), Some(self.0));
    }
}

#[test]
fn a_panic_of_either_thread_fails_the_store_and_its_waiters() {
    for thread in ["committer", "compaction"] {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        store.set_observer(Arc::new(PanicsIn(thread)));
        put(&store, "key", "value");

        compact(&store, 2).wait().unwrap_err();
        let error = store.close().unwrap_err().to_string();
        assert!(
            error.contains(&format!("the {thread} thread panicked")),
            "{error}"
        );
    }
}
