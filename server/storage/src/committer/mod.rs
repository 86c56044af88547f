//! Queues applied entries and writes them to the engine in batches (write-behind).
//!
//!     apply --push--> [ entry | entry | entry | entry ] --batch--> engine
//!                        ^                ^
//!                        |                first entry not synced in the log: writing stops here
//!                        overlay: readers find records here until the engine has them
//!
//! Promises: a batch holds whole entries, and records the applied position, revision and live bytes
//! after the last one. Two rules keep log and engine consistent across a power cut:
//!
//! 1. An entry is written only after it is synced in the local log (`set_log_synced`).
//! 2. The log is purged only up to `durable`.
//!
//! A failed write is never retried: it stops the committer and the node (invariant 6).
//!
//! Not here: what a batch means.
//!
//! etcd: server/storage/backend/batch_tx.go, which holds one open transaction of the engine
//! instead.

use std::collections::VecDeque;
use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use ballast_api::mvccpb::KeyValue;
use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard, RwLock};

use crate::activity::{Activity, WorkingThread};
use crate::backend::{Batch, Engine, EngineSize};
use crate::clock;
use crate::error::StorageError;
use crate::index_file::IndexFile;
use crate::observer::{StoreObserver, Unobserved};
use crate::record::Entry;
use crate::revision::Revision;
use crate::runner::Wait;
use crate::schema::Table;
use crate::sums::Sums;
use crate::unsynced;
use crate::{LogPosition, assert_in_tests};

mod encode;
mod tracker;

pub use encode::{decode_position, encode_position, put_record_key};
pub use tracker::{ChangeTracker, ChangedKey};

/// Apply blocks when more bytes are pending, unless a lower limit is set. This is several batches,
/// so only a slow disk causes it.
pub const PENDING_BYTES_MAX: usize = 64 << 20;
/// Apply blocks when more entries are pending: each takes memory and slows overlay searches.
pub const PENDING_ENTRIES_MAX: usize = 200_000;
/// Large enough to amortize a sync, small enough to keep the sync short.
pub(crate) const BATCH_BYTES_MAX: usize = 8 << 20;
/// A synced write has an overhead that grows with the database. Batches smaller than the overhead
/// are delayed to limit it to this rate. The delay is safe: the entries are in the log.
const OVERHEAD_BYTES_PER_SECOND: u64 = 128 << 10;
/// The memory that an entry takes in addition to its records.
const ENTRY_OVERHEAD_BYTES: usize = 128;

/// A revision record that is not yet in the engine.
#[derive(Clone, Debug)]
pub struct PendingRecord {
    pub revision: Revision,
    pub tombstone: bool,
    /// The message to store. A tombstone has only the key.
    pub kv: Arc<KeyValue>,
}

/// The engine writes of one log entry.
#[derive(Debug, Default)]
pub struct Pending {
    pub position: LogPosition,
    /// The current revision after this entry.
    pub revision: i64,
    /// The live bytes after this entry.
    pub live_bytes: u64,
    /// Ascending, all with the same main revision.
    pub records: Vec<PendingRecord>,
    /// Writes to the small tables.
    pub ops: Vec<(Bytes, Option<Bytes>)>,
    /// Approximate memory use.
    pub bytes: usize,
}

impl Pending {
    fn op_count(&self) -> usize {
        self.records.len() + self.ops.len()
    }
}

/// The time and the number of writes after which a batch is committed.
#[derive(Clone, Copy, Debug)]
pub struct Limits {
    pub batch_interval: Duration,
    pub batch_limit: usize,
}

impl Limits {
    /// How long a batch of this size waits for more entries.
    fn interval(self, bytes: usize, overhead: u64) -> Duration {
        if bytes as u64 >= overhead {
            return self.batch_interval;
        }
        let spread = Duration::from_millis(overhead * 1000 / OVERHEAD_BYTES_PER_SECOND);
        self.batch_interval.max(spread)
    }
}

type FailureCall = Box<dyn FnOnce(Arc<StorageError>) + Send>;

/// Called when the queued entries are in the engine, or with an error if they never will be.
pub type FlushCall = Box<dyn FnOnce(Result<LogPosition, StorageError>) + Send>;

/// The queue between apply and the engine.
pub struct Committer {
    limits: Limits,
    engine: RwLock<Arc<dyn Engine>>,
    state: Mutex<State>,
    /// Wakes the committer when there may be something to write.
    work: Condvar,
    /// Wakes waiters after a write, a failure or a stop.
    progress: Condvar,
    /// The engine's size after the last write, cached because every put checks the quota.
    size: ArcSwap<EngineSize>,
    /// Held during each engine write, so any other holder sees the engine between batches.
    ///
    /// Always unlock it fairly. The committer and maintenance both take it in a loop, and after a
    /// plain unlock either could starve the other.
    writing: Mutex<Option<ChangeTracker>>,
    /// Checksums of the records written since a compaction last collected them.
    sums: Mutex<Sums>,
    /// Follows the engine's records. It is locked after `writing`.
    index_file: Mutex<IndexFile>,
    observer: OnceLock<Arc<dyn StoreObserver>>,
    /// The directory in which to mark a failed write for the next open.
    dir: Option<PathBuf>,
    thread: WorkingThread,
}

#[derive(Default)]
struct State {
    queue: VecDeque<Arc<Pending>>,
    bytes: usize,
    bytes_max: usize,
    ops: usize,
    /// Entries pushed and entries written since the start; the queue holds the difference.
    pushed: u64,
    written: u64,
    /// A caller is waiting for `written` to reach this number.
    wanted: u64,
    /// Callbacks and the value of `written` that each waits for, ascending.
    flushes: VecDeque<(u64, FlushCall)>,
    /// When the next batch started to accumulate.
    since: Option<Instant>,
    /// Entries are queued, but all are waiting for a log sync.
    awaits_log_sync: bool,
    log_synced: u64,
    durable: LogPosition,
    closing: bool,
    stopped: bool,
    failure: Option<Arc<StorageError>>,
    on_failure: Option<FailureCall>,
}

impl std::fmt::Debug for Committer {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Committer")
            .field("limits", &self.limits)
            .finish_non_exhaustive()
    }
}

impl Committer {
    pub fn new(engine: Arc<dyn Engine>, durable: LogPosition, limits: Limits) -> Self {
        let size = engine.size().unwrap_or_default();
        Self {
            limits,
            engine: RwLock::new(engine),
            state: Mutex::new(State {
                durable,
                bytes_max: PENDING_BYTES_MAX,
                ..State::default()
            }),
            work: Condvar::new(),
            progress: Condvar::new(),
            size: ArcSwap::from_pointee(size),
            writing: Mutex::new(None),
            sums: Mutex::default(),
            index_file: Mutex::default(),
            observer: OnceLock::new(),
            dir: None,
            thread: WorkingThread::default(),
        }
    }

    /// Makes a failed write leave an `UNSYNCED` marker in `dir`.
    #[must_use]
    pub fn with_marker_dir(self, dir: &Path) -> Self {
        Self {
            dir: Some(dir.to_owned()),
            ..self
        }
    }

    pub(crate) fn index_file(&self) -> &Mutex<IndexFile> {
        &self.index_file
    }

    pub fn activity(&self) -> Option<Activity> {
        self.thread.activity()
    }

    pub fn engine(&self) -> Arc<dyn Engine> {
        Arc::clone(&self.engine.read())
    }

    /// Sets the observer. Later calls are ignored.
    pub fn set_observer(&self, observer: Arc<dyn StoreObserver>) {
        let _ = self.observer.set(observer);
    }

    pub fn observer(&self) -> &dyn StoreObserver {
        self.observer
            .get()
            .map_or(&Unobserved, |observer| observer.as_ref())
    }

    /// Bytes on disk as of the last write.
    pub fn size(&self) -> EngineSize {
        **self.size.load()
    }

    pub fn limit_pending(&self, bytes: usize) {
        self.state.lock().bytes_max = bytes.min(PENDING_BYTES_MAX);
    }

    /// Whether [`Self::wait_for_room`] would return at once.
    pub fn has_room(&self) -> bool {
        self.state.lock().has_room()
    }

    /// Blocks while too much is pending. Returns at once after a failure or a close.
    pub fn wait_for_room(&self) {
        let mut state = self.state.lock();
        while !state.has_room() {
            self.progress.wait(&mut state);
        }
    }

    /// Queues an entry and returns its sequence number for [`Self::wait_written`].
    pub fn push(&self, pending: Pending) -> u64 {
        let mut state = self.state.lock();
        state.pushed += 1;
        if state.is_stopped() {
            return state.pushed;
        }
        state.assert_is_next(&pending);

        let overhead = self.size().write_overhead;
        let was_small = (state.bytes as u64) < overhead;
        state.bytes += pending.bytes + ENTRY_OVERHEAD_BYTES;
        state.ops += pending.op_count();
        state.queue.push_back(Arc::new(pending));

        // The committer sleeps until the batch is due, and is woken only if that time changes.
        let is_first = state.since.is_none();
        if is_first {
            state.since = Some(clock::now());
        }
        let is_due_sooner = was_small && state.bytes as u64 >= overhead;
        let wake = is_first || is_due_sooner || state.is_full(self.limits.batch_limit);
        let pushed = state.pushed;

        // Unlock before waking: the woken thread could get the lock and then wait for a core while
        // holding it.
        drop(state);
        if wake {
            self.work.notify_one();
        }
        pushed
    }

    pub fn set_log_synced(&self, index: u64) {
        let mut state = self.state.lock();
        if index <= state.log_synced {
            return;
        }
        state.log_synced = index;
        // In all other cases the committer can sleep until the next batch is due.
        let wake = state.awaits_log_sync || state.wanted > state.written;
        drop(state);
        if wake {
            self.work.notify_one();
        }
    }

    /// Records that the log was truncated after `last`; the replacement entries are not synced yet.
    pub fn set_log_truncated(&self, last: u64) {
        let mut state = self.state.lock();
        state.log_synced = state.log_synced.min(last);
    }

    pub fn durable(&self) -> LogPosition {
        self.state.lock().durable
    }

    /// Waits until all entries queued so far are in the engine.
    pub fn flush(&self) -> Result<LogPosition, StorageError> {
        let upto = self.state.lock().pushed;
        self.wait_written(upto)?;
        Ok(self.durable())
    }

    /// Like [`Self::flush`], but calls back, either at once or from the committer's thread.
    pub fn on_flushed(&self, call: FlushCall) {
        let mut state = self.state.lock();
        let upto = state.pushed;
        if state.written < upto && !state.is_stopped() {
            state.wanted = upto;
            state.flushes.push_back((upto, call));
            drop(state);
            self.work.notify_one();
            return;
        }
        let result = if state.written < upto {
            Err(state.stopped_error())
        } else {
            Ok(state.durable)
        };
        drop(state);
        call(result);
    }

    /// Fails all waiting flush callbacks.
    fn fail_flushes(&self) {
        let refused: Vec<_> = {
            let mut state = self.state.lock();
            let calls = std::mem::take(&mut state.flushes).into_iter();
            calls
                .map(|(_, call)| (call, state.stopped_error()))
                .collect()
        };
        for (call, why) in refused {
            call(Err(why));
        }
    }

    /// Whether entry number `upto` is in the engine.
    pub(crate) fn has_written(&self, upto: u64) -> bool {
        self.state.lock().written >= upto
    }

    /// Waits until entry number `upto` is in the engine.
    pub fn wait_written(&self, upto: u64) -> Result<(), StorageError> {
        let mut state = self.state.lock();
        if state.wanted < upto {
            state.wanted = upto;
            self.work.notify_one();
        }
        while state.written < upto {
            if state.is_stopped() {
                return Err(state.stopped_error());
            }
            self.progress.wait(&mut state);
        }
        Ok(())
    }

    pub fn failure(&self) -> Option<Arc<StorageError>> {
        self.state.lock().failure.clone()
    }

    pub fn on_failure(&self, call: FailureCall) {
        let mut state = self.state.lock();
        match state.failure.clone() {
            Some(failure) => {
                drop(state);
                call(failure);
            }
            None => state.on_failure = Some(call),
        }
    }

    /// Stops the committer permanently. Only the first error is kept.
    pub fn fail(&self, error: StorageError) {
        let failure = Arc::new(error);
        let mut state = self.state.lock();
        if state.failure.is_some() {
            return;
        }
        tracing::error!(error = %failure, "storage failed, stopping; check the disk before restarting");
        state.failure = Some(Arc::clone(&failure));

        // Under the lock, so that the cause is known before any caller sees a mere stop.
        if let Some(call) = state.on_failure.take() {
            call(failure);
        }
        drop(state);

        self.work.notify_all();
        self.progress.notify_all();
        self.fail_flushes();
    }

    /// Like [`Self::fail`], and returns the error to pass to the caller.
    pub fn stop(&self, error: StorageError) -> StorageError {
        let first = error.to_string();
        self.fail(error);
        StorageError::Stopped { first }
    }

    /// Asks the thread to write all entries that are synced in the log, and exit.
    pub fn close(&self) {
        self.state.lock().closing = true;
        self.work.notify_all();
    }

    /// Whether the committer is closing or has stopped.
    pub fn is_closing(&self) -> bool {
        let state = self.state.lock();
        state.closing || state.is_stopped()
    }

    /// Asks the thread to exit without writing anything more.
    pub fn abandon(&self) {
        self.state.lock().stopped = true;
        self.work.notify_all();
        self.progress.notify_all();
        self.fail_flushes();
    }

    /// Looks up each revision among the pending records.
    pub fn records(&self, revisions: &[Revision]) -> Vec<Option<PendingRecord>> {
        let state = self.state.lock();
        revisions
            .iter()
            .map(|revision| state.find(*revision))
            .collect()
    }

    /// Returns pending records with `from <= revision` and `main <= to`, ascending. A reader must
    /// call this before reading the engine, or it could miss records written in between.
    pub fn records_between(&self, from: Revision, to: i64) -> Vec<PendingRecord> {
        let state = self.state.lock();
        let first = state.queue.partition_point(|p| p.revision < from.main);
        let mut out = Vec::new();
        for pending in state.queue.range(first..) {
            if pending
                .records
                .first()
                .is_some_and(|r| r.revision.main > to)
            {
                break;
            }
            out.extend(
                pending
                    .records
                    .iter()
                    .filter(|r| r.revision >= from)
                    .cloned(),
            );
        }
        out
    }

    /// Runs `work` between two batches, passing it the change tracker and a function that swaps the
    /// engine. This blocks the committer, but not apply.
    pub fn between_batches<T>(
        &self,
        work: impl FnOnce(&mut Option<ChangeTracker>, &mut dyn FnMut(Arc<dyn Engine>)) -> T,
    ) -> T {
        let mut tracker = self.writing.lock();
        let result = work(&mut tracker, &mut |engine| {
            if let Ok(size) = engine.size() {
                self.size.store(Arc::new(size));
            }
            *self.engine.write() = engine;
        });
        MutexGuard::unlock_fair(tracker);
        result
    }

    /// Writes a maintenance batch ahead of the queue. It must not touch any key that a queued entry
    /// writes. With `lazily`, it becomes durable with the next synced batch.
    pub fn write_now(&self, batch: &Batch, lazily: bool) -> Result<(), StorageError> {
        let mut writing = self.writing.lock();
        let written = self.write(&mut writing, batch, lazily);
        MutexGuard::unlock_fair(writing);

        written.map_err(|error| {
            if matches!(error, StorageError::Stopped { .. }) {
                return error;
            }
            self.stop(error)
        })
    }

    fn write(
        &self,
        tracker: &mut Option<ChangeTracker>,
        batch: &Batch,
        lazily: bool,
    ) -> Result<(), StorageError> {
        // Check under the write lock: after a failed database swap, neither database may change.
        {
            let state = self.state.lock();
            if state.failure.is_some() {
                return Err(state.stopped_error());
            }
        }

        let is_removal = |op: &&(Bytes, Option<Bytes>)| op.1.is_none() && Table::Key.has(&op.0);
        let removals = batch.ops.iter().filter(is_removal);
        let removals: Vec<_> = removals.map(|(key, _)| &key[..]).collect();
        self.index_file.lock().remove(&removals);

        let engine = self.engine();
        let started = clock::now();
        let written = if lazily {
            engine.write_lazily(batch)
        } else {
            engine.write(batch)
        };
        // A closed store attempted no write, so it needs no marker.
        if let (Err(error), Some(dir)) = (&written, &self.dir)
            && !matches!(error, StorageError::Stopped { .. })
        {
            unsynced::mark_unsynced(dir);
        }
        written?;

        self.observer().committed(started.elapsed());
        self.size.store(Arc::new(engine.size()?));
        if let Some(tracker) = tracker {
            tracker.track(batch);
        }
        Ok(())
    }

    /// Writes at most one batch. Returns false when the committer has finished.
    pub fn step(&self, wait: Wait) -> bool {
        let _working = self.thread.enter();
        let Some(entries) = self.next_entries(wait) else {
            self.abandon();
            return false;
        };
        if entries.is_empty() {
            return true;
        }

        // The records are listed under the same lock, so that a defragmentation finds the index
        // file and the engine in step.
        let batch = encode::batch_of(&entries);
        let mut writing = self.writing.lock();
        let written = self.write(&mut writing, &batch, false);
        let written = written.map(|()| self.list_records(&batch));
        MutexGuard::unlock_fair(writing);

        // The entries leave the overlay only now, so a reader always finds them in one place.
        match written {
            Ok(()) => self.finish(&entries),
            Err(error) => self.fail(error),
        }
        true
    }

    /// Adds the records of a synced batch to the sums and the index file.
    fn list_records(&self, batch: &Batch) {
        let (mut index_file, mut sums) = (self.index_file.lock(), self.sums.lock());
        for (key, value) in &batch.ops {
            // An invalid record stays out, so the next open reads it and names it.
            if let Some(value) = value
                && Table::Key.has(key)
                && let Ok(entry) = Entry::of(&key[1..], value, Path::new(""))
            {
                sums.add(&entry);
                index_file.add(&entry);
            }
        }
        index_file.limit_to_half_of(self.size().allocated);
    }

    /// Returns the checksums of the records written since the last call.
    pub(crate) fn take_sums(&self) -> Sums {
        std::mem::take(&mut self.sums.lock())
    }

    /// Returns the next batch's entries once they are due, or None when the committer must exit.
    fn next_entries(&self, wait: Wait) -> Option<Vec<Arc<Pending>>> {
        let mut state = self.state.lock();
        loop {
            if state.stopped || state.failure.is_some() {
                return None;
            }

            // After a power cut the engine must not be ahead of the log. So even a close leaves out
            // the entries that the log has not synced.
            let allowed = state.allowed();
            if allowed == 0 {
                if state.closing {
                    return None;
                }
                if wait == Wait::No {
                    return Some(Vec::new());
                }
                state.awaits_log_sync = !state.queue.is_empty();
                self.work.wait(&mut state);
                state.awaits_log_sync = false;
                continue;
            }

            // Waiting loses nothing, since the log has the entries, and it saves syncs.
            let urgent = wait == Wait::No
                || state.closing
                || state.wanted > state.written
                || state.is_full(self.limits.batch_limit);
            let due = state.since.unwrap_or_else(clock::now)
                + self
                    .limits
                    .interval(state.bytes, self.size().write_overhead);
            if urgent || due <= clock::now() {
                return Some(state.queue.range(..allowed).cloned().collect());
            }
            self.work.wait_until(&mut state, due);
        }
    }

    /// Takes the entries of a synced batch off the queue, and reports them as durable.
    fn finish(&self, entries: &[Arc<Pending>]) {
        let mut state = self.state.lock();
        for entry in entries {
            let oldest = state.queue.pop_front();
            assert_in_tests!(
                oldest.is_some_and(|oldest| Arc::ptr_eq(&oldest, entry)),
                "entries reach the engine in order: {:?} was not the oldest",
                entry.position
            );
            state.bytes -= entry.bytes + ENTRY_OVERHEAD_BYTES;
            state.ops -= entry.op_count();
            state.durable = entry.position;
        }
        state.written += entries.len() as u64;
        state.since = (!state.queue.is_empty()).then(clock::now);
        assert_in_tests!(
            !state.queue.is_empty() || (state.bytes == 0 && state.ops == 0),
            "an empty queue takes no room: it counts {} bytes and {} writes",
            state.bytes,
            state.ops
        );

        // The callbacks run without the lock, so they may call the committer.
        let flushed = state
            .flushes
            .partition_point(|(upto, _)| *upto <= state.written);
        let flushed: Vec<_> = state.flushes.drain(..flushed).collect();
        let durable = state.durable;
        drop(state);
        self.progress.notify_all();
        for (_, call) in flushed {
            call(Ok(durable));
        }
    }
}

impl State {
    /// Asserts the order on which replay and the overlay's searches rely.
    fn assert_is_next(&self, next: &Pending) {
        // Offline commands and a forced start write at the position that is already applied.
        let newest = self.queue.back();
        let position = newest.map_or(self.durable, |newest| newest.position);
        assert_in_tests!(
            next.position.index >= position.index,
            "the applied position never falls: {:?} follows {position:?}",
            next.position
        );

        let (revision, rise) = (next.revision, i64::from(!next.records.is_empty()));
        assert_in_tests!(
            newest.is_none_or(|newest| revision == newest.revision + rise),
            "only an entry with records takes a revision, and the next one: it has {revision}"
        );

        let mut records = (0..).zip(&next.records);
        assert_in_tests!(
            records.all(|(sub, record)| record.revision == Revision::new(revision, sub)),
            "the records of revision {revision} are numbered from 0"
        );
    }

    fn is_stopped(&self) -> bool {
        self.failure.is_some() || self.stopped
    }

    fn has_room(&self) -> bool {
        (self.bytes <= self.bytes_max && self.queue.len() <= PENDING_ENTRIES_MAX)
            || self.is_stopped()
    }

    /// The error for operations that come after a failure or a close.
    fn stopped_error(&self) -> StorageError {
        let failure = self.failure.as_ref();
        StorageError::Stopped {
            first: failure.map_or_else(|| "the store is closed".to_owned(), ToString::to_string),
        }
    }

    /// Leaves room for at least two batches: one that is written, and one that fills.
    fn batch_bytes_max(&self) -> usize {
        BATCH_BYTES_MAX.min(self.bytes_max / 2)
    }

    fn is_full(&self, batch_limit: usize) -> bool {
        self.bytes >= self.batch_bytes_max() || self.ops >= batch_limit
    }

    /// How many entries at the front may be written together now.
    fn allowed(&self) -> usize {
        let mut bytes = 0;
        let mut count = 0;
        for entry in &self.queue {
            if entry.position.index > self.log_synced {
                break;
            }
            bytes += entry.bytes;
            if count > 0 && bytes > self.batch_bytes_max() {
                break;
            }
            count += 1;
        }
        count
    }

    fn find(&self, revision: Revision) -> Option<PendingRecord> {
        // An entry without records repeats the previous revision, so the first match has the
        // records.
        let i = self.queue.partition_point(|p| p.revision < revision.main);
        let pending = self.queue.get(i)?;
        let record = pending.records.get(usize::try_from(revision.sub).ok()?)?;
        (record.revision == revision).then(|| record.clone())
    }
}

#[cfg(test)]
mod tests;
