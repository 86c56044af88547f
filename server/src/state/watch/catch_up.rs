//! Sends history to unsynced watchers, one read per group, and hands them to the dispatcher.
//!
//!     history   a ----------------------- b ......... matched (live)
//!     watchers  |  ^min   ^min                          ^
//!               +-- watchers in a..b share one read; a watcher then past `matched` is synced
//!
//! The hand-over holds `core`. At that moment no revision past `matched` has been matched, and
//! every event below the watcher's `min_revision` is in its mailbox. The dispatcher respects
//! `min_revision`, so no event is skipped or repeated.
//!
//! The next read starts at the watcher that has waited longest, so that one watcher far behind does
//! not delay the others (etcd-io/etcd#20242).
//!
//! etcd: syncWatchers and moveVictims in server/storage/mvcc/watchable_store.go.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use ballast_storage::mvcc::View;
use ballast_storage::{MvccError, ReadError, assert_in_tests};

use super::commit::Commit;
use super::hub::{Core, Hub, wants};
use super::mailbox::Events;
use super::watcher_set::{KeyRange, Target, WatcherId, WatcherSet};

/// Commits taken from the ring in one round.
const RING_COMMITS_MAX: usize = 4096;
/// Mailbox entries created in one round for the whole group. Bounds memory when many watchers share
/// keys.
const ROUND_ENTRIES_MAX: usize = 256 << 10;
/// Commits that a hand-over may match under the lock to close the last gap. Without this, a watcher
/// would never catch up with a busy store.
const HANDOVER_COMMITS_MAX: i64 = 32;

/// Every commit from the requested revision up to `read_to`.
struct History {
    commits: Vec<Arc<Commit>>,
    read_to: i64,
    /// The store's revision at the time of the read, for the response headers.
    current: i64,
    /// Whether this read allocated `commits`. If not, they are the ring's.
    is_loaded: bool,
}

/// A watcher of the group, and the (commit, event) indexes that this round found for it.
struct CatchingUp {
    range: KeyRange,
    target: Target,
    found: Vec<(u32, u32)>,
}

impl Hub {
    pub(super) fn catch_up_until_closed(&self) {
        while !self.stopping.load(Ordering::SeqCst) {
            if !self.catch_up_once() {
                self.catch_up.wait();
            }
        }
    }

    /// Runs one round. Returns false when the thread should sleep until the next signal.
    fn catch_up_once(&self) -> bool {
        let view = self.store.view();
        let Some(from) = self.begin_round(view.compact_revision()) else {
            return false;
        };
        let history = match self.read_history(from) {
            Ok(history) => history,
            // Compacted in the meantime: the next round cancels the affected watchers.
            Err(ReadError::Mvcc(MvccError::Compacted { .. })) => return true,
            Err(ReadError::Storage(error)) => {
                tracing::error!(%error, from, "failed to read events for unsynced watchers");
                crate::runtime::fatal::stop_on_storage_error(&error);
                return false;
            }
            Err(error @ (ReadError::Mvcc(_) | ReadError::TooLarge { .. })) => {
                tracing::error!(%error, from, "failed to read events for unsynced watchers");
                return false;
            }
        };
        let group = self.group(from, history.read_to);
        let (group, read_to) = self.find_events(group, &history);
        self.hand_over(group, &history, read_to);
        true
    }

    /// Cancels the watchers whose next revision is compacted. Returns the next revision of the
    /// watcher that has waited longest.
    fn begin_round(&self, compact_revision: i64) -> Option<i64> {
        let mut core = self.core.lock();
        core.round += 1;

        let compacted: Vec<_> = core
            .unsynced
            .iter()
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

        core.unsynced
            .iter()
            .map(|id| &core.watchers[id])
            .filter(|w| has_room(&core, w.target.stream))
            .min_by_key(|w| (w.last_round, w.target.min_revision))
            .map(|w| w.target.min_revision)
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
        Ok(History {
            is_loaded: true,
            commits: Commit::from_history(events),
            read_to: next - 1,
            current: view.revision(),
        })
    }

    /// Returns the unsynced watchers that can use the revisions `from..=read_to`.
    fn group(&self, from: i64, read_to: i64) -> Vec<(WatcherId, CatchingUp)> {
        let core = self.core.lock();
        core.unsynced
            .iter()
            .filter_map(|id| {
                let watcher = &core.watchers[id];
                let min = watcher.target.min_revision;
                // `read_to + 1` includes a watcher of a future revision, whose read is empty.
                let fits = min >= from && min <= read_to + 1;
                (fits && has_room(&core, watcher.target.stream)).then(|| {
                    let catching_up = CatchingUp {
                        range: watcher.range.clone(),
                        target: watcher.target,
                        found: Vec::new(),
                    };
                    (*id, catching_up)
                })
            })
            .collect()
    }

    /// Matches the commits against the group and returns the last revision covered. Stops between
    /// two revisions once [`ROUND_ENTRIES_MAX`] is exceeded.
    fn find_events(
        &self,
        mut group: Vec<(WatcherId, CatchingUp)>,
        history: &History,
    ) -> (Vec<(WatcherId, CatchingUp)>, i64) {
        let set = local_set(&group);
        let view = self.store.view();
        let mut entries = 0;
        for (ci, commit) in history.commits.iter().enumerate() {
            entries += match_commit(&set, &mut group, commit, ci, &view, self.prev_bytes_max());
            if entries > ROUND_ENTRIES_MAX {
                return (group, commit.revision);
            }
        }
        (group, history.read_to)
    }

    /// Fills the mailboxes and advances the watchers. A watcher that has caught up becomes synced.
    fn hand_over(&self, mut group: Vec<(WatcherId, CatchingUp)>, history: &History, read_to: i64) {
        let mut core = self.core.lock();
        // For a watcher of a future revision, `read_to` is in the future too. Skipping that far
        // would drop other watchers' events.
        self.skip_to(&mut core, read_to.min(history.current));

        // The dispatcher has gone on during the read. A short gap is closed while it must wait.
        let mut commits = history.commits.clone();
        let mut read_to = read_to;
        if (1..=HANDOVER_COMMITS_MAX).contains(&(core.matched - read_to)) {
            let rest = self.ring.lock().ring.commits_from(
                read_to + 1,
                (core.matched - read_to) as usize,
                self.backlog.step_bytes(),
            );
            let set = local_set(&group);
            let view = self.store.view();
            for commit in rest.into_iter().flatten() {
                match_commit(
                    &set,
                    &mut group,
                    &commit,
                    commits.len(),
                    &view,
                    self.prev_bytes_max(),
                );
                read_to = commit.revision;
                commits.push(commit);
            }
        }

        // A watcher is synced once the dispatcher has matched nothing that the watcher still needs.
        let mut by_stream: HashMap<u32, Events> = HashMap::new();
        let mut synced = Vec::new();
        let Core {
            set,
            matched,
            watchers,
            unsynced,
            round,
            ..
        } = &mut *core;
        for (id, catching_up) in group {
            // The watcher may have been cancelled during the read.
            let Some(watcher) = watchers.get_mut(&id) else {
                continue;
            };
            assert_in_tests!(
                !watcher.synced && watcher.target.min_revision == catching_up.target.min_revision,
                "only catch-up advances an unsynced watcher: {id:?} has moved during the read"
            );

            watcher.last_round = *round;
            let target = &mut watcher.target;
            target.min_revision = target.min_revision.max(read_to + 1);
            if target.min_revision > *matched {
                watcher.synced = true;
                unsynced.remove(&id);
                set.insert(&catching_up.range, *target);
                synced.push(target.stream);
            }
            if !catching_up.found.is_empty() {
                let events = by_stream.entry(target.stream).or_default();
                for (commit, event) in catching_up.found {
                    let commit = &commits[commit as usize];
                    let due = catching_up.target.min_revision..target.min_revision;
                    assert_in_tests!(
                        due.contains(&commit.revision),
                        "no event is delivered twice: {} is outside {due:?}",
                        commit.revision
                    );
                    events.push(target.slot, commit, event as usize);
                }
            }
        }

        // The history is queued under `core`, so that no live event comes before it. Only then does
        // the stream count the watcher as synced, and may report progress.
        self.count_history(&core, &mut by_stream, history);
        for (stream, events) in by_stream {
            core.mailbox(stream)
                .put_history(events, history.current.max(read_to), read_to);
        }
        for stream in synced {
            core.mailbox(stream).sub_unsynced();
        }
        self.set_changed(&core);
    }

    /// Counts the memory that a round has allocated, the previous values included.
    fn count_history(&self, core: &Core, by_stream: &mut HashMap<u32, Events>, history: &History) {
        let commits = history.commits.iter();
        if history.is_loaded {
            charge(
                core,
                by_stream,
                commits.map(|commit| commit.held_bytes()).sum(),
            );
        } else {
            let mut state = self.ring.lock();
            commits.for_each(|commit| state.ring.recount(commit));
        }
    }
}

/// Divides the loaded history among the connections whose streams keep it alive. Otherwise a client
/// that never reads could hold one round's worth for each stream that it opens.
fn charge(core: &Core, by_stream: &mut HashMap<u32, Events>, loaded_bytes: usize) {
    if loaded_bytes == 0 {
        return;
    }
    let referenced_bytes: usize = by_stream.values().map(Events::bytes).sum();
    let sharing = referenced_bytes.div_ceil(loaded_bytes);
    for (stream, events) in by_stream {
        let account = &core.mailbox(*stream).account;
        events.charge = Some(account.charge_response(events.bytes() / sharing));
    }
}

/// Whether the mailbox has room. If not, marks it so that the stream signals catch-up once it has.
fn has_room(core: &Core, stream: u32) -> bool {
    let mailbox = core.mailbox(stream);
    if mailbox.has_room() {
        return true;
    }
    mailbox.lagging.store(true, Ordering::SeqCst);
    // The stream may have drained the mailbox before it could see the mark.
    mailbox.has_room()
}

/// Builds a set of the group's watchers in which `slot` is the index into the group.
fn local_set(group: &[(WatcherId, CatchingUp)]) -> WatcherSet {
    let mut set = WatcherSet::default();
    for (index, (_, catching_up)) in group.iter().enumerate() {
        let target = Target {
            slot: index as u32,
            ..catching_up.target
        };
        set.insert(&catching_up.range, target);
    }
    set
}

/// Records each event of the commit with the watchers that want it, and loads `prev_kv` where
/// requested. Returns the number of matches.
fn match_commit(
    set: &WatcherSet,
    group: &mut [(WatcherId, CatchingUp)],
    commit: &Commit,
    ci: usize,
    view: &View,
    prev_bytes_max: u64,
) -> usize {
    let mut found = 0;
    for (ei, event) in commit.events.iter().enumerate() {
        let mut prev_wanted = false;
        set.visit(&event.kv.key, |t| {
            if wants(t, event.kind, commit.revision) {
                group[t.slot as usize].1.found.push((ci as u32, ei as u32));
                found += 1;
                prev_wanted |= t.prev_kv;
            }
        });
        if prev_wanted {
            commit.prepare_prev(ei, view, prev_bytes_max);
        }
    }
    found
}
