//! The write-ahead log: syncs Raft votes and entries before they are acknowledged.
//!
//!     append, save_vote, ... --> queue --> writer: one write and sync per group --> callbacks
//!     read <-- unwritten and recent entries from memory, older ones from their segment
//!
//! Promises: Ok in a callback means that the record and all earlier ones are synced. The next open
//! finds every acknowledged record, or fails with file and offset (`wal/recover.rs`). Nothing is
//! acknowledged after a failed write or sync. The log has no gaps, its term never falls, and a
//! truncation cuts no committed entry: a caller that asks otherwise panics before anything changes.
//!
//! Not here: what an entry means and when to purge (`server/src/consensus/raft`).
//!
//! etcd: server/storage/wal, with marks that tell a torn tail from damage.

pub mod dump;
mod fill;
pub mod foreign;
mod record;
mod recover;
mod segment;
mod sidecar;
#[cfg(test)]
mod tests;
mod writer;

use std::collections::VecDeque;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::{Condvar, Mutex, MutexGuard};

pub use record::{Identity, WalEntry, WalVote};
pub use recover::{COPY_ADVICE, LogFacts, inspect, inspect_copy, refuse_newer};

use crate::error::StorageError;
use crate::lock::Lock;
use crate::runner::{Runner, Threads};
use crate::{LogPosition, assert_always, assert_in_tests};
use record::{ENTRY_FIXED_BYTES, Record, Unreadable, record_bytes};
use segment::Segment;

/// The size of a segment, as in etcd.
pub const SEGMENT_BYTES: u64 = 64 << 20;
/// What a vote, a truncation or a purge counts towards the size of its group.
const SMALL_RECORD_BYTES: usize = 64;

/// Called once when the record is synced, or with an error if it never will be.
pub type Done = Box<dyn FnOnce(Result<(), Arc<StorageError>>) + Send>;

type FailureCall = Box<dyn FnOnce(Arc<StorageError>) + Send>;

/// Hooks for the member's metrics, called on the writer's thread.
pub trait WalObserver: Send + Sync + std::fmt::Debug {
    /// Wraps one fsync, for example to time it.
    fn around_sync(&self, sync: &mut dyn FnMut()) {
        sync();
    }

    /// Wraps one write system call.
    fn around_write(&self, write: &mut dyn FnMut()) {
        write();
    }

    /// Reports the number of entries and bytes in a group.
    fn wrote(&self, _entries: usize, _bytes: usize) {}
}

/// Observes nothing.
#[derive(Clone, Copy, Debug)]
pub struct Unobserved;

impl WalObserver for Unobserved {}

#[derive(Clone, Debug)]
pub struct WalOptions {
    /// The log directory (`member/wal`), created if necessary.
    pub dir: PathBuf,
    /// A log with a different identity is refused.
    pub identity: Identity,
    /// The position after which a new log starts; entries up to it are in the engine.
    pub start: LogPosition,
    pub segment_bytes: u64,
    /// Fully purged segments beyond this count are deleted; 0 keeps all (etcd: max-wals).
    pub max_wals: usize,
    /// The most bytes per sync. Large, because the cost of a sync hardly depends on it.
    pub group_bytes_max: usize,
    /// Bytes of written entries kept in memory for readers. A member has a cache of decoded entries
    /// before this one, and the kernel's behind it.
    pub cache_bytes: usize,
    /// Acknowledges without syncing. For benchmarks only: a power cut loses data.
    pub unsafe_no_fsync: bool,
    /// How long the queue must be empty before the log counts as idle and its last mark is synced.
    pub idle_after: Duration,
    pub observer: Arc<dyn WalObserver>,
}

impl WalOptions {
    pub fn new(dir: impl Into<PathBuf>, identity: Identity) -> Self {
        Self {
            dir: dir.into(),
            identity,
            start: LogPosition::default(),
            segment_bytes: SEGMENT_BYTES,
            max_wals: 5,
            group_bytes_max: 16 << 20,
            cache_bytes: 1 << 20,
            unsafe_no_fsync: false,
            idle_after: Duration::from_millis(500),
            observer: Arc::new(Unobserved),
        }
    }
}

/// An entry's term and, once it is written, its location.
#[derive(Clone, Copy, Debug)]
struct EntryRef {
    term: u64,
    /// Distinguishes an entry from an earlier one of the same index that was truncated away.
    serial: u64,
    place: Option<Place>,
}

#[derive(Clone, Copy, Debug)]
struct Place {
    sequence: u64,
    offset: u64,
    length: u32,
    crc_before: u32,
}

#[derive(Debug)]
enum Job {
    Entries(Vec<WalEntry>, u64),
    Vote(WalVote),
    Snapshot(LogPosition),
    /// Holds the last entry to keep.
    Truncate(LogPosition),
}

struct Queued {
    job: Job,
    bytes: usize,
    done: Option<Done>,
}

/// State shared by readers, appenders and the writer.
struct State {
    queue: VecDeque<Queued>,
    /// Entries after `purged`, ascending without a gap.
    entries: VecDeque<EntryRef>,
    /// A suffix of `entries` that includes all unwritten ones.
    cache: VecDeque<WalEntry>,
    cache_bytes: usize,
    serial: u64,
    purged: LogPosition,
    vote: Option<WalVote>,
    committed: LogPosition,
    /// `committed` has changed and must be written with the next group.
    committed_unwritten: bool,
    /// Ascending by sequence; the last is being written.
    segments: VecDeque<Arc<Segment>>,
    failed: Option<Arc<StorageError>>,
    on_failure: Option<FailureCall>,
    stopping: bool,
}

impl State {
    fn last(&self) -> LogPosition {
        match self.entries.back() {
            Some(entry) => LogPosition {
                index: self.purged.index + self.entries.len() as u64,
                term: entry.term,
            },
            None => self.purged,
        }
    }

    fn slot(&self, index: u64) -> Option<usize> {
        let slot = index.checked_sub(self.purged.index + 1)? as usize;
        (slot < self.entries.len()).then_some(slot)
    }

    /// The index of the last committed entry, or 0 if that entry is not in the log. The term must
    /// match too: up to release 0.4.0, a rebuild kept the commit position of the abandoned entries.
    fn committed_entry(&self) -> u64 {
        match self.slot(self.committed.index) {
            Some(slot) if self.entries[slot].term == self.committed.term => self.committed.index,
            _ => 0,
        }
    }

    /// Forgets the entries after `index`, and returns the new end of the log.
    fn cut_after(&mut self, index: u64) -> LogPosition {
        let keep = index.saturating_sub(self.purged.index) as usize;
        self.entries.truncate(keep);
        while let Some(gone) = self.cache.pop_back_if(|entry| entry.position.index > index) {
            self.cache_bytes -= gone.payload.len();
        }
        self.last()
    }

    /// Evicts the oldest cached entries down to `bytes_max`, but never an unwritten one.
    fn shrink_cache(&mut self, bytes_max: usize) {
        while self.cache_bytes > bytes_max || self.cache.len() > self.entries.len() {
            let Some(front) = self.cache.front() else {
                return;
            };
            let written = self
                .slot(front.position.index)
                .is_none_or(|slot| self.entries[slot].place.is_some());
            if !written {
                return;
            }
            self.cache_bytes -= front.payload.len();
            self.cache.pop_front();
        }
    }
}

struct Shared {
    options: WalOptions,
    state: Mutex<State>,
    work: Condvar,
    /// Everything up to this index is synced.
    synced_index: AtomicU64,
    /// See [`Wal::has_room`].
    room: AtomicBool,
    /// Starts as `options.max_wals`.
    max_wals: AtomicUsize,
}

/// An open log, usable from any thread. Writes are queued; only the writer waits for syncs.
pub struct Wal {
    shared: Arc<Shared>,
    /// None in a simulation and after the close.
    writer: Mutex<Option<JoinHandle<()>>>,
    /// Holds the lock on the directory.
    _lock: Lock,
}

impl std::fmt::Debug for Wal {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Wal")
            .field("dir", &self.shared.options.dir)
            .finish_non_exhaustive()
    }
}

impl Wal {
    /// Opens the log, or creates one that starts after `options.start`.
    pub fn open(options: WalOptions) -> Result<Arc<Self>, StorageError> {
        Self::open_on(options, &Threads)
    }

    /// Like [`Self::open`], with `runner` driving the writer.
    pub fn open_on(options: WalOptions, runner: &dyn Runner) -> Result<Arc<Self>, StorageError> {
        foreign::check_wal_dir(&options.dir)?;
        crate::dirs::make(&options.dir, 0o700)?;
        let lock = lock_dir(&options.dir)?;
        let (state, tail) = recover::open(&options)?;
        let shared = Arc::new(Shared {
            synced_index: AtomicU64::new(state.last().index),
            room: AtomicBool::new(true),
            max_wals: AtomicUsize::new(options.max_wals),
            state: Mutex::new(state),
            work: Condvar::new(),
            options,
        });
        let writer = writer::start(&shared, tail, runner)?;
        Ok(Arc::new(Self {
            shared,
            writer: Mutex::new(writer),
            _lock: lock,
        }))
    }

    /// True when the directory holds a log.
    pub fn exists(dir: &Path) -> Result<bool, StorageError> {
        Ok(!segment::list(dir)?.is_empty())
    }

    /// Removes a closed log. The directory, which may be a mount point, stays with any other files.
    pub fn remove(dir: &Path) -> Result<(), StorageError> {
        let segments = segment::list(dir)?.into_iter().map(|(_, path)| path);
        let others = [sidecar::NAME, segment::TMP_NAME].map(|name| dir.join(name));
        for path in others
            .into_iter()
            .chain(segments)
            .filter(|path| path.exists())
        {
            std::fs::remove_file(&path)
                .map_err(|error| StorageError::io("remove", &path, error))?;
        }
        crate::dirs::sync(dir)
    }

    /// Appends entries, which must follow the last one. They are readable at once, and durable when
    /// `done` is called with Ok.
    pub fn append(&self, entries: Vec<WalEntry>, done: Done) {
        let mut state = self.shared.state.lock();

        // Recovery takes a gap for damage, so a log with one would never open again.
        let mut previous = state.last();
        for &WalEntry { position, .. } in &entries {
            assert_always!(
                position.index == previous.index + 1,
                "a log has no gaps: {position:?} follows {previous:?}"
            );
            assert_in_tests!(
                position.term >= previous.term,
                "terms never fall along the log: {position:?} follows {previous:?}"
            );
            previous = position;
        }

        // Until the writer has given an entry its place, readers find it in the cache.
        let mut bytes = 0;
        let first_serial = state.serial;
        for entry in &entries {
            bytes += record_bytes(ENTRY_FIXED_BYTES + entry.payload.len());
            let serial = state.serial;
            state.serial += 1;
            state.entries.push_back(EntryRef {
                term: entry.position.term,
                serial,
                place: None,
            });
            state.cache_bytes += entry.payload.len();
            state.cache.push_back(entry.clone());
        }

        self.enqueue(
            state,
            Job::Entries(entries, first_serial),
            bytes,
            Some(done),
        );
    }

    /// Replaces the vote, with one of the same term or a later one.
    pub fn save_vote(&self, vote: WalVote, done: Done) {
        let mut state = self.shared.state.lock();

        // A member that forgets a vote can help to elect two leaders in one term. Within a term
        // the vote changes only to the candidate that has won.
        let saved = state.vote.unwrap_or_default();
        assert_always!(
            vote.term >= saved.term,
            "the term never falls: {vote:?} follows {saved:?}"
        );
        let is_same_choice = saved.voted_for.is_none() || saved.voted_for == vote.voted_for;
        assert_in_tests!(
            vote.term > saved.term || vote.committed || is_same_choice,
            "a member votes once in a term: {vote:?} follows {saved:?}"
        );

        state.vote = Some(vote);
        self.enqueue(state, Job::Vote(vote), SMALL_RECORD_BYTES, Some(done));
    }

    /// Records the commit index without waiting. It is written with the next group or when the log
    /// is idle.
    pub fn save_committed(&self, committed: LogPosition) {
        let mut state = self.shared.state.lock();
        if committed > state.committed {
            state.committed = committed;
            state.committed_unwritten = true;
        }
    }

    /// Removes the entries after `index`, none of which may be committed.
    pub fn truncate_after(&self, index: u64, done: Done) {
        let mut state = self.shared.state.lock();

        // A client may have been told that a committed entry is durable.
        let committed = state.committed_entry();
        assert_always!(
            index >= committed,
            "no committed entry is cut: the cut is after {index}, and {committed} is committed"
        );

        let last = state.cut_after(index);
        self.enqueue(state, Job::Truncate(last), SMALL_RECORD_BYTES, Some(done));
    }

    /// Removes the entries after `index`, even committed ones. It is for a member whose database
    /// was replaced by one of another history.
    pub fn abandon_after(&self, index: u64, done: Done) {
        let mut state = self.shared.state.lock();
        let last = state.cut_after(index);

        // Otherwise the entries that take their place would count as committed at the next start.
        if state.committed.index > last.index {
            state.committed = last;
            state.committed_unwritten = true;
        }

        self.enqueue(state, Job::Truncate(last), SMALL_RECORD_BYTES, Some(done));
    }

    /// Removes the entries up to `upto`, which must be durable in the engine, and deletes obsolete
    /// segments. A log that ends before `upto` continues after it.
    pub fn purge(&self, upto: LogPosition, done: Done) {
        let mut state = self.shared.state.lock();
        if upto.index > state.purged.index {
            let gone = (upto.index - state.purged.index) as usize;
            let gone = gone.min(state.entries.len());
            state.entries.drain(..gone);
            state.purged = upto;

            let is_purged = |entry: &mut WalEntry| entry.position.index <= upto.index;
            while let Some(entry) = state.cache.pop_front_if(is_purged) {
                state.cache_bytes -= entry.payload.len();
            }
        }

        // The writer deletes segments only once this record is synced. Without the record, the
        // next open would report them as missing.
        let purged = state.purged;
        self.enqueue(state, Job::Snapshot(purged), SMALL_RECORD_BYTES, Some(done));
    }

    /// Queues a job. Unlocks before waking the writer, which could otherwise get the lock while
    /// waiting for a core and delay the next append.
    fn enqueue(
        &self,
        mut state: MutexGuard<'_, State>,
        job: Job,
        bytes: usize,
        done: Option<Done>,
    ) {
        let refusal = if let Some(error) = &state.failed {
            Arc::clone(error)
        } else if state.stopping {
            let source = std::io::Error::other("the log is closed");
            let path = &self.shared.options.dir;
            Arc::new(StorageError::io("append to", path, source))
        } else {
            state.queue.push_back(Queued { job, bytes, done });
            let sleeps = state.queue.len() == 1;
            drop(state);
            if sleeps {
                self.shared.work.notify_one();
            }
            return;
        };
        drop(state);
        if let Some(done) = done {
            done(Err(refusal));
        }
    }

    /// Reads the existing entries in `first..=last`, up to `bytes_max` of payload. The first entry
    /// is returned regardless of its size.
    pub fn read(
        &self,
        first: u64,
        last: u64,
        bytes_max: usize,
    ) -> Result<Vec<WalEntry>, StorageError> {
        let mut out = Vec::new();
        let mut bytes = 0;
        let mut index = first;
        while index <= last {
            // Lock once per run of cached entries, and never during a file read.
            let (place, segment) = {
                let state = self.shared.state.lock();
                let Some(slot) = state.slot(index) else {
                    break;
                };

                let cached_from = state.entries.len() - state.cache.len();
                if slot >= cached_from {
                    for entry in state.cache.range(slot - cached_from..) {
                        assert_in_tests!(
                            entry.position.index == index,
                            "the cache is a suffix of the log: it has {:?} at {index}",
                            entry.position
                        );
                        let full = !out.is_empty() && bytes + entry.payload.len() > bytes_max;
                        if entry.position.index > last || full {
                            return Ok(out);
                        }
                        bytes += entry.payload.len();
                        out.push(entry.clone());
                        index += 1;
                    }
                    continue;
                }

                // The handle keeps the file readable, even if a purge deletes it meanwhile.
                let place = state.entries[slot]
                    .place
                    .expect("entries not yet written are cached");
                let segment = state
                    .segments
                    .iter()
                    .find(|segment| segment.metadata.sequence == place.sequence);
                (
                    place,
                    Arc::clone(segment.expect("an entry's segment is kept as long as the entry")),
                )
            };

            let entry = read_entry(&segment, place, index)?;
            if !out.is_empty() && bytes + entry.payload.len() > bytes_max {
                break;
            }
            bytes += entry.payload.len();
            out.push(entry);
            index += 1;
        }
        Ok(out)
    }

    /// The term of an entry that is in the log, or of the last purged one.
    pub fn term_of(&self, index: u64) -> Option<u64> {
        let state = self.shared.state.lock();
        if index == state.purged.index {
            return Some(state.purged.term);
        }
        state.slot(index).map(|slot| state.entries[slot].term)
    }

    /// The last entry, or the purged position if the log is empty.
    pub fn last(&self) -> LogPosition {
        self.shared.state.lock().last()
    }

    pub fn purged(&self) -> LogPosition {
        self.shared.state.lock().purged
    }

    /// The last index before the newest `count` segments; 0 if there are no more than that.
    pub fn index_before_segments(&self, count: usize) -> u64 {
        let state = self.shared.state.lock();
        let first = state.segments.len().saturating_sub(count);
        let segment = state.segments.get(first).filter(|_| first > 0);
        segment.map_or(0, |segment| segment.metadata.previous.index)
    }

    /// The segments that hold the entries and the vote. Each exists for as long as it is listed
    /// here, unless somebody else removes it.
    pub fn open_files(&self) -> Vec<PathBuf> {
        let state = self.shared.state.lock();
        let begins_in_purged =
            |segment: &Arc<Segment>| segment.metadata.previous.index <= state.purged.index;
        let first = state.segments.iter().rposition(begins_in_purged);
        let needed = state.segments.range(first.unwrap_or(0)..);
        needed.map(|segment| segment.path.clone()).collect()
    }

    /// The size of the log's files, including a preallocated segment. Blocking.
    pub fn disk_bytes(&self) -> std::io::Result<u64> {
        let files = std::fs::read_dir(&self.shared.options.dir)?;
        // A segment may be purged meanwhile.
        let sizes = files.filter_map(|file| Some(file.ok()?.metadata().ok()?.len()));
        Ok(sizes.sum())
    }

    /// Changes [`WalOptions::max_wals`], from the next purge on.
    pub fn set_max_wals(&self, count: usize) {
        self.shared.max_wals.store(count, Ordering::Relaxed);
    }

    pub fn vote(&self) -> Option<WalVote> {
        self.shared.state.lock().vote
    }

    pub fn committed(&self) -> LogPosition {
        self.shared.state.lock().committed
    }

    /// Every entry up to this index is synced.
    pub fn synced_index(&self) -> u64 {
        self.shared.synced_index.load(Ordering::Acquire)
    }

    /// False while the current segment is nearly full and the next cannot be allocated. The caller
    /// should then refuse new requests; accepted ones still fit.
    pub fn has_room(&self) -> bool {
        self.shared.room.load(Ordering::Acquire)
    }

    /// The error that stopped the log, if any. The node must then stop.
    pub fn failure(&self) -> Option<Arc<StorageError>> {
        self.shared.state.lock().failed.clone()
    }

    /// Calls back once when the log fails, on the thread that detects it, or at once if it has
    /// already failed.
    pub fn on_failure(&self, call: Box<dyn FnOnce(Arc<StorageError>) + Send>) {
        let failed = {
            let mut state = self.shared.state.lock();
            if let Some(error) = &state.failed {
                Arc::clone(error)
            } else {
                state.on_failure = Some(call);
                return;
            }
        };
        call(failed);
    }

    /// Writes all queued records, marks the log as cleanly closed and stops the thread. Idempotent.
    pub fn close(&self) -> Result<(), Arc<StorageError>> {
        self.shared.state.lock().stopping = true;
        self.shared.work.notify_one();
        if let Some(writer) = self.writer.lock().take()
            && writer.join().is_err()
        {
            tracing::error!("WAL writer thread panicked; please report this bug");
        }
        match self.failure() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }
}

impl Drop for Wal {
    fn drop(&mut self) {
        // Any error has already been passed to the waiting callbacks.
        drop(self.close());
    }
}

fn read_entry(segment: &Segment, place: Place, index: u64) -> Result<WalEntry, StorageError> {
    let mut bytes = vec![0; place.length as usize];
    segment
        .file
        .read_exact_at(&mut bytes, place.offset)
        .map_err(|error| StorageError::io("read", &segment.path, error))?;
    let what = match record::decode(&bytes, place.crc_before) {
        Ok((Record::Entry(entry), _)) if entry.position.index == index => return Ok(entry),
        Ok(_) | Err(Unreadable::Newer(_)) => "the record is not the expected entry",
        Err(Unreadable::Bad(what)) => what,
    };
    Err(StorageError::Damaged {
        path: segment.path.clone(),
        offset: place.offset,
        what: what.to_owned(),
    })
}

fn lock_dir(dir: &Path) -> Result<Lock, StorageError> {
    let file = File::open(dir).map_err(|error| StorageError::io("open", dir, error))?;
    match Lock::try_acquire(file) {
        Ok(lock) => Ok(lock),
        Err(std::fs::TryLockError::WouldBlock) => Err(StorageError::Refused {
            path: dir.to_owned(),
            why: "another process has this log open; stop it first".to_owned(),
        }),
        Err(std::fs::TryLockError::Error(error)) => Err(StorageError::io("lock", dir, error)),
    }
}
