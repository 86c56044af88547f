//! Online defragmentation: copies the live records into a new database and swaps it in.
//!
//! The new database uses the configured engine and its newest format, so this also converts between
//! engines and formats.
//!
//!     1 track     the committer starts to record which keys it writes to the old database
//!     2 copy      all existing pairs, in order and in chunks; step 3 cuts in if many keys change
//!     3 catch up  copy or delete the changed keys, in rounds, until few are left;
//!                 a round that fails to halve them escalates the mode
//!     4 swap      between two batches: copy the last changed keys, then replace CURRENT
//!
//! Promises: reads and apply continue throughout (a removed database stays readable while it is
//! open); during step 4 writes wait in the overlay. A key that changes during the copy is tracked,
//! so both databases are equal at the swap. A crash leaves one or the other (backend/current.rs).
//!
//! Failures:
//!
//! - A close, or an error writing the copy, removes the copy and leaves the store unchanged.
//! - So does low disk space, which is checked throughout because a full disk stops the member.
//! - An error reading the old database, or a tally mismatch, is damage and stops the store.
//! - An error after CURRENT was replaced stops the store and keeps both databases for the next
//!   open.
//!
//! etcd: defrag in server/storage/backend/backend.go, which blocks reads and writes.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::backend::current::{self, Name};
use crate::backend::{Batch, Engine, EngineKind, RESERVED_PREFIX};
use crate::background::{self, Priority};
use crate::committer::{BATCH_BYTES_MAX, ChangeTracker, ChangedKey};
use crate::error::StorageError;
use crate::mvcc::fetch::record_key;
use crate::mvcc::pacing::WORK_PER_PAUSE;
use crate::mvcc::store::{Shared, Sizes, Store, StoreOptions};
use crate::revision::Revision;
use crate::schema::{Table, auth, declared_format, meta};
use crate::space;

/// How the copy writes. Not every batch syncs: the copy need not be durable until it is complete.
#[derive(Clone, Copy)]
struct CopySteps {
    batch_bytes: usize,
    batches_per_sync: usize,
}

/// Log syncs queue behind a sync of the copy, so that must take only a few milliseconds.
const PACED_STEPS: CopySteps = CopySteps {
    batch_bytes: 512 << 10,
    batches_per_sync: 2,
};
/// sled also blocks reads of all its databases while it applies a batch.
const PACED_SLED_STEPS: CopySteps = CopySteps {
    batch_bytes: 128 << 10,
    batches_per_sync: 4,
};
/// From this size of the engine's cache on, [`fitted`] shrinks nothing.
const FULL_SIZE_CACHE_BYTES: u64 = 8 << 20;
/// While no client could be delayed.
const FAST_STEPS: CopySteps = CopySteps {
    batch_bytes: 2 << 20,
    batches_per_sync: 4,
};
/// The longest pause after a step of freeing the old file, for which the caller still waits.
const FREE_PAUSE_MAX: Duration = Duration::from_millis(3);
/// The longest pause after a batch.
const PAUSE_MAX: Duration = Duration::from_millis(100);
/// The swap waits about two seconds for reads that began before it to end.
const READERS_POLLS_MAX: usize = 400;
const READERS_POLL_INTERVAL: Duration = Duration::from_millis(5);
/// Bytes per synced catch-up batch, at background and at urgent pace.
const CATCH_UP_BYTES: usize = 256 << 10;
const CATCH_UP_BYTES_URGENT: usize = 4 << 20;
/// Bytes caught up per committer batch in alternating mode: enough to halve the backlog each round.
const TURN_BYTES: usize = 3 * BATCH_BYTES_MAX;
/// The estimated cost of a key, excluding its value. A delete is charged more, because the size of
/// the deleted value is unknown.
const PUT_BYTES: usize = 128;
const DELETE_BYTES: usize = 1 << 10;
/// The backlog that may be left for the swap, which blocks the committer.
const SWAP_BYTES_MAX: usize = 1 << 20;
/// The copy stops to catch up when more keys than this have changed. The threshold is high because
/// pairs copied afterwards land between existing keys, in emptier pages.
const BACKLOG_KEYS_MAX: usize = 1 << 18;
const BATCHES_PER_BACKLOG_CHECK: usize = 16;

/// Shrinks a size with the engine's cache, which is in proportion to a small member's memory, but
/// to no less than a quarter.
fn fitted(size: usize, options: &StoreOptions) -> usize {
    let cache_bytes = options.engine_cache_bytes.min(FULL_SIZE_CACHE_BYTES);
    let shrunk = size as u64 * cache_bytes / FULL_SIZE_CACHE_BYTES;
    (shrunk as usize).max(size / 4)
}

/// How hard the copy tries to catch up with the writers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CatchUpMode {
    Paced(Pace),
    /// Alternates with the committer, which throttles writers that are as fast as the copy.
    Alternating,
}

impl CatchUpMode {
    /// The mode after a round that copied `done` bytes while `left` more were written; None when it
    /// is time to swap. Each round halves the backlog or escalates, so the rounds terminate.
    fn after(self, done: usize, left: usize) -> Option<Self> {
        match self {
            _ if left <= SWAP_BYTES_MAX => None,
            _ if left <= done / 2 => Some(self),
            CatchUpMode::Paced(Pace::Background) => Some(CatchUpMode::Paced(Pace::Urgent)),
            CatchUpMode::Paced(Pace::Urgent) => Some(CatchUpMode::Alternating),
            CatchUpMode::Alternating => None,
        }
    }
}

/// How maintenance shares CPU and disk with requests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Runs at low priority, and beside clients pauses a quarter of the time.
    Background,
    /// Runs at full speed, because requests are waiting for the space.
    Urgent,
}

#[derive(Clone, Copy, Debug)]
pub struct DefragReport {
    pub before: Sizes,
    pub after: Sizes,
    pub from: EngineKind,
    pub to: EngineKind,
    pub took: Duration,
    /// A compaction deleted records meanwhile, so the new database may already have unused space.
    pub overlapped_compaction: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DefragPhase {
    Copy,
    CatchUp,
    /// The copy is live, and the old database is being removed.
    CleanUp,
}

/// How far a defragmentation has come, in bytes before compression.
#[derive(Clone, Copy, Debug)]
pub struct DefragProgress {
    pub phase: DefragPhase,
    /// Never decreases, and equals `total_bytes` after the copy phase.
    pub copied_bytes: u64,
    /// The live bytes at the start.
    pub total_bytes: u64,
}

impl Store {
    /// None unless a defragmentation is running.
    pub fn defrag_progress(&self) -> Option<DefragProgress> {
        *self.shared.defrag_progress.lock()
    }

    /// Copies the database and swaps the copy in. Blocks only the caller.
    pub fn defragment(&self, pace: Pace) -> Result<DefragReport, StorageError> {
        let shared = &self.shared;
        let _one_at_a_time = shared.defragmenting.lock();
        shared.check_current()?;
        *shared.defrag_progress.lock() = Some(DefragProgress {
            phase: DefragPhase::Copy,
            copied_bytes: 0,
            total_bytes: shared.live_bytes(),
        });
        let result = self.replace_database(pace);
        *shared.defrag_progress.lock() = None;
        result
    }

    fn replace_database(&self, pace: Pace) -> Result<DefragReport, StorageError> {
        let shared = &self.shared;
        let started = crate::clock::now();
        let old = *shared.database.lock();
        let next = old.next(shared.options.engine);
        let before = shared.sizes();
        let compaction_steps = shared.holds.steps();

        shared.committer.observer().defragmenting();
        let result = shared.rewrite(next, pace);
        shared.committer.observer().defragmented(started.elapsed());
        // Stop tracking changes, also after a failure.
        shared
            .committer
            .between_batches(|tracker, _| *tracker = None);

        let dir = &shared.options.dir;
        let is_released = match result {
            Ok(is_released) => is_released,
            Err(error) => {
                shared.remove_unpublished(next);
                return Err(error);
            }
        };

        // Freeing a file in steps shortens it, which a remaining reader must not see.
        *shared.database.lock() = next;
        let removed = if is_released {
            current::remove_slowly(dir, old, |time| {
                shared.serves_clients() && shared.yield_to_clients(time.min(FREE_PAUSE_MAX))
            })
        } else {
            current::remove_database(dir, old)
        };
        if let Err(error) = removed {
            tracing::warn!(%error, "failed to remove the old database; the next start removes it");
        }

        Ok(DefragReport {
            before,
            after: shared.sizes(),
            from: old.kind,
            to: next.kind,
            took: started.elapsed(),
            overlapped_compaction: shared.holds.steps() != compaction_steps,
        })
    }
}

impl Shared {
    /// Copies and swaps the database. Returns whether all readers have released the old one.
    fn rewrite(&self, name: Name, pace: Pace) -> Result<bool, StorageError> {
        let dir = &self.options.dir;
        current::remove_database(dir, name)?; // left over from an earlier attempt
        let decompressed = match name.kind {
            EngineKind::Redb => 0,
            EngineKind::Sled => self.committer.size().saved,
        };
        space::check(dir, self.sizes().copy_bytes() + decompressed)?;
        let path = name.unpublished_path(dir);
        let fresh = name.kind.open(&path, self.options.engine_cache_bytes)?;

        // Tracking starts before the copy, so no write falls between the two.
        let old = self.committer.between_batches(|tracker, _| {
            *tracker = Some(ChangeTracker::default());
            self.committer.engine()
        });

        // Copy only up to the current revision, or a faster writer would be chased forever; later
        // records are tracked. Take the writer lock because a transaction can reach the old
        // database before its revision is published.
        let newest = {
            let _writer = self.writer.lock();
            self.newest.load().revision
        };
        let upto = record_key(Revision::new(newest + 1, 0));
        let after_records = [Table::Key.prefix() + 1];
        fresh.set_bulk_load(true);
        self.copy(&*old, &*fresh, (b"", &upto), pace)?;
        fresh.set_bulk_load(false);
        self.copy(&*old, &*fresh, (&after_records, &[RESERVED_PREFIX]), pace)?;
        self.finish_phase(DefragPhase::CatchUp);

        // The committer waits from the last catch-up to the swap, so both databases are equal.
        let mut left = self.converge(&*old, &*fresh, pace)?;
        self.committer.between_batches(|tracker, swap| {
            left.extend(take(tracker, dir)?);
            self.catch_up(&*old, &*fresh, &left, Pace::Urgent)?;
            self.check_copy(&*old, &*fresh)?;

            // This write is synced, so the whole copy is durable before CURRENT names it.
            let key = Bytes::from(Table::Meta.key(meta::FORMAT));
            let switch = old.get(&Table::Auth.key(auth::ENABLED))?;
            let format = declared_format(name.kind.format(), switch.as_deref() == Some(auth::ON));
            let mut last = Batch::default();
            last.put(key.clone(), format.clone());
            fresh.write(&last)?;
            self.publish(name)?;
            self.committer.index_file().lock().move_to(&name.path(dir));
            self.small.lock().insert(&key, format);
            swap(Arc::clone(&fresh));
            Ok::<_, StorageError>(())
        })?;
        self.finish_phase(DefragPhase::CleanUp);

        // The last close of the old file frees gigabytes at once. Wait for readers, so that this
        // cost does not fall on a read.
        for _ in 0..READERS_POLLS_MAX {
            if Arc::strong_count(&old) == 1 || !self.compact_queue.pause(READERS_POLL_INTERVAL) {
                break;
            }
        }
        let readers = Arc::downgrade(&old);
        drop(old);
        Ok(readers.strong_count() == 0)
    }

    fn count_copied(&self, pairs: &[(Bytes, Bytes)]) {
        let bytes: usize = pairs.iter().map(|(k, v)| k.len() + v.len()).sum();
        if let Some(progress) = &mut *self.defrag_progress.lock() {
            progress.copied_bytes =
                (progress.copied_bytes + bytes as u64).min(progress.total_bytes);
        }
    }

    fn finish_phase(&self, next: DefragPhase) {
        if let Some(progress) = &mut *self.defrag_progress.lock() {
            progress.phase = next;
            progress.copied_bytes = progress.total_bytes;
        }
    }

    fn pause_copy(&self, worked: Duration, pace: Pace) {
        if pace == Pace::Background {
            // A close cuts the pause short; the next step then fails.
            self.yield_to_clients(PAUSE_MAX.min(worked / WORK_PER_PAUSE));
        }
    }

    /// Called between batches. Fails if the disk is nearly full or a close is waiting.
    fn check_can_continue(&self) -> Result<(), StorageError> {
        if self.committer.is_closing() {
            return Err(StorageError::Stopped {
                first: "the store is being closed".to_owned(),
            });
        }
        space::check(&self.options.dir, 0)
    }

    /// Copies the pairs of a range of keys.
    fn copy(
        &self,
        old: &dyn Engine,
        fresh: &dyn Engine,
        (start, end): (&[u8], &[u8]),
        pace: Pace,
    ) -> Result<(), StorageError> {
        let mut next = start.to_vec();
        let mut copy = || self.copy_until_behind(old, fresh, &mut next, end, pace);
        let mut is_done = match pace {
            Pace::Background => background::run("defragment", Priority::Lowest, &mut copy),
            Pace::Urgent => copy(),
        }?;
        // Continue at normal priority, or busy writers would leave the copy ever further behind.
        while !is_done {
            self.catch_up(old, fresh, &self.changed()?, Pace::Urgent)?;
            is_done = copy()?;
        }
        Ok(())
    }

    /// Copies from `next` and advances it. Returns false if it stopped before `end` because too
    /// many keys have changed.
    fn copy_until_behind(
        &self,
        old: &dyn Engine,
        fresh: &dyn Engine,
        next: &mut Vec<u8>,
        end: &[u8],
        pace: Pace,
    ) -> Result<bool, StorageError> {
        // A chunk that was read ahead is dropped on return, because it could undo a catch-up.
        let mut read_ahead = None;
        for batches in 1.. {
            self.check_can_continue()?;
            let has_clients = self.must_yield();
            let steps = match self.options.engine {
                _ if !has_clients => CopySteps {
                    batch_bytes: fitted(FAST_STEPS.batch_bytes, &self.options),
                    ..FAST_STEPS
                },
                EngineKind::Redb => PACED_STEPS,
                EngineKind::Sled => PACED_SLED_STEPS,
            };
            let read = |from: &[u8]| old.scan_contiguous(from, end, steps.batch_bytes);

            let started = crate::clock::now();
            let pairs = read_ahead.take().unwrap_or_else(|| read(next));
            // Failing to read the live database is fatal for the store, not just for the copy.
            let pairs = pairs.map_err(|error| self.committer.stop(error))?;
            let Some((last, _)) = pairs.last() else {
                break;
            };
            next.clear();
            next.extend_from_slice(last);
            next.push(0);
            self.count_copied(&pairs);

            let ops = pairs.into_iter().map(|(key, value)| (key, Some(value)));
            let batch = Batch::from(ops.collect::<Vec<_>>());
            let write = || match batches % steps.batches_per_sync {
                0 => fresh.write_unpublished(&batch),
                _ => fresh.write_lazily(&batch),
            };
            if has_clients {
                write()?;
            } else {
                // A second core unpacks the next chunk while this one is packed.
                let (chunk, written) = background::beside("read-ahead", || read(next), write);
                written?;
                read_ahead = chunk;
            }

            self.pause_copy(started.elapsed(), pace);
            if batches % BATCHES_PER_BACKLOG_CHECK == 0 {
                let changed = self.committer.between_batches(|tracker, _| {
                    tracker.as_ref().and_then(ChangeTracker::changed)
                });
                // None means an overflow, which the caller's next step reports.
                let backlog_max = fitted(BACKLOG_KEYS_MAX, &self.options);
                if changed.is_none_or(|changed| changed > backlog_max) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Catches up in rounds, and returns the keys left for the swap.
    fn converge(
        &self,
        old: &dyn Engine,
        fresh: &dyn Engine,
        pace: Pace,
    ) -> Result<Vec<ChangedKey>, StorageError> {
        let (mut mode, mut done) = (CatchUpMode::Paced(pace), usize::MAX);
        loop {
            let changed = self.changed()?;
            let left = changed.iter().map(weight).sum();
            let Some(next) = mode.after(done, left) else {
                return Ok(changed);
            };
            (mode, done) = (next, left);
            match mode {
                CatchUpMode::Paced(pace) => self.catch_up(old, fresh, &changed, pace)?,
                CatchUpMode::Alternating => {
                    for turn in batches_of(&changed, TURN_BYTES) {
                        self.committer.between_batches(|_, _| {
                            self.catch_up(old, fresh, turn, Pace::Urgent)
                        })?;
                    }
                }
            }
        }
    }

    fn changed(&self) -> Result<Vec<ChangedKey>, StorageError> {
        let dir = &self.options.dir;
        self.committer
            .between_batches(|tracker, _| take(tracker, dir))
    }

    /// Copies the current values of the changed keys to the new database.
    fn catch_up(
        &self,
        old: &dyn Engine,
        fresh: &dyn Engine,
        changed: &[ChangedKey],
        pace: Pace,
    ) -> Result<(), StorageError> {
        let bytes_max = match pace {
            Pace::Background => CATCH_UP_BYTES,
            Pace::Urgent => fitted(CATCH_UP_BYTES_URGENT, &self.options),
        };
        for changed in batches_of(changed, bytes_max) {
            self.check_can_continue()?;
            let started = crate::clock::now();
            let keys: Vec<Bytes> = changed.iter().map(|one| one.key.clone()).collect();
            let values = old
                .get_many(&keys)
                .map_err(|error| self.committer.stop(error))?;
            let ops: Vec<_> = keys.into_iter().zip(values).collect();
            fresh.write_unpublished(&Batch::from(ops))?;
            self.pause_copy(started.elapsed(), pace);
        }
        Ok(())
    }

    /// Compares the two tallies. Otherwise the copy of a damaged database would look intact.
    fn check_copy(&self, old: &dyn Engine, fresh: &dyn Engine) -> Result<(), StorageError> {
        let (written, copied) = (old.tally()?, fresh.tally()?);
        let (Some(written), Some(copied)) = (written, copied) else {
            return Ok(());
        };
        if written == copied {
            return Ok(());
        }
        Err(self.committer.stop(StorageError::DamagedRecord {
            path: self.options.dir.clone(),
            record: "unknown".to_owned(),
            what: written.describe_mismatch(copied),
        }))
    }
}

/// Returns the keys written since the last call.
fn take(tracker: &mut Option<ChangeTracker>, dir: &Path) -> Result<Vec<ChangedKey>, StorageError> {
    let Some(tracker) = tracker else {
        return Ok(Vec::new());
    };
    tracker.take().ok_or_else(|| StorageError::Refused {
        path: dir.to_owned(),
        why: "defragmentation cannot keep up with writes; retry under less load".to_owned(),
    })
}

/// The estimated cost of catching up a key, in bytes.
fn weight(changed: &ChangedKey) -> usize {
    match changed.value_bytes {
        0 => DELETE_BYTES,
        bytes => bytes + PUT_BYTES,
    }
}

/// Splits into batches of at most `bytes_max`, with at least one key each.
fn batches_of(mut changed: &[ChangedKey], bytes_max: usize) -> impl Iterator<Item = &[ChangedKey]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = changed.iter().take_while(|one| {
            bytes += weight(one);
            bytes <= bytes_max
        });
        changed.split_off(..fitting.count().max(1))
    })
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::mvcc::testing::{next, open, put};

    /// Starts a defragmentation and holds it at the start of its copy while `work` runs.
    fn with_copy_paused(
        store: &Store,
        copy: &Path,
        work: impl FnOnce(),
    ) -> Result<(), StorageError> {
        std::thread::scope(|scope| {
            let running = store.shared.committer.between_batches(|_, _| {
                let running = scope.spawn(|| store.defragment(Pace::Urgent));
                let deadline = crate::clock::now() + Duration::from_mins(1);
                while !copy.exists() {
                    assert!(crate::clock::now() < deadline, "the copy did not start");
                    std::thread::yield_now();
                }
                work();
                running
            });
            running.join().unwrap().map(drop)
        })
    }

    #[test]
    fn progress_counts_the_copied_bytes_while_a_defragmentation_runs() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        put(&store, "key", vec![0; 10_000]);
        store.flush().unwrap();
        let scratch = EngineKind::Redb
            .open(&dir.path().join("scratch"), 1 << 20)
            .unwrap();
        with_copy_paused(&store, &dir.path().join("000002.redb.new"), || {
            let start = store.defrag_progress().unwrap();
            assert_eq!((start.phase, start.copied_bytes), (DefragPhase::Copy, 0));
            // Take the paused copy's first step in its place.
            let (old, table) = (store.shared.committer.engine(), Table::Key.prefix());
            let copied =
                store
                    .shared
                    .copy(&*old, &*scratch, (&[table], &[table + 1]), Pace::Urgent);
            copied.unwrap();
            let copied = store.defrag_progress().unwrap().copied_bytes;
            assert!((10_000..start.total_bytes).contains(&copied), "{copied}");
        })
        .unwrap();
        assert!(store.defrag_progress().is_none());
    }

    #[test]
    fn a_written_but_unpublished_transaction_is_copied() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        put(&store, "before", "value");
        let until = |what: &str, holds: &dyn Fn() -> bool| {
            let deadline = crate::clock::now() + Duration::from_mins(1);
            while !holds() {
                assert!(crate::clock::now() < deadline, "{what}");
                std::thread::yield_now();
            }
        };
        let (enter, entered) = std::sync::mpsc::channel();
        let (leave, left) = std::sync::mpsc::channel::<()>();
        std::thread::scope(|scope| {
            // Holding the lock in `growth` stalls the commit between queueing and publishing.
            let shared = &store.shared;
            scope.spawn(move || {
                shared.values.growth(1, 2, |_| {
                    enter.send(()).unwrap();
                    left.recv().is_ok()
                })
            });
            entered.recv().unwrap();
            scope.spawn(|| put(&store, "between", "value"));
            until("it is written", &|| store.durable().index == 2);
            assert_eq!(store.applied().index, 1);
            let running = scope.spawn(|| store.defragment(Pace::Urgent));
            until("it begins", &|| {
                let committer = &store.shared.committer;
                committer.between_batches(|tracker, _| tracker.is_some()) || running.is_finished()
            });
            leave.send(()).unwrap();
            running.join().unwrap().unwrap();
        });
        drop(store);
        assert_eq!(open(dir.path()).applied().index, 2);
    }

    #[test]
    fn an_error_after_the_copy_became_the_live_database_stops_the_store_and_removes_neither() {
        let dir = tempfile::tempdir().unwrap();
        let at = |name: &str| dir.path().join(name);
        let store = open(dir.path());
        put(&store, "before", "value");
        store.flush().unwrap();
        // A directory at the final path makes the rename fail after CURRENT is replaced.
        let result = with_copy_paused(&store, &at("000002.redb.new"), || {
            std::fs::create_dir(at("000002.redb")).unwrap();
        });
        assert_matches!(result, Err(StorageError::Stopped { .. }));
        assert!(store.failure().is_some());
        // A second defragmentation must fail without removing either database.
        store.defragment(Pace::Urgent).unwrap_err();
        assert!(at("000001.redb").exists() && at("000002.redb.new").exists());
        // Entries applied while the store stops must reach neither database.
        put(&store, "after", "value");
        store.flush().unwrap_err();
        drop(store);
        std::fs::remove_dir(at("000002.redb")).unwrap();
        let store = open(dir.path());
        assert_eq!(store.database_path(), at("000002.redb"));
        assert_eq!(store.applied().index, 1);
    }

    #[test]
    fn the_report_says_whether_a_compaction_was_at_work() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        put(&store, "key", "value");
        let hold = store.shared.holds.hold();
        let mut txn = store.begin(next(&store));
        let compaction = txn.compact(2).unwrap();
        txn.commit();
        let report = store.defragment(Pace::Urgent).unwrap();
        assert!(!report.overlapped_compaction);

        // The defragmentation waits for the writer lock before it copies.
        drop(hold);
        compaction.wait().unwrap();
        let writer = store.shared.writer.lock();
        let report = std::thread::scope(|scope| {
            let running = scope.spawn(|| store.defragment(Pace::Urgent));
            while !dir.path().join("000003.redb.new").exists() && !running.is_finished() {
                std::thread::yield_now();
            }
            drop(store.shared.holds.step());
            drop(writer);
            running.join().unwrap().unwrap()
        });
        assert!(report.overlapped_compaction);
    }

    #[test]
    fn catching_up_converges_at_any_write_rate() {
        // The write rate, as a percentage of the copy's full speed.
        for percent in [1, 30, 60, 100, 300] {
            let (mut mode, mut done, mut left) =
                (CatchUpMode::Paced(Pace::Background), usize::MAX, 300 << 20);
            let mut rounds = 0;
            while let Some(next) = mode.after(done, left) {
                (mode, done, rounds) = (next, left, rounds + 1);
                left = match mode {
                    CatchUpMode::Paced(Pace::Background) => 2 * done * percent / 100,
                    CatchUpMode::Paced(Pace::Urgent) => done * percent / 100,
                    CatchUpMode::Alternating => done.div_ceil(TURN_BYTES) * BATCH_BYTES_MAX,
                };
            }
            assert!(
                left <= TURN_BYTES && rounds < 12,
                "{percent}: {left} after {rounds}"
            );
        }
    }

    #[test]
    fn a_defragmentation_finishes_under_constant_writes() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let write = || put(&store, "key", vec![0; 2_000]);
        (0..5_000).for_each(|_| write());
        store.flush().unwrap();
        std::thread::scope(|scope| {
            let running = scope.spawn(|| store.defragment(Pace::Urgent));
            while !running.is_finished() {
                assert!(store.applied().index < 1_000_000, "the copy did not finish");
                write();
            }
            running.join().unwrap().unwrap();
        });
        store.close().unwrap();
        // An open compares the records with the tally.
        assert_eq!(open(dir.path()).applied(), store.applied());
    }

    #[test]
    fn catch_up_batches_are_bounded_and_cover_every_key() {
        let changed = |value_bytes| ChangedKey {
            key: Bytes::new(),
            value_bytes,
        };
        let cut = |changed: &[ChangedKey]| {
            batches_of(changed, 1 << 20)
                .map(<[_]>::len)
                .collect::<Vec<_>>()
        };
        assert_eq!(cut(&[]), [0; 0]);
        let deletes: Vec<_> = (0..2_100).map(|_| changed(0)).collect();
        assert_eq!(cut(&deletes), [1_024, 1_024, 52]);
        let large = [400, 400, 400, 2_000, 10].map(|kib| changed(kib << 10));
        assert_eq!(cut(&large), [2, 1, 1, 1]);
    }
}
