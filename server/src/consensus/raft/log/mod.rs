//! Implements openraft's log storage on the write-ahead log (WAL).
//!
//! Promises: an entry is synced before it is reported to openraft as flushed. The store learns the
//! synced index before openraft does, and writes only synced entries to the database. An entry is
//! purged only once it is durable there.
//!
//! Recent entries are cached decoded, so that applying them needs no disk read and no parsing.
//!
//! Not here: when the log is purged (`replication/purge.rs`), how long a follower delays that
//! (`cutoff.rs`).

pub(super) mod cutoff;
pub(super) mod direct;
pub(super) mod placeholders;
pub(super) mod view;

use std::collections::{BTreeMap, VecDeque};
use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds, RangeInclusive};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use ballast_api::etcdserverpb::RequestOp;
use ballast_storage::mvcc::Store;
use ballast_storage::wal::{Done, Wal};
use ballast_storage::{LogPosition, StorageError, assert_always};
use futures::Stream;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{EntryPayload, OptionalSend, RaftLogReader};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};

use crate::consensus::raft::entry::{
    Entry, LogId, TypeConfig, Vote, decode_entry, decode_vote, encode_entry, encode_vote, log_id,
    position,
};
use crate::consensus::raft::failure::StopSignal;
use crate::runtime::clock;
use crate::runtime::threads::may_block;
use crate::state::apply::txn;

/// The size of the entry cache: enough for the entries between append and apply.
const RECENT_ENTRIES_MAX: usize = 2048;
/// An entry keeps its request's buffers alive, so at an ordinary rate it leaves much sooner.
const RECENT_AGE_MAX: Duration = Duration::from_secs(2);
/// A pause between two entries ages the others by at most this. A new leader and its followers need
/// the entries from before the election, and must not depend on a read from the disk for them.
const PAUSE_COUNTED_MAX: Duration = Duration::from_millis(100);
/// The size limit of one read for replication or for apply.
const READ_BYTES_MAX: usize = 1 << 20;

#[derive(Debug, Default)]
struct EntryCache {
    entries: VecDeque<Cached>,
    bytes: usize,
    bytes_max: usize,
    /// The membership entries that were appended since the start, by index. They are few, and stay
    /// for as long as the log has them (`placeholders.rs`).
    memberships: BTreeMap<u64, Entry>,
    /// For how long entries have been arriving, without the long pauses.
    active_time: Duration,
    pushed_at: Option<Instant>,
}

#[derive(Debug)]
struct Cached {
    entry: Entry,
    bytes: usize,
    /// The cache's `active_time` when the entry arrived.
    at: Duration,
}

impl Cached {
    fn index(&self) -> u64 {
        position(&self.entry.log_id).index
    }
}

impl EntryCache {
    fn new(bytes_max: usize) -> Self {
        Self {
            bytes_max,
            ..Self::default()
        }
    }

    fn push(&mut self, entry: Entry, bytes: usize, now: Instant) {
        if matches!(entry.payload, EntryPayload::Membership(_)) {
            let index = position(&entry.log_id).index;
            self.memberships.insert(index, entry.clone());
        }

        let pause = self.pushed_at.replace(now).map(|before| now - before);
        self.active_time += pause.unwrap_or_default().min(PAUSE_COUNTED_MAX);
        let at = self.active_time;

        self.entries.push_back(Cached { entry, bytes, at });
        self.bytes += bytes;
        loop {
            let is_full = self.entries.len() > RECENT_ENTRIES_MAX || self.bytes > self.bytes_max;
            let must_go = |cached: &mut Cached| is_full || cached.at + RECENT_AGE_MAX < at;
            let Some(gone) = self.entries.pop_front_if(must_go) else {
                return;
            };
            self.bytes -= gone.bytes;
        }
    }

    fn truncate_after(&mut self, index: u64) {
        self.memberships.retain(|at, _| *at <= index);
        while let Some(gone) = self.entries.pop_back_if(|cached| cached.index() > index) {
            self.bytes -= gone.bytes;
        }
    }

    fn purge(&mut self, upto: u64) {
        self.memberships.retain(|at, _| *at > upto);
        while let Some(gone) = self.entries.pop_front_if(|cached| cached.index() <= upto) {
            self.bytes -= gone.bytes;
        }
    }

    /// Returns entry `first` and as many more as fit into `bytes_max`. None if `first` is not
    /// cached.
    fn from(&self, first: u64, last: u64, bytes_max: usize) -> Option<Vec<Entry>> {
        let slot = first.checked_sub(self.entries.front()?.index())? as usize;
        if slot >= self.entries.len() {
            return None;
        }
        let count = (last - first + 1) as usize;
        let mut found = Vec::new();
        let mut left = bytes_max;
        for Cached { entry, bytes, .. } in self.entries.range(slot..).take(count) {
            if *bytes > left && !found.is_empty() {
                break;
            }
            left = left.saturating_sub(*bytes);
            found.push(entry.clone());
        }
        Some(found)
    }
}

/// The memory of a transaction's operations, which is many times their encoded size.
fn operations_bytes(entry: &Entry) -> usize {
    match &entry.payload {
        EntryPayload::Normal(command) => command.0.txn.as_ref().map_or(0, txn::operations),
        _ => 0,
    }
    .saturating_mul(size_of::<RequestOp>())
}

/// Counts the WAL writes that were submitted and those that have completed.
#[derive(Debug, Default)]
struct Writes {
    submitted: AtomicU64,
    completed: AtomicU64,
    /// Signalled by each write that is submitted.
    begun: Notify,
}

/// A handle to the log. Clones share it.
#[derive(Clone, Debug)]
pub struct LogStore {
    wal: Arc<Wal>,
    store: Arc<Store>,
    recent: Arc<Mutex<EntryCache>>,
    committed: Arc<AtomicU64>,
    writes: Arc<Writes>,
    disk_hangs: Arc<AtomicBool>,
    stop: StopSignal,
}

impl LogStore {
    pub(crate) fn new(wal: Arc<Wal>, store: Arc<Store>, stop: StopSignal) -> Self {
        store.set_log_synced(wal.last().index);
        Self {
            committed: Arc::new(AtomicU64::new(wal.committed().index)),
            wal,
            recent: Arc::new(Mutex::new(EntryCache::new(2 * store.recent_bytes_max()))),
            store,
            writes: Arc::default(),
            disk_hangs: Arc::default(),
            stop,
        }
    }

    /// The last index known to be committed.
    pub(crate) fn committed_index(&self) -> u64 {
        self.committed.load(Ordering::Acquire)
    }

    pub(super) fn set_disk_hangs(&self, hangs: bool) {
        self.disk_hangs.store(hangs, Ordering::Release);
    }

    /// CRC-32C of the command at this position, if the log has one there.
    ///
    /// While the disk hangs, only cached entries have a checksum. Votes and appends ask for it, and
    /// the quorum may need a member that can still write its log.
    fn checksum(&self, at: LogPosition) -> Option<u32> {
        let entries = if self.disk_hangs.load(Ordering::Acquire) {
            self.recent.lock().from(at.index, at.index, 0)?
        } else {
            // A failed read has already stopped the member.
            self.read(at.index, at.index, 0).ok()?
        };

        let entry = entries.first()?;
        (position(&entry.log_id) == at && matches!(entry.payload, EntryPayload::Normal(_)))
            .then(|| crc32c::crc32c(&encode_entry(entry).payload))
    }

    fn read(&self, first: u64, last: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        if first > last {
            return Ok(Vec::new());
        }
        if let Some(found) = self.recent.lock().from(first, last, bytes_max) {
            return Ok(found);
        }
        let entries = may_block(|| self.wal.read(first, last, bytes_max)).map_err(|error| {
            self.stop.set_storage(&error);
            io::Error::other(error)
        })?;
        entries
            .iter()
            .map(|entry| {
                decode_entry(entry).map_err(|error| {
                    self.stop.set(&error);
                    io::Error::other(error)
                })
            })
            .collect()
    }

    /// Converts a range of openraft's indexes into the WAL's, which are greater by one. It leaves
    /// out the purged ones.
    fn indexes(&self, range: &impl RangeBounds<u64>) -> RangeInclusive<u64> {
        let first = match range.start_bound() {
            Bound::Included(start) => start + 1,
            Bound::Excluded(start) => start + 2,
            Bound::Unbounded => 1,
        };
        let last = match range.end_bound() {
            Bound::Included(end) => end + 1,
            Bound::Excluded(end) => *end,
            Bound::Unbounded => self.wal.last().index,
        };
        first.max(self.wal.purged().index + 1)..=last
    }

    /// Purges whatever the database holds. It is public for openraft's storage suite, which purges
    /// entries that it has never applied.
    pub fn purge_unchecked(&self, upto: LogPosition) {
        self.recent.lock().purge(upto.index);
        // Do not block openraft's core loop on the sync. The segments stay until it completes.
        let (done, _) = self.waiter();
        self.wal.purge(upto, done);
    }

    /// The number of completed writes, or None if no write is pending.
    pub(super) fn pending_progress(&self) -> Option<u64> {
        let completed = self.writes.completed.load(Ordering::Relaxed);
        (self.writes.submitted.load(Ordering::Relaxed) > completed).then_some(completed)
    }

    /// Returns once a write has been submitted since the last call. For one caller only.
    pub(super) async fn write_begun(&self) {
        self.writes.begun.notified().await;
    }

    /// The callback of one write: counts it, and stops the member when it fails.
    fn done(&self, then: impl FnOnce(Result<(), Arc<StorageError>>) + Send + 'static) -> Done {
        let (writes, stop) = (Arc::clone(&self.writes), self.stop.clone());
        writes.submitted.fetch_add(1, Ordering::Relaxed);
        writes.begun.notify_one();
        Box::new(move |result| {
            writes.completed.fetch_add(1, Ordering::Relaxed);
            if let Err(error) = &result {
                stop.set_storage(error);
            }
            then(result);
        })
    }

    /// Returns a WAL callback and the receiver of its result.
    fn waiter(&self) -> (Done, oneshot::Receiver<Result<(), Arc<StorageError>>>) {
        let (sender, receiver) = oneshot::channel();
        // The receiver is gone when openraft is shutting down.
        (self.done(|result| drop(sender.send(result))), receiver)
    }

    async fn wait(
        receiver: oneshot::Receiver<Result<(), Arc<StorageError>>>,
    ) -> Result<(), io::Error> {
        match receiver.await {
            Ok(Ok(())) => Ok(()),
            Ok(Err(error)) => Err(io::Error::other(error)),
            Err(_) => Err(io::Error::other("the write-ahead log writer has stopped")),
        }
    }
}

impl RaftLogReader<TypeConfig> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> Result<Vec<Entry>, io::Error> {
        let (mut next, last) = self.indexes(&range).into_inner();
        let mut entries = Vec::new();
        loop {
            let mut more = self.read(next, last, READ_BYTES_MAX)?;
            if more.is_empty() {
                return Ok(entries);
            }
            next += more.len() as u64;
            entries.append(&mut more);
        }
    }

    /// openraft uses this only for the entries that it passes on to the state machine.
    async fn entries_stream<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> impl Stream<Item = Result<Entry, io::Error>> + OptionalSend {
        let indexes = self.indexes(&range);
        futures::stream::iter(indexes.map_while(|index| self.placeholder(index)).map(Ok))
    }

    async fn read_vote(&mut self) -> Result<Option<Vote>, io::Error> {
        Ok(self.wal.vote().map(|vote| decode_vote(&vote)))
    }

    async fn limited_get_log_entries(
        &mut self,
        start: u64,
        end: u64,
    ) -> Result<Vec<Entry>, io::Error> {
        self.read(start + 1, end, READ_BYTES_MAX)
    }
}

impl RaftLogStorage<TypeConfig> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> Result<LogState<TypeConfig>, io::Error> {
        Ok(LogState {
            last_purged_log_id: log_id(self.wal.purged()),
            last_log_id: log_id(self.wal.last()),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> Result<(), io::Error> {
        let (done, receiver) = self.waiter();
        self.wal.save_vote(encode_vote(vote), done);
        Self::wait(receiver).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> Result<(), io::Error> {
        if let Some(committed) = committed {
            let committed = position(&committed);
            self.committed.store(committed.index, Ordering::Release);
            self.wal.save_committed(committed);
        }
        Ok(())
    }

    async fn read_committed(&mut self) -> Result<Option<LogId>, io::Error> {
        Ok(log_id(self.wal.committed()))
    }

    async fn append<I>(
        &mut self,
        entries: I,
        callback: IOFlushed<TypeConfig>,
    ) -> Result<(), io::Error>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut encoded = Vec::new();
        {
            let (mut recent, now) = (self.recent.lock(), clock::now());
            for entry in entries {
                let bytes = encode_entry(&entry);
                let decoded = operations_bytes(&entry);
                recent.push(entry, bytes.payload.len() + decoded, now);
                encoded.push(bytes);
            }
        }

        // The store hears of the sync first, so a flush that openraft then asks for can finish.
        let last = encoded.last().map_or(0, |entry| entry.position.index);
        let store = Arc::clone(&self.store);
        let done = self.done(move |result| {
            if result.is_ok() {
                store.set_log_synced(last);
            }
            callback.io_completed(result.map_err(io::Error::other));
        });
        self.wal.append(encoded, done);
        Ok(())
    }

    async fn truncate_after(&mut self, last_log_id: Option<LogId>) -> Result<(), io::Error> {
        let index = last_log_id.as_ref().map_or(0, |id| position(id).index);
        self.recent.lock().truncate_after(index);

        let (waiter, receiver) = self.waiter();
        let store = Arc::clone(&self.store);
        // The WAL runs callbacks in order: this one runs after the truncated entries were synced,
        // and before their replacements are.
        let done: Done = Box::new(move |result| {
            store.set_log_truncated(index);
            waiter(result);
        });
        self.wal.truncate_after(index, done);
        Self::wait(receiver).await
    }

    async fn purge(&mut self, upto: LogId) -> Result<(), io::Error> {
        let upto: LogPosition = position(&upto);

        // Until the database has synced an entry, the log holds this member's only copy.
        let durable = self.store.purgeable_index();
        assert_always!(
            upto.index <= durable,
            "nothing is purged before it is durable: {upto:?} is after {durable}"
        );

        self.purge_unchecked(upto);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::panic::AssertUnwindSafe;
    use std::path::Path;
    use std::time::Duration;

    use ballast_storage::backend::EngineKind;
    use ballast_storage::mvcc::StoreOptions;
    use ballast_storage::wal::{Identity, WalOptions};
    use futures::FutureExt;

    use super::*;
    use crate::consensus::raft::testing::ManualDisk;

    fn blank(term: u64, index: u64) -> Entry {
        Entry {
            log_id: log_id(LogPosition { term, index }).unwrap(),
            payload: EntryPayload::Blank,
        }
    }

    #[test]
    fn a_cached_read_is_limited_by_bytes_but_returns_at_least_one_entry() {
        let mut recent = EntryCache::new(usize::MAX);
        for index in 1..=10 {
            recent.push(blank(1, index), 100, clock::now());
        }
        let count = |first, bytes_max| recent.from(first, 10, bytes_max).map(|found| found.len());
        assert_eq!(count(1, usize::MAX), Some(10));
        assert_eq!(count(1, 350), Some(3));
        assert_eq!(count(9, 50), Some(1));
        assert_eq!(count(11, 350), None);
    }

    #[test]
    fn entries_leave_the_cache_with_age_but_not_for_the_pause_of_an_election() {
        let (mut recent, began) = (EntryCache::new(usize::MAX), clock::now());
        let oldest = |recent: &EntryCache| recent.entries[0].index();
        for index in 1..=300 {
            recent.push(
                blank(1, index),
                100,
                began + Duration::from_millis(10 * index),
            );
        }
        assert_eq!(oldest(&recent), 100);

        recent.push(blank(2, 301), 100, began + Duration::from_mins(1));
        assert_eq!(oldest(&recent), 110);
    }

    fn open_on(dir: &Path, log: &ManualDisk, engine: &ManualDisk) -> LogStore {
        let options = StoreOptions {
            dir: dir.join("db"),
            engine: EngineKind::Redb,
            value_cache_bytes: 0,
            engine_cache_bytes: 1 << 20,
            compaction_batch_limit: 1000,
            compaction_sleep: Duration::ZERO,
            batch_interval: Duration::ZERO,
            batch_limit: 1000,
        };
        let store = Store::open_on(options, engine).unwrap();
        let options = WalOptions::new(dir.join("wal"), Identity::default());
        let wal = Wal::open_on(options, log).unwrap();
        LogStore::new(wal, store, StopSignal::new())
    }

    #[tokio::test]
    async fn an_applied_entry_is_not_purged_before_it_is_durable() {
        let dir = tempfile::tempdir().unwrap();
        let (log, engine) = (ManualDisk::default(), ManualDisk::default());
        let mut logs = open_on(dir.path(), &log, &engine);
        let id = blank(1, 1).log_id;
        logs.append([blank(1, 1)], IOFlushed::noop()).await.unwrap();
        log.work();
        logs.store.begin(position(&id)).commit();

        let early = AssertUnwindSafe(logs.purge(id)).catch_unwind().await;
        let message = early.unwrap_err().downcast::<String>().unwrap();
        assert!(message.contains("nothing is purged before"), "{message}");
        assert_eq!(logs.wal.purged().index, 0);

        engine.work();
        logs.purge(id).await.unwrap();
        assert_eq!(logs.wal.purged().index, 1);
    }

    #[tokio::test]
    async fn entries_appended_after_a_truncation_are_synced_before_they_reach_the_database() {
        let dir = tempfile::tempdir().unwrap();
        let (log, engine) = (ManualDisk::default(), ManualDisk::default());
        let mut logs = open_on(dir.path(), &log, &engine);
        let store = Arc::clone(&logs.store);
        let apply = |term, index| drop(store.begin(LogPosition { term, index }).commit());

        let entries = [blank(1, 1), blank(1, 2), blank(1, 3)];
        logs.append(entries, IOFlushed::noop()).await.unwrap();
        log.work();
        apply(1, 1);
        engine.work();
        assert_eq!(store.durable().index, 1);
        // A new leader replaces entry 2, and commits it before it is synced here.
        let last = log_id(LogPosition { term: 1, index: 1 });
        let truncated = logs.truncate_after(last);
        let (truncated, ()) = futures::join!(truncated, async { log.work() });
        truncated.unwrap();
        logs.append([blank(2, 2)], IOFlushed::noop()).await.unwrap();
        apply(2, 2);
        engine.work();
        assert_eq!(store.durable().index, 1);
        log.work();
        engine.work();
        assert_eq!(store.durable().index, 2);
    }
}
