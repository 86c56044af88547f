//! Compaction: removes old revisions from the index and then from the engine.
//!
//!     WriteTxn::compact   sets the view's compact revision and writes `scheduledCompactRev`
//!     the thread          1 waits for the cursors (cursor.rs)
//!                         2 prunes the index, a few keys at a time, between transactions
//!                         3 deletes the garbage records in small batches, in revision order
//!                         4 writes `finishedCompactRev` with the last batch
//!
//! Promises: deletes reach the engine after the entry that scheduled the compaction. They go in
//! revision order, so a crash never leaves a value whose tombstone is gone. An unfinished
//! compaction resumes at the next open. A tombstone exactly at the compact revision stays
//! (etcd#18089). Queued compactions run as one, and the work is proportional to the garbage, not to
//! the database.
//!
//! Not here: which revisions of a key are dropped (key_index.rs), finding and hashing the records
//! (sweep.rs), the pauses (compact/pace.rs).
//!
//! etcd: server/storage/mvcc/kvstore_compaction.go.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use self::pace::{Progress, STEP_BYTES_MAX};
use crate::backend::Batch;
use crate::background::{self, Priority};
use crate::error::StorageError;
use crate::index_file;
use crate::mvcc::cursor;
use crate::mvcc::defrag::Pace;
use crate::mvcc::hash::STORED_MAX;
use crate::mvcc::scrub::Scrub;
use crate::mvcc::store::{Keyspace, Shared};
use crate::mvcc::sweep::{Garbage, Sweep};
use crate::revision::Revision;
use crate::runner::{self, Wait};
use crate::schema::{Table, meta};
use crate::sums::Sums;
use crate::{assert_always, assert_in_tests};

/// Keys pruned per step. A step blocks transactions for about 0.1 ms.
const KEYS_PER_STEP: usize = 64;
/// Keys examined per step, with or without garbage.
const KEYS_SCANNED_PER_STEP: usize = 1024;
/// Beside clients, the index walk pauses after this many steps for as long as they took: a million
/// keys take seconds of CPU.
const STEPS_PER_PAUSE: usize = 16;
/// At most one in this many usual steps syncs. Deletes that a power cut undoes are repeated after
/// the next open.
const STEPS_PER_SYNC_MIN: u64 = 8;
/// A sync has an overhead that grows with the database, so the steps between two read at least this
/// many times as much.
const READ_BYTES_PER_OVERHEAD_BYTE: u64 = 8;
/// The limit on queued jobs. An older job's hash would be evicted at once, so it is merged into its
/// successor.
const JOBS_MAX: usize = STORED_MAX + 1;
/// How often a compaction looks whether the cursors have passed it.
const CURSOR_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// A handle to wait for a scheduled compaction.
#[derive(Clone, Debug)]
pub struct Compaction {
    ticket: Arc<Ticket>,
}

type DoneCall = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

impl Compaction {
    /// Waits until the records are gone from the engine (`physical`). Blocking.
    pub fn wait(&self) -> Result<(), StorageError> {
        let (sender, done) = std::sync::mpsc::sync_channel(1);
        self.on_done(Box::new(move |result| {
            // This function holds the receiver, so the send cannot fail.
            let _ = sender.send(result);
        }));
        done.recv().unwrap_or_else(|_| Err(stopped(INTERRUPTED)))
    }

    /// Calls back when the compaction has finished or failed, at once if it already has. Prefer
    /// this to [`Self::wait`]: a snapshot reader can delay a compaction for a long time.
    pub fn on_done(&self, call: DoneCall) {
        let mut state = self.ticket.state.lock();
        match state.done.clone() {
            Some(result) => {
                drop(state);
                call(result.map_err(|first| stopped(&first)));
            }
            None => state.calls.push(call),
        }
    }
}

const INTERRUPTED: &str = "the compaction was interrupted and resumes at the next start";

fn stopped(first: &str) -> StorageError {
    StorageError::Stopped {
        first: first.to_owned(),
    }
}

/// Takes what a pause has returned, and ends the compaction if the store is closing.
fn require_open(is_open: bool) -> Result<(), StorageError> {
    is_open.then_some(()).ok_or_else(|| stopped(INTERRUPTED))
}

#[derive(Debug, Default)]
struct Ticket {
    state: Mutex<TicketState>,
}

#[derive(Default)]
struct TicketState {
    done: Option<Result<(), String>>,
    calls: Vec<DoneCall>,
}

impl std::fmt::Debug for TicketState {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("TicketState")
            .field("done", &self.done)
            .finish_non_exhaustive()
    }
}

impl Ticket {
    fn finish(&self, result: Result<(), String>) {
        let (result, calls) = {
            let mut state = self.state.lock();
            let result = state.done.get_or_insert(result).clone();
            (result, std::mem::take(&mut state.calls))
        };
        for call in calls {
            call(result.clone().map_err(|first| stopped(&first)));
        }
    }
}

/// A job for the compaction thread. Dropping it fails its waiters.
#[derive(Debug)]
pub(super) struct CompactJob {
    revision: i64,
    /// The previous compact revision.
    previous: i64,
    /// The committer's sequence number of the entry that scheduled this job.
    after: u64,
    /// This job's ticket and those of the jobs merged into it.
    tickets: Vec<Arc<Ticket>>,
}

impl CompactJob {
    pub(super) fn new(revision: i64, previous: i64) -> (Self, Compaction) {
        let ticket = Arc::new(Ticket::default());
        let compaction = Compaction {
            ticket: Arc::clone(&ticket),
        };
        (
            Self {
                revision,
                previous,
                after: 0,
                tickets: vec![ticket],
            },
            compaction,
        )
    }

    /// Merges the preceding job into this one, keeping only tickets that still have a waiter.
    fn absorb(&mut self, mut older: Self) {
        let is_awaited = |ticket: &Arc<Ticket>| {
            Arc::strong_count(ticket) > 1 || !ticket.state.lock().calls.is_empty()
        };
        self.tickets
            .extend(older.tickets.drain(..).filter(is_awaited));
    }

    fn finish(&self, result: &Result<(), String>) {
        for ticket in &self.tickets {
            ticket.finish(result.clone());
        }
    }

    pub(super) fn after(mut self, number: u64) -> Self {
        self.after = number;
        self
    }
}

impl Drop for CompactJob {
    fn drop(&mut self) {
        self.finish(&Err(INTERRUPTED.to_owned()));
    }
}

/// The compaction thread's job queue.
#[derive(Debug, Default)]
pub(super) struct CompactQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    jobs: VecDeque<CompactJob>,
    /// When the thread started its current jobs.
    running: Option<Instant>,
    stopped: bool,
}

impl CompactQueue {
    pub(super) fn push(&self, job: CompactJob) {
        let mut state = self.state.lock();
        if !state.stopped {
            state.jobs.push_back(job);
            if state.jobs.len() > JOBS_MAX
                && let Some(oldest) = state.jobs.pop_front()
            {
                state.jobs[0].absorb(oldest);
            }
            self.changed.notify_all();
        }
    }

    /// Ends the thread at the next step.
    pub(super) fn stop(&self) {
        let mut state = self.state.lock();
        state.stopped = true;
        state.jobs.clear();
        self.changed.notify_all();
    }

    pub(super) fn busy_for(&self) -> Option<Duration> {
        let state = self.state.lock();
        let waiting = (!state.jobs.is_empty()).then_some(Duration::ZERO);
        state.running.map(|since| since.elapsed()).or(waiting)
    }

    fn has_waiting(&self) -> bool {
        !self.state.lock().jobs.is_empty()
    }

    /// Returns all queued jobs; None when the thread must exit.
    fn next(&self, wait: Wait) -> Option<Vec<CompactJob>> {
        let mut state = self.state.lock();
        while !state.stopped {
            if !state.jobs.is_empty() {
                state.running = Some(crate::clock::now());
                return Some(state.jobs.drain(..).collect());
            }
            if wait == Wait::No {
                return Some(Vec::new());
            }
            self.changed.wait(&mut state);
        }
        None
    }

    /// Sleeps for `pause`. Returns false, early, if the store is closing.
    pub(super) fn pause(&self, pause: Duration) -> bool {
        if runner::takes_turns() {
            runner::end_turn();
            return !self.state.lock().stopped;
        }

        let mut state = self.state.lock();
        let until = crate::clock::now() + pause;
        while !state.stopped {
            if self.changed.wait_until(&mut state, until).timed_out() {
                break;
            }
        }
        !state.stopped
    }
}

impl Shared {
    /// Whether a compaction is queued, and would not have to wait for the committer.
    pub(super) fn can_compact(&self) -> bool {
        let newest = self
            .compact_queue
            .state
            .lock()
            .jobs
            .back()
            .map(|job| job.after);
        newest.is_some_and(|after| self.committer.has_written(after))
    }

    /// One turn of the compaction thread's loop. `sums` covers the records found at open, of which
    /// `scrub` names the unread ones. Returns false when the thread must exit.
    pub(super) fn run_compactions(
        &self,
        sums: &mut Sums,
        scrub: &mut Option<Scrub>,
        wait: Wait,
    ) -> bool {
        *scrub = scrub.take().and_then(|scrub| self.scrub(scrub, sums));
        let Some(jobs) = self.compact_queue.next(wait) else {
            return false;
        };
        if jobs.is_empty() {
            return true;
        }

        let result = self.compact(&jobs, sums).map_err(|error| match error {
            // The committer has the failure already, or the store is closing.
            StorageError::Stopped { first } => first,
            error => {
                let first = error.to_string();
                self.committer.fail(error);
                first
            }
        });
        if result.is_err() {
            self.compact_queue.stop();
        }
        self.compact_queue.state.lock().running = None;
        for job in jobs {
            job.finish(&result);
        }

        // After a failure the sums leave out records that were not deleted, so no scrub may follow.
        result.is_ok()
    }

    /// Runs compactions, oldest first, as one.
    fn compact(&self, jobs: &[CompactJob], sums: &mut Sums) -> Result<(), StorageError> {
        let newest = jobs.last().expect("the queue gives at least one job");
        assert_in_tests!(
            jobs.is_sorted_by_key(|job| job.revision),
            "compactions run in the order of their revisions: {jobs:?}"
        );
        let started = crate::clock::now();

        // The compact revision must be durable before any record goes. Otherwise the store would
        // offer revisions after a crash that it no longer has.
        self.committer.wait_written(newest.after)?;

        // A large range looks its keys up in the newest index, piece by piece.
        self.wait_for_cursors(newest.revision)?;

        // The index is pruned first, so that no new view names a record that is being deleted.
        let index_started = crate::clock::now();
        let mut progress = Progress::new(self.live_bytes());
        let mut garbage = Vec::new();
        for (number, job) in (0..).zip(jobs) {
            self.compact_index(job.revision, &progress, |gone| {
                garbage.push(Garbage::new(gone, number));
            })?;
        }
        self.committer
            .observer()
            .index_compacted(index_started.elapsed());

        let records = garbage.len();
        sums.0.extend(self.committer.take_sums().0);
        let revisions = jobs.iter().map(|job| (job.previous, job.revision));

        // The records go at low priority. The pruning could not, because it blocks transactions.
        // A compaction that falls behind goes on in this thread, or busy cores would starve it.
        progress = Progress::new(self.live_bytes());
        let (mut sweep, is_done) = background::run("compaction", Priority::Lowest, || {
            let mut sweep = Sweep::new(sums, garbage, revisions);
            self.compact_records(newest.revision, &mut sweep, &mut progress, Pace::Background)
                .map(|is_done| (sweep, is_done))
        })?;
        if !is_done {
            self.compact_records(newest.revision, &mut sweep, &mut progress, Pace::Urgent)?;
        }
        let hashes: Vec<_> = sweep.hashes().collect();
        drop(sweep);

        let mut tidy_up = || {
            sums.merge_small();
            index_file::rewrite_if_stale(self.committer.index_file(), &|worked| {
                self.yield_unless_behind(&progress, worked)
            });
            self.committer.index_file().lock().sync();
        };
        if is_done {
            background::run("compaction", Priority::Lowest, tidy_up);
        } else {
            tidy_up();
        }

        for hash in &hashes {
            self.hashes.finish(*hash);
        }
        self.committer
            .observer()
            .compacted(started.elapsed(), records);
        tracing::info!(
            revision = newest.revision,
            records,
            took = ?started.elapsed(),
            hash = hashes.last().map(|stored| stored.hash),
            "finished scheduled compaction"
        );
        Ok(())
    }

    /// Gives the cursors time to read the records up to `revision`.
    fn wait_for_cursors(&self, revision: i64) -> Result<(), StorageError> {
        let until = crate::clock::now() + cursor::WAIT_MAX;
        while !self.cursors.release(revision, crate::clock::now() >= until) {
            require_open(self.compact_queue.pause(CURSOR_POLL_INTERVAL))?;
        }
        Ok(())
    }

    /// Prunes the history of every key, and calls `gone` for each dropped record.
    fn compact_index(
        &self,
        revision: i64,
        progress: &Progress,
        mut gone: impl FnMut(Revision),
    ) -> Result<(), StorageError> {
        let mut from = Vec::new();
        let mut dropped = Vec::new();
        let mut started = crate::clock::now();
        for steps in 1.. {
            // Reload for each step: an old tree keeps every node alive that is replaced meanwhile.
            let keyspace = self.newest.load_full();
            let mut walk = keyspace.tree.with_history_from(&from);
            let keys: Vec<&[u8]> = (&mut walk)
                .take(KEYS_SCANNED_PER_STEP)
                .filter_map(|(key, index)| index.has_garbage(revision).then_some(key))
                .take(KEYS_PER_STEP)
                .collect();
            self.compact_keys(revision, &keys, &mut dropped);
            dropped.drain(..).for_each(&mut gone);

            let Some((next, _)) = walk.next() else { break };
            next.clone_into(&mut from);
            if steps % STEPS_PER_PAUSE == 0 {
                require_open(self.yield_unless_behind(progress, started.elapsed()))?;
                started = crate::clock::now();
            }
        }
        Ok(())
    }

    fn compact_keys(&self, revision: i64, keys: &[&[u8]], dropped: &mut Vec<Revision>) {
        if keys.is_empty() {
            return;
        }

        // The keys were chosen without the lock, so each is looked up again in the newest index.
        let writer = self.writer.lock();
        let mut keyspace = Keyspace::clone(&self.newest.load());
        for key in keys {
            let Some(index) = keyspace.tree.get(key) else {
                continue;
            };
            let left = index.compact(revision, dropped);
            assert_in_tests!(
                left.as_ref().and_then(|left| left.keep(revision)) == index.keep(revision),
                "a compaction keeps what is visible at {revision}: {index:?} became {left:?}"
            );
            match left {
                Some(left) => keyspace.tree.upsert(key, |_| left),
                None => drop(keyspace.tree.remove(key)),
            }
        }

        self.newest.store(Arc::new(keyspace));
        // A plain unlock would let the next step retake the lock first and starve writes.
        MutexGuard::unlock_fair(writer);
    }

    /// Deletes the garbage from the engine, step by step. At the background pace, it returns false
    /// as soon as the compaction is behind.
    fn compact_records(
        &self,
        revision: i64,
        sweep: &mut Sweep<'_>,
        progress: &mut Progress,
        pace: Pace,
    ) -> Result<bool, StorageError> {
        let finished_key = Bytes::from(Table::Meta.key(meta::FINISHED_COMPACT));
        let finished = Bytes::copy_from_slice(&revision.to_be_bytes());
        let per_sync = READ_BYTES_PER_OVERHEAD_BYTE * self.committer.size().write_overhead;
        let steps_per_sync = STEPS_PER_SYNC_MIN.max(per_sync / STEP_BYTES_MAX as u64);

        while pace == Pace::Urgent || !self.is_behind(progress) {
            let size = self.next_step(progress, pace);
            let step = self.holds.step().ok_or_else(|| stopped(INTERRUPTED))?;
            let step_started = crate::clock::now();
            progress.read_bytes += sweep.advance(self, size.records, size.bytes)? as u64;

            let mut batch = Batch::default();
            let mut freed = 0;
            for (key, digest) in sweep.found.drain(..size.records.min(sweep.found.len())) {
                let record = Revision::from_bytes(&key[1..]);
                assert_always!(
                    record.is_some_and(|(written, _)| written.main <= revision),
                    "a compaction deletes nothing after its revision: {record:?}, at {revision}"
                );
                freed += key.len() as u64 + digest.len;
                batch.delete_known(key, digest);
            }
            self.live_bytes.fetch_sub(freed as i64, Ordering::Relaxed);
            progress.freed_bytes += freed;

            // The last batch is synced, and with it all lazy ones before it.
            if sweep.is_done() {
                batch.put(finished_key.clone(), finished.clone());
                self.committer.write_now(&batch, false)?;
                // Update within the step, so that a holder sees memory and engine agree.
                self.small.lock().insert(&finished_key, finished.clone());
            } else if !batch.ops.is_empty() {
                progress.unsynced_steps += size.weight as u64;
                let is_lazy = progress.unsynced_steps < steps_per_sync;
                self.committer.write_now(&batch, is_lazy)?;
                if !is_lazy {
                    progress.unsynced_steps = 0;
                }
            }
            drop(step);

            let took = step_started.elapsed();
            self.committer.observer().compaction_stepped(took);
            if sweep.is_done() {
                return Ok(true);
            }
            let pause = size.is_paced.then(|| self.pause_after_step(took));
            require_open(self.compact_queue.pause(pause.unwrap_or_default()))?;
        }
        Ok(false)
    }
}

mod pace;
#[cfg(test)]
mod tests;
