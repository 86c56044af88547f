//! Defragmentation without a pause: the live records are copied into a fresh database, which then takes the old one's place. It is of
//! the engine that the options name, in its newest format, so this is also how engines and formats are converted.
//!
//!     1 follow   from here on the committer notes which keys it writes to the old database
//!     2 copy     all pairs that the old database had then, in order, in chunks; when many keys are noted, step 3 in between
//!     3 catch up the noted keys: their present value in the old database, or a delete; again until few are left, in a higher gear
//!                after each round that did not halve them
//!     4 swap     between two batches of the committer: the last noted keys, then CURRENT
//!
//! Reads go on throughout (an old database that was removed stays readable while it is open), writes wait in the overlay for
//! step 4 only, and the apply path touches neither. A key that changes while it is copied is among the noted ones, so that what the new
//! one holds at step 4 is what the old one holds; before it, it counts for nothing. A crash leaves one or the other
//! (backend/current.rs). An error while writing the new one, a full disk say, removes it and leaves the store as it was; so does a close. One
//! while reading the old one, or a copy that lacks what was written, is damage and stops the store; so does one after CURRENT was replaced, and
//! then both databases stay for the next open.
//! It does not begin, nor go on, when the disk lacks the room: a log or a database that finds its disk full stops the member.
//!
//! etcd: server/storage/backend/backend.go's defrag, which stops everything.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use crate::backend::current::{self, Name};
use crate::backend::{Batch, Engine, Kind, OWN_PREFIX};
use crate::background::{self, Priority};
use crate::committer::{BATCH_BYTES_MAX, Follow, Noted};
use crate::error::StorageError;
use crate::mvcc::read::record_key;
use crate::mvcc::revision::Revision;
use crate::mvcc::store::{Shared, Sizes, Store};
use crate::schema::{Table, meta};
use crate::space;

/// Bytes copied per batch of the new database: what the disk takes in a millisecond or two, since the log's syncs wait behind it (and
/// while sled takes a batch, it lets nobody read, from none of its databases).
const COPY_BYTES: usize = 128 << 10;
/// One batch in so many is synced, and the others with it: the new database counts for nothing before the last one.
const BATCHES_PER_SYNC: usize = 4;
/// Bytes copied per batch when nobody waits.
const COPY_BYTES_OFFLINE: usize = 4 << 20;
/// The copy rests after each batch for as long as the batch took, so that requests have half of the disk and of a core; but no longer than
/// this.
const REST_MAX: Duration = Duration::from_millis(100);
/// How long the swap waits for reads that began before it to end.
const READERS_WAIT_MAX: Duration = Duration::from_secs(2);
const READERS_WAIT_STEP: Duration = Duration::from_millis(5);
/// Bytes caught up per batch, which has one sync: while it rests in between, and after that.
const CATCH_UP_BYTES: usize = 256 << 10;
const CATCH_UP_BYTES_URGENT: usize = 4 << 20;
/// Bytes caught up for each batch of the committer's in the highest gear: so many more that a round halves what is left.
const TURN_BYTES: usize = 3 * BATCH_BYTES_MAX;
/// What a key counts for beside its value; more for a delete, whose value's size is not known.
const PUT_BYTES: usize = 128;
const DELETE_BYTES: usize = 1 << 10;
/// So much is left for the swap, during which the committer waits.
const SWAP_BYTES_MAX: usize = 1 << 20;
/// Noted keys for which the copy is interrupted, and after how many of its batches it looks. Not for fewer: what is copied afterwards lies
/// between keys that are there, in pages less full.
const NOTED_KEYS: usize = 1 << 18;
const BATCHES_PER_LOOK: usize = 64;

/// How hard the copy tries to catch up with the writers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gear {
    Paced(Pace),
    /// In turns with the committer, which slows down writers that are as fast as the copy.
    InTurns,
}

impl Gear {
    /// After a round that caught up `done` bytes while `left` were written. None when it is time for the swap. Each round halves what is
    /// left or shifts up, so the rounds come to an end.
    fn after(self, done: usize, left: usize) -> Option<Self> {
        match self {
            _ if left <= SWAP_BYTES_MAX => None,
            _ if left <= done / 2 => Some(self),
            Gear::Paced(Pace::Background) => Some(Gear::Paced(Pace::Urgent)),
            Gear::Paced(Pace::Urgent) => Some(Gear::InTurns),
            Gear::InTurns => None,
        }
    }
}

/// How it shares the machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Pace {
    /// Copying on a thread of lower priority, and resting as long as it works: nobody needs the space at once.
    Background,
    /// Without either: requests wait for the space.
    Urgent,
}

#[derive(Clone, Copy, Debug)]
pub struct DefragReport {
    pub before: Sizes,
    pub after: Sizes,
    pub from: Kind,
    pub to: Kind,
    pub took: Duration,
    /// A compaction was at work meanwhile: the new database may have unused space already.
    pub met_compaction: bool,
}

impl Store {
    /// Rewrites the database into a fresh one and swaps it in. Blocking for the caller only.
    pub fn defragment(&self, pace: Pace) -> Result<DefragReport, StorageError> {
        let shared = &self.shared;
        let _one_at_a_time = shared.defragmenting.lock();
        shared.is_of_now()?;
        let started = crate::clock::now();
        let old = *shared.database.lock();
        let next = old.next(shared.options.engine);
        let before = shared.sizes();
        let (compacted, was_compacting) = (self.view().compact_revision(), self.is_compacting());
        shared.committer.observer().defragmenting();
        let result = shared.rewrite(next, pace);
        shared.committer.observer().defragmented(started.elapsed());
        // Whatever happened, nobody follows any more.
        shared.committer.between_batches(|follow, _| *follow = None);
        let dir = &shared.options.dir;
        let is_let_go = match result {
            Ok(is_let_go) => is_let_go,
            Err(error) => {
                shared.remove_unpublished(next);
                return Err(error);
            }
        };
        *shared.database.lock() = next;
        let removed = if is_let_go {
            current::remove_slowly(dir, old, |time| {
                shared.pauses() && shared.compact_queue.pause(time)
            })
        } else {
            current::remove_database(dir, old)
        };
        if let Err(error) = removed {
            tracing::warn!(%error, "the old database stays until the next start");
        }
        Ok(DefragReport {
            before,
            after: shared.sizes(),
            from: old.kind,
            to: next.kind,
            took: started.elapsed(),
            met_compaction: was_compacting || self.view().compact_revision() != compacted,
        })
    }
}

impl Shared {
    /// Whether nobody reads the old database any more.
    fn rewrite(&self, name: Name, pace: Pace) -> Result<bool, StorageError> {
        let dir = &self.options.dir;
        current::remove_database(dir, name)?; // of an earlier attempt in this run
        let decompressed = match name.kind {
            Kind::Redb => 0,
            Kind::Sled => self.committer.size().saved,
        };
        space::check(dir, self.sizes().copy_bytes() + decompressed)?;
        let path = name.unpublished_path(dir);
        let fresh = name.kind.open(&path, self.options.engine_cache_bytes)?;
        let old = self.committer.between_batches(|follow, _| {
            *follow = Some(Follow::default());
            self.committer.engine()
        });
        // Later records are noted. Without an end a writer that is faster would be followed for ever. A transaction is in the old database before
        // it is the newest: behind its writer both are so.
        let newest = {
            let _writer = self.writer.lock();
            self.newest.load().revision
        };
        let upto = record_key(Revision::new(newest + 1, 0));
        let after_records = [Table::Key.prefix() + 1];
        self.copy(&*old, &*fresh, (b"", &upto), pace)?;
        self.copy(&*old, &*fresh, (&after_records, &[OWN_PREFIX]), pace)?;
        let mut left = self.close_in(&*old, &*fresh, pace)?;
        self.committer.between_batches(|follow, swap| {
            left.extend(take(follow, dir)?);
            self.catch_up(&*old, &*fresh, &left, Pace::Urgent)?;
            self.check_copy(&*old, &*fresh)?;
            let key = Bytes::from(Table::Meta.key(meta::FORMAT));
            let format = Bytes::copy_from_slice(&name.kind.format().to_le_bytes());
            let mut last = Batch::default();
            last.put(key.clone(), format.clone());
            fresh.write(&last)?;
            self.publish(name)?;
            self.small.lock().insert(&key, format);
            swap(Arc::clone(&fresh));
            Ok::<_, StorageError>(())
        })?;
        // Whoever lets go of the old file last frees it on the disk, gigabytes at once: better here than in the middle of a read.
        let give_up = crate::clock::now() + READERS_WAIT_MAX;
        while Arc::strong_count(&old) > 1 && crate::clock::now() < give_up {
            if !self.compact_queue.pause(READERS_WAIT_STEP) {
                break;
            }
        }
        let readers = Arc::downgrade(&old);
        drop(old);
        Ok(readers.strong_count() == 0)
    }

    /// A store that serves nobody (an offline command) has no pauses.
    const fn pauses(&self) -> bool {
        !self.options.compaction_sleep.is_zero()
    }

    fn rest(&self, worked: Duration, pace: Pace) {
        if self.pauses() && pace == Pace::Background {
            // Cut short when the store is closed, which the next step finds out.
            self.compact_queue.pause(worked.min(REST_MAX));
        }
    }

    /// Asked between any two batches: an error when the store is being closed, which waits for us, and when the disk has filled up.
    fn go_on(&self) -> Result<(), StorageError> {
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
        // From here on with the writers' priority, or it would fall ever further behind while they have the cores.
        while !is_done {
            self.catch_up(old, fresh, &self.noted()?, Pace::Urgent)?;
            is_done = copy()?;
        }
        Ok(())
    }

    /// Copies from `next` on, and moves that. False when it stops before `end` because many keys are noted.
    fn copy_until_behind(
        &self,
        old: &dyn Engine,
        fresh: &dyn Engine,
        next: &mut Vec<u8>,
        end: &[u8],
        pace: Pace,
    ) -> Result<bool, StorageError> {
        let chunk_bytes = if self.pauses() {
            COPY_BYTES
        } else {
            COPY_BYTES_OFFLINE
        };
        for batches in 1.. {
            self.go_on()?;
            let begun = crate::clock::now();
            let pairs = old.scan_as_one(next, end, chunk_bytes);
            // The database in use cannot be read: that is no failure of the copy.
            let pairs = pairs.map_err(|error| self.committer.stop(error))?;
            let Some((last, _)) = pairs.last() else {
                break;
            };
            next.clear();
            next.extend_from_slice(last);
            next.push(0);
            let ops = pairs
                .into_iter()
                .map(|(key, value)| (key, Some(value)))
                .collect();
            if batches % BATCHES_PER_SYNC == 0 {
                fresh.write_unpublished(&Batch { ops })?;
            } else {
                fresh.write_lazily(&Batch { ops })?;
            }
            self.rest(begun.elapsed(), pace);
            if batches % BATCHES_PER_LOOK == 0 {
                let noted = self
                    .committer
                    .between_batches(|follow, _| follow.as_ref().and_then(Follow::noted));
                // None is an error, told by the next call.
                if noted.is_none_or(|noted| noted > NOTED_KEYS) {
                    return Ok(false);
                }
            }
        }
        Ok(true)
    }

    /// Catches up round by round, and answers what is left for the swap.
    fn close_in(
        &self,
        old: &dyn Engine,
        fresh: &dyn Engine,
        pace: Pace,
    ) -> Result<Vec<Noted>, StorageError> {
        let (mut gear, mut done) = (Gear::Paced(pace), usize::MAX);
        loop {
            let noted = self.noted()?;
            let left = noted.iter().map(weight).sum();
            let Some(next) = gear.after(done, left) else {
                return Ok(noted);
            };
            (gear, done) = (next, left);
            match gear {
                Gear::Paced(pace) => self.catch_up(old, fresh, &noted, pace)?,
                Gear::InTurns => {
                    for turn in batches_of(&noted, TURN_BYTES) {
                        self.committer.between_batches(|_, _| {
                            self.catch_up(old, fresh, turn, Pace::Urgent)
                        })?;
                    }
                }
            }
        }
    }

    fn noted(&self) -> Result<Vec<Noted>, StorageError> {
        let dir = &self.options.dir;
        self.committer
            .between_batches(|follow, _| take(follow, dir))
    }

    /// Gives the new database what the old one holds under the noted keys.
    fn catch_up(
        &self,
        old: &dyn Engine,
        fresh: &dyn Engine,
        noted: &[Noted],
        pace: Pace,
    ) -> Result<(), StorageError> {
        let bytes_max = match pace {
            Pace::Background => CATCH_UP_BYTES,
            Pace::Urgent => CATCH_UP_BYTES_URGENT,
        };
        for noted in batches_of(noted, bytes_max) {
            self.go_on()?;
            let begun = crate::clock::now();
            let keys: Vec<Bytes> = noted.iter().map(|one| one.key.clone()).collect();
            let values = old
                .get_many(&keys)
                .map_err(|error| self.committer.stop(error))?;
            fresh.write_unpublished(&Batch {
                ops: keys.into_iter().zip(values).collect(),
            })?;
            self.rest(begun.elapsed(), pace);
        }
        Ok(())
    }

    /// A copy of damage would pass for sound: the copy must hold all that was ever written, and nothing else.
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
            what: written.differs_from(copied),
        }))
    }
}

/// What was written since the last call.
fn take(follow: &mut Option<Follow>, dir: &Path) -> Result<Vec<Noted>, StorageError> {
    let Some(follow) = follow else {
        return Ok(Vec::new());
    };
    follow.take().ok_or_else(|| StorageError::Refused {
        path: dir.to_owned(),
        why: "more was written than the copy of the database could follow; defragment when there is less to do".to_owned(),
    })
}

/// About the bytes that it takes to catch up a key.
fn weight(noted: &Noted) -> usize {
    match noted.value_bytes {
        0 => DELETE_BYTES,
        bytes => bytes + PUT_BYTES,
    }
}

/// Cuts into batches of at most `bytes_max`, or of one key.
fn batches_of(mut noted: &[Noted], bytes_max: usize) -> impl Iterator<Item = &[Noted]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = noted.iter().take_while(|one| {
            bytes += weight(one);
            bytes <= bytes_max
        });
        noted.split_off(..fitting.count().max(1))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::testing::{next, open, put};

    /// Waits until the defragmentation has begun its copy, and keeps it there while `work` is done.
    fn while_it_begins(
        store: &Store,
        copy: &Path,
        work: impl FnOnce(),
    ) -> Result<(), StorageError> {
        std::thread::scope(|scope| {
            let running = store.shared.committer.between_batches(|_, _| {
                let running = scope.spawn(|| store.defragment(Pace::Urgent));
                let deadline = crate::clock::now() + Duration::from_mins(1);
                while !copy.exists() {
                    assert!(crate::clock::now() < deadline, "it does not begin");
                    std::thread::yield_now();
                }
                work();
                running
            });
            running.join().unwrap().map(drop)
        })
    }

    #[test]
    fn what_is_in_the_database_and_not_yet_seen_is_copied_too() {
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
            // Whoever counts holds up the transaction between its two halves.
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
                committer.between_batches(|follow, _| follow.is_some()) || running.is_finished()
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
        // A folder where the copy is to lie: CURRENT names it, and it cannot get its name.
        let result = while_it_begins(&store, &at("000002.redb.new"), || {
            std::fs::create_dir(at("000002.redb")).unwrap();
        });
        assert!(matches!(result, Err(StorageError::Stopped { .. })));
        assert!(store.failure().is_some());
        // Somebody who waited for this one to end begins the next.
        store.defragment(Pace::Urgent).unwrap_err();
        assert!(at("000001.redb").exists() && at("000002.redb.new").exists());
        // What is applied while the store stops goes into neither.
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
        assert!(store.defragment(Pace::Urgent).unwrap().met_compaction);
        drop(hold);
        compaction.wait().unwrap();
        assert!(!store.defragment(Pace::Urgent).unwrap().met_compaction);
    }

    #[test]
    fn the_gears_leave_little_for_the_swap_however_fast_the_writers_are() {
        // Bytes written for each hundred that the copy takes without rests.
        for percent in [1, 30, 60, 100, 300] {
            let (mut gear, mut done, mut left) =
                (Gear::Paced(Pace::Background), usize::MAX, 300 << 20);
            let mut rounds = 0;
            while let Some(next) = gear.after(done, left) {
                (gear, done, rounds) = (next, left, rounds + 1);
                left = match gear {
                    Gear::Paced(Pace::Background) => 2 * done * percent / 100,
                    Gear::Paced(Pace::Urgent) => done * percent / 100,
                    Gear::InTurns => done.div_ceil(TURN_BYTES) * BATCH_BYTES_MAX,
                };
            }
            assert!(
                left <= TURN_BYTES && rounds < 12,
                "{percent}: {left} after {rounds}"
            );
        }
    }

    #[test]
    fn it_ends_beside_a_writer_that_never_rests() {
        let dir = tempfile::tempdir().unwrap();
        let store = open(dir.path());
        let write = || put(&store, "key", vec![0; 2_000]);
        (0..5_000).for_each(|_| write());
        store.flush().unwrap();
        std::thread::scope(|scope| {
            let running = scope.spawn(|| store.defragment(Pace::Urgent));
            while !running.is_finished() {
                assert!(store.applied().index < 1_000_000, "it does not end");
                write();
            }
            running.join().unwrap().unwrap();
        });
        store.close().unwrap();
        // An open compares all records with the tally.
        assert_eq!(open(dir.path()).applied(), store.applied());
    }

    #[test]
    fn what_is_caught_up_at_once_is_bounded_by_keys_and_by_bytes_and_leaves_nothing_out() {
        let noted = |value_bytes| Noted {
            key: Bytes::new(),
            value_bytes,
        };
        let cut = |noted: &[Noted]| {
            batches_of(noted, 1 << 20)
                .map(<[_]>::len)
                .collect::<Vec<_>>()
        };
        assert_eq!(cut(&[]), [0; 0]);
        let deletes: Vec<_> = (0..2_100).map(|_| noted(0)).collect();
        assert_eq!(cut(&deletes), [1_024, 1_024, 52]);
        let large = [400, 400, 400, 2_000, 10].map(|kib| noted(kib << 10));
        assert_eq!(cut(&large), [2, 1, 1, 1]);
    }
}
