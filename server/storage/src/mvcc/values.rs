//! Caches current values, recent events, and recent key creations and deletions.
//!
//! Records never change, so a cache keyed by revision needs no invalidation. It holds each key's
//! current record. The one before it stays for prev_kv only until a few more have been replaced,
//! so history that nobody reads takes no memory.
//!
//! The cache is small, and grows only by the reads that miss it. So a store that is mostly written,
//! as under Kubernetes, does not keep a copy of all that it wrote.
//!
//! etcd reads the engine's mapped pages for every value.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use ballast_api::mvccpb::KeyValue;
use parking_lot::{Mutex, RwLock};
use quick_cache::sync::Cache;
use quick_cache::{OptionsBuilder, Weighter};

use crate::mvcc::store::{Event, EventKind};
use crate::revision::Revision;

/// Memory per cached record besides key and value: the message, its Arc and the cache entry.
const RECORD_OVERHEAD_BYTES: usize = 192;
/// The cache's size without reads. It serves the `prev_kv` of keys that change often.
const CACHE_BYTES_MIN: u64 = 8 << 20;
/// The share of the cache that records keep for as long as no other has been read twice. The rest
/// holds the newest ones. With quick_cache's own 97%, a write would be gone before its successor.
const KEPT_SHARE: f64 = 0.5;
/// The replaced records that stay, for watchers that have not had their events yet.
const REPLACED_BYTES_MAX: usize = 1 << 20;
/// Few enough that each has room for a large value, also on a machine with many cores.
const CACHE_SHARDS: usize = 2;
/// The cache is resized in steps of this size, because that locks all its shards.
const CACHE_STEP_BYTES: u64 = 1 << 20;
/// A missed read enlarges the cache for about so many calls of [`Values::age`].
const MISS_LIFE: u64 = 32;
/// Events kept for watches that are a little behind.
const RECENT_EVENTS_MAX: usize = 8192;
/// The limit on the bytes that those events keep alive, unless it is lowered.
pub const RECENT_BYTES_MAX: usize = 8 << 20;
/// Creations and deletions kept for counting keys at an earlier revision. Updates, which are most
/// writes, are not kept.
const CHANGES_MAX: usize = 32_768;

#[derive(Clone, Debug)]
struct ByBytes;

impl Weighter<Revision, Arc<KeyValue>> for ByBytes {
    fn weight(&self, _: &Revision, kv: &Arc<KeyValue>) -> u64 {
        weight(kv) as u64
    }
}

fn weight(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + RECORD_OVERHEAD_BYTES
}

/// The size-limited record cache and the recent history.
#[derive(Debug)]
pub(super) struct Values {
    cache: Cache<Revision, Arc<KeyValue>, ByBytes>,
    size: Mutex<CacheSize>,
    recent: RwLock<Recent>,
    /// The keys in `changes` may take half as much.
    pub(super) recent_bytes_max: AtomicUsize,
    changes: RwLock<Changes>,
}

#[derive(Debug)]
struct CacheSize {
    bytes_max: u64,
    /// The bytes of recent reads that missed.
    missed: u64,
}

impl CacheSize {
    fn bytes(&self) -> u64 {
        (CACHE_BYTES_MIN + self.missed - self.missed % CACHE_STEP_BYTES).min(self.bytes_max)
    }
}

/// Key creations and deletions in revision order, complete from `complete_from` on.
#[derive(Debug)]
struct Changes {
    queue: VecDeque<Change>,
    complete_from: i64,
    bytes: usize,
}

#[derive(Debug)]
struct Change {
    revision: i64,
    created: bool,
    key: Box<[u8]>,
}

/// The events of recent transactions by revision, complete from `complete_from` on.
#[derive(Debug)]
struct Recent {
    txns: VecDeque<(i64, Arc<[Event]>)>,
    complete_from: i64,
    events: usize,
    bytes: usize,
    /// For how many of the last transactions the replaced records may be cached, and their size.
    replacing: usize,
    replaced_bytes: usize,
}

fn replaced_bytes(events: &[Event]) -> usize {
    let replacing = events.iter().filter(|event| event.prev.is_some());
    let sizes = replacing.map(|event| event.prev_bytes as usize + RECORD_OVERHEAD_BYTES);
    sizes.sum()
}

impl Values {
    /// Creates an empty cache for a store at `revision`.
    pub(super) fn new(cache_bytes: u64, revision: i64) -> Self {
        let size = CacheSize {
            bytes_max: cache_bytes,
            missed: 0,
        };
        let options = OptionsBuilder::new()
            .shards(CACHE_SHARDS)
            .hot_allocation(KEPT_SHARE)
            .estimated_items_capacity((cache_bytes / 1024).clamp(16, 1 << 16) as usize)
            .weight_capacity(size.bytes())
            .build()
            .expect("both capacities are set");
        Self {
            cache: Cache::with_options(options, ByBytes, <_>::default(), <_>::default()),
            size: Mutex::new(size),
            recent_bytes_max: RECENT_BYTES_MAX.into(),
            recent: RwLock::new(Recent {
                txns: VecDeque::new(),
                complete_from: revision + 1,
                events: 0,
                bytes: 0,
                replacing: 0,
                replaced_bytes: 0,
            }),
            changes: RwLock::new(Changes {
                queue: VecDeque::new(),
                complete_from: revision + 1,
                bytes: 0,
            }),
        }
    }

    pub(super) fn get(&self, revision: Revision) -> Option<Arc<KeyValue>> {
        self.cache.get(&revision)
    }

    pub(super) fn insert(&self, revision: Revision, kv: Arc<KeyValue>) {
        self.cache.insert(revision, kv);
    }

    /// Caches records that a read had to fetch from the engine, and makes room for them.
    pub(super) fn insert_missed(&self, records: Vec<(Revision, Arc<KeyValue>)>) {
        let bytes: usize = records.iter().map(|(_, kv)| weight(kv)).sum();
        self.resize(|size| size.missed = (size.missed + bytes as u64).min(size.bytes_max));
        for (revision, kv) in records {
            self.insert(revision, kv);
        }
    }

    pub(super) fn limit(&self, bytes: u64) {
        self.resize(|size| size.bytes_max = bytes);
    }

    pub(super) fn age(&self) {
        self.resize(|size| size.missed -= size.missed / MISS_LIFE);
    }

    fn resize(&self, change: impl FnOnce(&mut CacheSize)) {
        let mut size = self.size.lock();
        let before = size.bytes();
        change(&mut size);
        if size.bytes() != before {
            // No record fits this least size. From 0, quick_cache would forget `KEPT_SHARE`.
            self.cache
                .set_capacity(size.bytes().max(RECORD_OVERHEAD_BYTES as u64));
        }
    }

    pub(super) fn cached_bytes(&self) -> u64 {
        self.cache.weight()
    }

    /// The size of a cached record. Unlike [`Self::get`], this does not count as a use.
    pub(super) fn weight_of(&self, revision: Revision) -> Option<usize> {
        self.cache.peek(&revision).map(|kv| weight(&kv))
    }

    /// Records a transaction's events. Must be called in revision order.
    pub(super) fn remember(&self, revision: i64, events: &Arc<[Event]>) {
        let bytes_max = self.recent_bytes_max.load(Relaxed);
        self.changes
            .write()
            .remember(revision, events, bytes_max / 2);

        let bytes = events.iter().map(|event| weight(&event.kv)).sum::<usize>();
        let mut recent = self.recent.write();
        while recent.replaced_bytes > REPLACED_BYTES_MAX {
            self.drop_oldest_replaced(&mut recent);
        }
        recent.txns.push_back((revision, Arc::clone(events)));
        recent.replacing += 1;
        recent.replaced_bytes += replaced_bytes(events);
        recent.events += events.len();
        recent.bytes += bytes;
        while recent.events > RECENT_EVENTS_MAX || recent.bytes > bytes_max {
            if recent.replacing == recent.txns.len() {
                self.drop_oldest_replaced(&mut recent);
            }
            let Some((revision, events)) = recent.txns.pop_front() else {
                break;
            };
            recent.events -= events.len();
            recent.bytes -= events.iter().map(|event| weight(&event.kv)).sum::<usize>();
            recent.complete_from = revision + 1;
        }
    }

    fn drop_oldest_replaced(&self, recent: &mut Recent) {
        let (_, events) = &recent.txns[recent.txns.len() - recent.replacing];
        for replaced in events.iter().filter_map(|event| event.prev) {
            self.cache.remove(&replaced);
        }
        recent.replaced_bytes -= replaced_bytes(events);
        recent.replacing -= 1;
    }

    /// The net change in the number of keys matching `counts` between two revisions; None if the
    /// history does not reach back that far.
    pub(super) fn growth(
        &self,
        after: i64,
        upto: i64,
        counts: impl Fn(&[u8]) -> bool,
    ) -> Option<i64> {
        let changes = self.changes.read();
        if after + 1 < changes.complete_from {
            return None;
        }
        let at = |revision| {
            let queue = &changes.queue;
            queue.partition_point(|change| change.revision <= revision)
        };
        let between = changes.queue.range(at(after)..at(upto).max(at(after)));
        let counted = between.filter(|change| counts(&change.key));
        Some(
            counted
                .map(|change| if change.created { 1 } else { -1 })
                .sum(),
        )
    }

    /// The transactions with `from <= revision <= to`, if all of them are still cached.
    pub(super) fn recent(&self, from: i64, to: i64) -> Option<Vec<(i64, Arc<[Event]>)>> {
        let recent = self.recent.read();
        if from < recent.complete_from {
            return None;
        }
        let first = recent
            .txns
            .partition_point(|(revision, _)| *revision < from);
        let last = recent.txns.partition_point(|(revision, _)| *revision <= to);
        (first <= last).then(|| recent.txns.range(first..last).cloned().collect())
    }
}

impl Changes {
    fn remember(&mut self, revision: i64, events: &[Event], bytes_max: usize) {
        for event in events {
            let created = match event.kind {
                EventKind::Put if event.prev.is_some() => continue,
                EventKind::Put => true,
                EventKind::Delete => false,
            };
            self.bytes += event.kv.key.len();
            // Copy the key, because it shares its allocation with the value.
            let key = Box::from(&event.kv.key[..]);
            self.queue.push_back(Change {
                revision,
                created,
                key,
            });
            // Within the loop, so that a large delete does not grow the queue.
            self.evict(bytes_max);
        }
    }

    fn evict(&mut self, bytes_max: usize) {
        while self.queue.len() > CHANGES_MAX || self.bytes > bytes_max {
            let Some(gone) = self.queue.pop_front() else {
                return;
            };
            self.bytes -= gone.key.len();
            self.complete_from = gone.revision + 1;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::revision::Revision;

    fn event(kind: EventKind, key: &str, prev: Option<i64>) -> Event {
        Event {
            kind,
            kv: KeyValue {
                key: key.to_owned().into(),
                ..KeyValue::default()
            },
            prev: prev.map(|main| Revision::new(main, 0)),
            prev_bytes: 0,
        }
    }

    #[test]
    fn replaced_and_deleted_records_leave_the_cache_with_their_events() {
        let values = Values::new(1 << 30, 1);
        let last = 1 + 4 * RECENT_EVENTS_MAX as i64;
        for main in 2..=last {
            let (key, is_put) = (format!("{}", main / 2), main % 2 == 0);
            let event = if is_put {
                let put = event(EventKind::Put, &key, None);
                values.insert(Revision::new(main, 0), Arc::new(put.kv.clone()));
                put
            } else {
                event(EventKind::Delete, &key, Some(main - 1))
            };
            values.remember(main, &vec![event].into());
        }
        assert_eq!(values.cache.len(), RECENT_EVENTS_MAX / 2);
        assert!(values.weight_of(Revision::new(last - 1, 0)).is_some());
    }

    /// As under Kubernetes: Leases that are renewed, pods that change a few times in a row, and a
    /// cache that has long been filled by objects that no longer change.
    #[test]
    fn a_key_that_changes_again_within_megabytes_of_other_writes_finds_its_previous_value() {
        let values = Values::new(64 << 20, 1);
        values.limit(0);
        values.limit(64 << 20);
        let (mut revisions, mut current) = (2.., std::collections::HashMap::new());
        let mut put = |key: String, bytes: u32| {
            let main = revisions.next().unwrap();
            let mut event = event(EventKind::Put, &key, current.insert(key.clone(), main));
            (event.kv.value, event.prev_bytes) = (vec![0; bytes as usize].into(), bytes);
            values.insert(Revision::new(main, 0), Arc::new(event.kv.clone()));
            let prev = event.prev;
            values.remember(main, &vec![event].into());
            prev.is_some_and(|prev| values.weight_of(prev).is_none())
        };
        let mut misses = 0;
        for turn in 0..20_000 {
            misses += usize::from(put(format!("lease {}", turn % 500), 500));
            misses += usize::from(put(format!("pod {}", turn / 6), 10_000));
        }
        assert_eq!(misses, 0);
    }

    #[test]
    fn the_cache_grows_by_missed_reads_and_not_by_writes_and_shrinks_again() {
        let values = Values::new(64 << 20, 1);
        let kv = Arc::new(KeyValue {
            value: vec![0; 100_000].into(),
            ..KeyValue::default()
        });
        let record = |main| (Revision::new(main, 0), Arc::clone(&kv));
        for (revision, kv) in (0..1000).map(record) {
            values.insert(revision, kv);
        }
        assert!(values.cached_bytes() <= CACHE_BYTES_MIN);
        values.insert_missed((1000..1300).map(record).collect());
        assert!(values.cached_bytes() > 3 * CACHE_BYTES_MIN);
        values.insert_missed((2000..3000).map(record).collect());
        assert!(values.cached_bytes() <= 64 << 20);
        for _ in 0..5 * MISS_LIFE {
            values.age();
        }
        assert!(values.cached_bytes() <= CACHE_BYTES_MIN);
    }

    #[test]
    fn growth_counts_creations_and_deletions_until_they_are_evicted() {
        let values = Values::new(0, 1);
        let put = |key, prev| event(EventKind::Put, key, prev);
        let txns = [
            vec![put("a", None), put("b", None)],
            vec![put("a", Some(2))],
            vec![event(EventKind::Delete, "a", Some(3)), put("c", None)],
        ];
        for (revision, events) in (2..).zip(txns) {
            values.remember(revision, &events.into());
        }
        let growth = |after, upto| values.growth(after, upto, |key| key != b"b");
        assert_eq!(growth(1, 4), Some(1));
        assert_eq!(growth(1, 3), Some(1));
        assert_eq!(growth(2, 3), Some(0));
        assert_eq!(growth(3, 4), Some(0));
        assert_eq!(growth(4, 4), Some(0));
        assert_eq!(growth(0, 4), None);
        for revision in 5..5 + CHANGES_MAX as i64 {
            values.remember(revision, &vec![put("d", None)].into());
        }
        assert_eq!(growth(3, 4), None);
        assert_eq!(growth(4, 6), Some(2));
    }
}
