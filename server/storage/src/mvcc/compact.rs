//! Compaction: forgetting history.
//!
//!     WriteTxn::compact   readers are told at once: the view's compact revision; `scheduledCompactRev` in the entry's batch
//!     the thread          1 the index, some keys that have a history at a time, between the writer's transactions
//!                         2 the garbage, some at a time, in order of revision, as batches between the committer's
//!                         3 `finishedCompactRev` with the last of them
//!
//! Promises: the deletes reach the engine after the entry that ordered the compaction. They go in order of
//! revision, so that a crash between two steps leaves no key with its tombstone gone and its value there. What was not finished goes
//! on at the next open. A tombstone exactly at the revision stays (etcd#18089).
//! Compactions that wait are run as one, and the work follows the garbage, not the database.
//! Not here: what of one key goes (key_index.rs), finding and hashing the records (sweep.rs).
//!
//! etcd: server/storage/mvcc/kvstore_compaction.go.

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Condvar, Mutex, MutexGuard};

use crate::backend::Batch;
use crate::background::{self, Priority};
use crate::error::StorageError;
use crate::mvcc::hash::STORED_MAX;
use crate::mvcc::revision::Revision;
use crate::mvcc::store::{Picture, Shared};
use crate::mvcc::sweep::{Garbage, Sweep};
use crate::schema::{Table, meta};
use crate::sums::Sums;

/// Keys whose history is cut in one go: about a tenth of a millisecond during which no transaction begins.
const KEYS_PER_STEP: usize = 64;
/// Keys looked at in one step, however few of them have garbage.
const LOOKS_PER_STEP: usize = 1024;
/// After so many steps the walk over the index rests for as long as they took: a million keys are seconds of one core.
const STEPS_PER_REST: usize = 16;
/// Bytes of records read in one step, however few they are: what a core hashes and the disk takes in some milliseconds.
const STEP_BYTES_MAX: usize = 512 << 10;
/// One step in so many is synced by itself. The others are synced with it, or sooner with a batch of the committer's: what a power cut takes
/// back is deleted again at the next open.
const STEPS_PER_SYNC: usize = 8;
/// Jobs that wait. An older one would leave a hash that is dropped at once, so the one after it does its work.
const JOBS_MAX: usize = STORED_MAX + 1;

/// A compaction under way.
#[derive(Clone, Debug)]
pub struct Compaction {
    ticket: Arc<Ticket>,
}

type DoneCall = Box<dyn FnOnce(Result<(), StorageError>) + Send>;

impl Compaction {
    /// Waits until the records are gone from the engine (`physical`). Blocking.
    pub fn wait(&self) -> Result<(), StorageError> {
        let (told, done) = std::sync::mpsc::sync_channel(1);
        self.on_done(Box::new(move |result| {
            // The receiver is in this function.
            let _ = told.send(result);
        }));
        done.recv().unwrap_or_else(|_| Err(stopped(INTERRUPTED)))
    }

    /// Calls once the records are gone from the engine, or it is known that they will not be; at once if that is so
    /// already. A compaction can wait long, for a snapshot's reader, so that nobody's thread should.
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

const INTERRUPTED: &str = "the compaction was interrupted and goes on at the next start";

fn stopped(first: &str) -> StorageError {
    StorageError::Stopped {
        first: first.to_owned(),
    }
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

/// An order to the compaction's thread. Whoever drops it leaves nobody waiting.
#[derive(Debug)]
pub(super) struct CompactJob {
    revision: i64,
    /// The compact revision before.
    previous: i64,
    /// The number in the committer's queue of the entry that ordered it.
    after: u64,
    /// Its own, and those of the jobs whose work it took over.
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

    /// Takes over the work of the job before it, and the callers that can still ask for its end.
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

/// What the thread has to do, in order.
#[derive(Debug, Default)]
pub(super) struct CompactQueue {
    state: Mutex<QueueState>,
    changed: Condvar,
}

#[derive(Debug, Default)]
struct QueueState {
    jobs: VecDeque<CompactJob>,
    /// Since when the thread works on the jobs that it has.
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

    /// All jobs that wait, at least one. None when the thread has to end.
    fn next(&self) -> Option<Vec<CompactJob>> {
        let mut state = self.state.lock();
        while !state.stopped {
            if !state.jobs.is_empty() {
                state.running = Some(crate::clock::now());
                return Some(state.jobs.drain(..).collect());
            }
            self.changed.wait(&mut state);
        }
        None
    }

    /// Sleeps. False when the thread has to end.
    pub(super) fn pause(&self, pause: Duration) -> bool {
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
    /// The compaction's thread. `sums` are those of the records that the open found.
    pub(super) fn run_compactions(&self, mut sums: Sums) {
        while let Some(jobs) = self.compact_queue.next() {
            let result = self.compact(&jobs, &mut sums).map_err(|error| match error {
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
        }
    }

    /// Runs compactions, oldest first, as one.
    fn compact(&self, jobs: &[CompactJob], sums: &mut Sums) -> Result<(), StorageError> {
        let newest = jobs.last().expect("the queue gives at least one job");
        let started = crate::clock::now();
        self.committer.wait_written(newest.after)?;
        let index_started = crate::clock::now();
        let mut garbage = Vec::new();
        for (number, job) in (0..).zip(jobs) {
            self.compact_index(job.revision, |gone| {
                garbage.push(Garbage::new(gone, number));
            })?;
        }
        self.committer
            .observer()
            .index_compacted(index_started.elapsed());
        let records = garbage.len();
        sums.0.extend(self.committer.take_sums().0);
        let hashes: Vec<_> = background::run("compaction", Priority::Lowest, || {
            let revisions = jobs.iter().map(|job| (job.previous, job.revision));
            let mut sweep = Sweep::new(sums, garbage, revisions);
            self.compact_records(newest.revision, &mut sweep)?;
            let hashes = sweep.hashes().collect();
            sums.tidy();
            Ok::<_, StorageError>(hashes)
        })?;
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

    fn rest_compaction(&self, pause: Duration) -> Result<(), StorageError> {
        let goes_on = self.compact_queue.pause(pause);
        goes_on.then_some(()).ok_or_else(|| stopped(INTERRUPTED))
    }

    /// Cuts the history of every key, and tells `gone` which records nobody can see any more.
    fn compact_index(
        &self,
        revision: i64,
        mut gone: impl FnMut(Revision),
    ) -> Result<(), StorageError> {
        let mut from = Vec::new();
        let mut dropped = Vec::new();
        let mut begun = crate::clock::now();
        for steps in 1.. {
            // For one step only: an old picture keeps alive every node that is written meanwhile.
            let picture = self.newest.load_full();
            let mut walk = picture.tree.with_history_from(&from);
            let keys: Vec<&[u8]> = (&mut walk)
                .take(LOOKS_PER_STEP)
                .filter_map(|(key, index)| index.has_garbage(revision).then_some(key))
                .take(KEYS_PER_STEP)
                .collect();
            self.compact_keys(revision, &keys, &mut dropped);
            dropped.drain(..).for_each(&mut gone);
            let Some((next, _)) = walk.next() else { break };
            next.clone_into(&mut from);
            if steps % STEPS_PER_REST == 0 {
                self.rest_compaction(begun.elapsed())?;
                begun = crate::clock::now();
            }
        }
        Ok(())
    }

    fn compact_keys(&self, revision: i64, keys: &[&[u8]], dropped: &mut Vec<Revision>) {
        if keys.is_empty() {
            return;
        }
        let writer = self.writer.lock();
        let mut picture = Picture::clone(&self.newest.load());
        for key in keys {
            let Some(index) = picture.tree.get(key) else {
                continue;
            };
            match index.compact(revision, dropped) {
                Some(left) => picture.tree.upsert(key, |_| left),
                None => drop(picture.tree.remove(key)),
            }
        }
        self.newest.store(Arc::new(picture));
        // To a transaction that waits, rather than to the next step.
        MutexGuard::unlock_fair(writer);
    }

    /// Deletes the garbage from the engine, step by step.
    fn compact_records(&self, revision: i64, sweep: &mut Sweep<'_>) -> Result<(), StorageError> {
        let limit = self.options.compaction_batch_limit.max(1);
        let finished_key = Bytes::from(Table::Meta.key(meta::FINISHED_COMPACT));
        let finished = Bytes::copy_from_slice(&revision.to_be_bytes());
        for steps in 1.. {
            let step = self.holds.step().ok_or_else(|| stopped(INTERRUPTED))?;
            let step_started = crate::clock::now();
            sweep.advance(self, limit, STEP_BYTES_MAX)?;
            let mut batch = Batch::default();
            let mut freed = 0;
            for (key, bytes) in sweep.found.drain(..limit.min(sweep.found.len())) {
                freed += bytes as i64;
                batch.delete(key);
            }
            self.live_bytes.fetch_sub(freed, Ordering::Relaxed);
            if sweep.is_done() {
                batch.put(finished_key.clone(), finished.clone());
                self.committer.write_now(&batch, false)?;
                // Within the step, so that a holder sees it here and in the engine, or in neither.
                self.small.lock().insert(&finished_key, finished.clone());
            } else if !batch.ops.is_empty() {
                self.committer
                    .write_now(&batch, steps % STEPS_PER_SYNC != 0)?;
            }
            drop(step);
            self.committer
                .observer()
                .compaction_stepped(step_started.elapsed());
            if sweep.is_done() {
                break;
            }
            self.rest_compaction(self.options.compaction_sleep)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
