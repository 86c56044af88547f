//! Runs the rounds in which unsynced watchers get their history.
//!
//! A round cancels the compacted watchers, serves those with few events from the index
//! (`look_up.rs`), and then reads one step of the history for the others (`passes.rs`).
//!
//! etcd: syncWatchers and moveVictims in server/storage/mvcc/watchable_store.go.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Instant;

use ballast_storage::runner::{Wait, Worker};
use ballast_storage::{MvccError, ReadError};

use super::hand_over::{CatchingUp, History};
use super::hub::{Core, Hub};
use super::passes::{self, Waiting};
use super::watcher_set::WatcherId;
use crate::runtime::clock;

/// Commits taken from the ring in one round.
const RING_COMMITS_MAX: usize = 4096;

/// The worker that runs the rounds.
pub(super) struct CatchUp {
    hub: Arc<Hub>,
    next: NextRound,
}

#[derive(Clone, Copy)]
enum NextRound {
    AtOnce,
    /// When the signal is raised, or else at this time.
    OnSignal(Option<Instant>),
}

impl CatchUp {
    pub(super) const fn new(hub: Arc<Hub>) -> Self {
        let next = NextRound::AtOnce;
        Self { hub, next }
    }
}

impl Worker for CatchUp {
    fn step(&mut self, wait: Wait) -> bool {
        if let NextRound::OnSignal(until) = self.next
            && !self.hub.catch_up.wait(until, wait)
        {
            return true;
        }
        if self.hub.stopping.load(Ordering::SeqCst) {
            return false;
        }

        self.next = match self.hub.catch_up_once() {
            Ok(next) => next,
            // Compacted in the meantime: the next round cancels the affected watchers.
            Err(ReadError::Mvcc(MvccError::Compacted { .. })) => NextRound::AtOnce,
            Err(error) => {
                tracing::error!(%error, "failed to read events for unsynced watchers");
                if let ReadError::Storage(error) = &error {
                    crate::runtime::fatal::stop_on_storage_error(error);
                }
                NextRound::OnSignal(None)
            }
        };
        true
    }
}

impl Hub {
    fn catch_up_once(&self) -> Result<NextRound, ReadError> {
        let first_newcomer = self.begin_round(self.store.view().compact_revision());
        self.look_up_ranges()?;

        let in_memory_from = self.ring.lock().ring.first();
        let waiting = self.waiting(first_newcomer);
        let plan = passes::plan(waiting, in_memory_from, self.revision(), clock::now());
        self.update_lags(plan.slow, |lag| lag.resumed_at = None);

        let Some(from) = plan.read_from else {
            return Ok(NextRound::OnSignal(plan.expires));
        };
        let history = self.read_history(from)?;
        self.deliver(self.group(from, history.read_to), &history);
        Ok(NextRound::AtOnce)
    }

    /// Cancels the watchers whose next revision is compacted. Returns the id that the next new
    /// watcher will get.
    fn begin_round(&self, compact_revision: i64) -> WatcherId {
        let mut core = self.core.lock();
        core.round += 1;

        let compacted: Vec<_> = core
            .unsynced
            .keys()
            .filter(|id| core.watchers[id].target.min_revision < compact_revision)
            .copied()
            .collect();
        for id in compacted {
            core.unsynced.remove(&id);
            if let Some(watcher) = core.watchers.remove(&id) {
                let mailbox = core.mailbox(watcher.target.stream);
                mailbox.put_compacted(watcher.target.slot, compact_revision);
                self.metrics.watchers.dec();
            }
        }
        self.metrics.slow_watchers.set(core.unsynced.len() as i64);

        WatcherId(core.next_watcher)
    }

    /// Lists the watchers that wait for a step, and notes which have room for one.
    fn waiting(&self, first_newcomer: WatcherId) -> Vec<Waiting> {
        let mut core = self.core.lock();
        let Core {
            watchers,
            unsynced,
            streams,
            ..
        } = &mut *core;
        let now = clock::now();

        // A newcomer has raised the signal, and the next round asks the index about it first.
        let mut waiting = Vec::new();
        for (id, lag) in unsynced.iter_mut().filter(|(id, _)| **id < first_newcomer) {
            let target = watchers[id].target;
            let stream = streams[target.stream as usize].as_ref();
            let stream = stream.expect("a watcher's stream is open");
            lag.note_room(stream.mailbox.has_room_or_signals(), now);
            waiting.push(Waiting {
                id: *id,
                stream: target.stream,
                revision: target.min_revision,
                lag: *lag,
            });
        }
        waiting
    }

    fn read_history(&self, from: i64) -> Result<History, ReadError> {
        let view = self.store.view();
        let (recent, head) = {
            let state = self.ring.lock();
            let recent = state
                .ring
                .commits_from(from, RING_COMMITS_MAX, self.backlog.step_bytes());
            (recent, state.ring.head())
        };

        // An event at the compacted revision is sent without `prev_kv`. The ring's copy may already
        // include it, so that revision is read from the store.
        if let Some(commits) = recent.filter(|_| from > view.compact_revision()) {
            return Ok(History {
                read_to: commits.last().map_or(head.max(from - 1), |c| c.revision),
                commits,
                current: head,
                is_loaded: false,
            });
        }
        if from > view.revision() {
            // The revision is newer than this view: treat it as a future revision.
            return Ok(History {
                commits: Vec::new(),
                read_to: from - 1,
                current: view.revision(),
                is_loaded: false,
            });
        }

        let (events, next) = view.events(from, self.backlog.step_bytes())?;
        Ok(History::loaded(events, next - 1, &view))
    }

    /// Returns the unsynced watchers that can use the revisions `from..=read_to`.
    fn group(&self, from: i64, read_to: i64) -> Vec<CatchingUp> {
        // `read_to + 1` includes a watcher of a future revision, whose read is empty.
        let usable = from..=read_to + 1;
        let core = self.core.lock();
        core.unsynced
            .keys()
            .filter(|id| usable.contains(&core.watchers[id].target.min_revision))
            .filter_map(|id| CatchingUp::new(&core, *id))
            .collect()
    }
}
