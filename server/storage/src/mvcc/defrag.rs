//! Defragmentation without a pause: the live records are copied into a fresh database, which then takes the old one's place. It is of
//! the engine that the options name, in its newest format, so this is also how engines and formats are converted.
//!
//!     1 follow   from here on the committer notes which keys it writes to the old database
//!     2 copy     all pairs that the old database had then, in order, in chunks; when many keys are noted, step 3 in between
//!     3 catch up the noted keys: their present value in the old database, or a delete; again until few are left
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
use crate::committer::{Follow, Noted};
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
/// Keys caught up per batch, and about the bytes of their values.
const CATCH_UP_KEYS: usize = 256;
const CATCH_UP_BYTES: usize = 1 << 20;
/// So much is left for the swap, during which the committer waits.
const SWAP_KEYS_MAX: usize = 256;
const SWAP_BYTES_MAX: usize = 4 << 20;
/// Noted keys for which the copy is interrupted, and after how many of its batches it looks. Not for fewer: what is copied afterwards lies
/// between keys that are there, in pages less full.
const NOTED_KEYS: usize = 1 << 18;
const BATCHES_PER_LOOK: usize = 64;
/// Rounds of catching up before the swap is made with whatever is left: a writer that is faster than the copy must not prolong it for ever.
const CATCH_UP_ROUNDS_MAX: usize = 20;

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
        let chunk_bytes = if self.pauses() {
            COPY_BYTES
        } else {
            COPY_BYTES_OFFLINE
        };
        // Later records are noted. Without an end a writer that is faster would be followed for ever. A transaction is in the old database before
        // it is the newest: behind its writer both are so.
        let newest = {
            let _writer = self.writer.lock();
            self.newest.load().revision
        };
        let upto = record_key(Revision::new(newest + 1, 0));
        let after_records = [Table::Key.prefix() + 1];
        let copy = || {
            self.copy(&*old, &*fresh, (b"", &upto), chunk_bytes, pace)?;
            let rest = (&after_records[..], &[OWN_PREFIX][..]);
            self.copy(&*old, &*fresh, rest, chunk_bytes, pace)
        };
        match pace {
            Pace::Background => background::run("defragment", Priority::Lowest, copy),
            Pace::Urgent => copy(),
        }?;
        // From here on with the priority of those who write, or it would never catch up with them while they have the cores.
        let mut before = usize::MAX;
        for _ in 0..CATCH_UP_ROUNDS_MAX {
            let noted = self.noted()?;
            let pace = if noted.len() < before {
                pace
            } else {
                Pace::Urgent
            };
            before = noted.len();
            self.catch_up(&*old, &*fresh, &noted, pace)?;
            let bytes: usize = noted.iter().map(|one| one.value_bytes).sum();
            if noted.len() <= SWAP_KEYS_MAX && bytes <= SWAP_BYTES_MAX {
                break;
            }
        }
        self.committer.between_batches(|follow, swap| {
            // Syncs whatever was copied lazily.
            self.catch_up(&*old, &*fresh, &take(follow, dir)?, Pace::Urgent)?;
            self.check_copy(&*old, &*fresh)?;
            let key = Bytes::from(Table::Meta.key(meta::FORMAT));
            let format = Bytes::copy_from_slice(&name.kind.format().to_le_bytes());
            let mut last = Batch::default();
            last.put(key.clone(), format.clone());
            fresh.write(&last)?;
            self.publish(name)?;
            self.small.lock().insert(key, format);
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
        chunk_bytes: usize,
        pace: Pace,
    ) -> Result<(), StorageError> {
        let mut next = start.to_vec();
        for batches in 1.. {
            self.go_on()?;
            let begun = crate::clock::now();
            let pairs = old.scan_as_one(&next, end, chunk_bytes);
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
                fresh.write(&Batch { ops })?;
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
                    self.catch_up(old, fresh, &self.noted()?, Pace::Urgent)?;
                }
            }
        }
        Ok(())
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
        for noted in batches_of(noted) {
            self.go_on()?;
            let begun = crate::clock::now();
            let keys: Vec<Bytes> = noted.iter().map(|one| one.key.clone()).collect();
            let values = old
                .get_many(&keys)
                .map_err(|error| self.committer.stop(error))?;
            fresh.write(&Batch {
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

/// Cuts into what one batch catches up: at least one, which may be empty.
fn batches_of(noted: &[Noted]) -> Vec<&[Noted]> {
    let mut batches = Vec::new();
    let (mut start, mut bytes) = (0, 0);
    for (i, one) in noted.iter().enumerate() {
        let full = i - start == CATCH_UP_KEYS || bytes + one.value_bytes > CATCH_UP_BYTES;
        if full && i > start {
            batches.push(&noted[start..i]);
            (start, bytes) = (i, 0);
        }
        bytes += one.value_bytes;
    }
    batches.push(&noted[start..]);
    batches
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mvcc::testing::{open, put};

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
    fn what_is_caught_up_at_once_is_bounded_by_keys_and_by_bytes_and_leaves_nothing_out() {
        let noted = |value_bytes| Noted {
            key: Bytes::new(),
            value_bytes,
        };
        let cut = |noted: &[Noted]| {
            batches_of(noted)
                .iter()
                .map(|b| b.len())
                .collect::<Vec<_>>()
        };
        assert_eq!(cut(&[]), [0]);
        let small: Vec<_> = (0..600).map(|_| noted(10)).collect();
        assert_eq!(cut(&small), [256, 256, 88]);
        let large = [400, 400, 400, 2_000, 10].map(|kib| noted(kib << 10));
        assert_eq!(cut(&large), [2, 1, 1, 1]);
    }
}
