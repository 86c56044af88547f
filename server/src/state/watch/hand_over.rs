//! Delivers history to a group of unsynced watchers, and hands them to the dispatcher.
//!
//!     history   a ----------------------- b ......... matched (live)
//!     watchers  |  ^min   ^min                          ^
//!               +-- watchers in a..b share one read; a watcher then past `matched` is synced
//!
//! The hand-over holds `core`. At that moment no revision past `matched` has been matched, and
//! every event below the watcher's `min_revision` is in its mailbox. The dispatcher respects
//! `min_revision`, so no event is skipped or repeated.
//!
//! Not here: reading the history (`catch_up.rs`, `look_up.rs`).

use std::collections::HashMap;
use std::sync::Arc;

use ballast_storage::assert_in_tests;
use ballast_storage::mvcc::{Event, View};

use super::commit::Commit;
use super::hub::{Core, Hub, wants};
use super::mailbox::Events;
use super::watcher_set::{KeyRange, Target, WatcherId, WatcherSet};
use crate::runtime::clock;

/// Mailbox entries created in one round for the whole group. Bounds memory when many watchers share
/// keys.
const ROUND_ENTRIES_MAX: usize = 256 << 10;
/// Commits that a hand-over may match under the lock to close the last gap. Without this, a watcher
/// would never catch up with a busy store.
const HANDOVER_COMMITS_MAX: i64 = 32;

/// Every event that a group may want, from the requested revision up to `read_to`.
pub(super) struct History {
    pub(super) commits: Vec<Arc<Commit>>,
    pub(super) read_to: i64,
    /// The store's revision at the time of the read, for the response headers.
    pub(super) current: i64,
    /// Whether this read allocated `commits`. If not, they are the ring's.
    pub(super) is_loaded: bool,
}

impl History {
    pub(super) fn loaded(events: Vec<Event>, read_to: i64, view: &View) -> Self {
        Self {
            commits: Commit::from_history(events),
            read_to,
            current: view.revision(),
            is_loaded: true,
        }
    }
}

/// A watcher of the group, and the (commit, event) indexes that this round found for it.
pub(super) struct CatchingUp {
    range: KeyRange,
    pub(super) target: Target,
    found: Vec<(u32, u32)>,
}

impl CatchingUp {
    /// Returns None if the watcher has been cancelled, or its mailbox has no room.
    pub(super) fn new(core: &Core, id: WatcherId) -> Option<Self> {
        let watcher = core.watchers.get(&id)?;
        let has_room = core.mailbox(watcher.target.stream).has_room_or_signals();
        has_room.then(|| Self {
            range: watcher.range.clone(),
            target: watcher.target,
            found: Vec::new(),
        })
    }
}

impl Hub {
    /// No watcher of the group may need a revision before the history.
    pub(super) fn deliver(&self, mut group: Vec<CatchingUp>, history: &History) {
        let read_to = self.find_events(&mut group, history);
        self.hand_over(group, history, read_to);
    }

    /// Matches the commits against the group and returns the last revision covered. Stops between
    /// two revisions once [`ROUND_ENTRIES_MAX`] is exceeded.
    fn find_events(&self, group: &mut [CatchingUp], history: &History) -> i64 {
        let set = local_set(group);
        let view = self.store.view();
        let mut entries = 0;
        for (ci, commit) in history.commits.iter().enumerate() {
            entries += match_commit(&set, group, commit, ci, &view, self.prev_bytes_max());
            if entries > ROUND_ENTRIES_MAX {
                return commit.revision;
            }
        }
        history.read_to
    }

    /// The dispatcher has gone on during the read. This closes a short gap while it must wait, and
    /// returns the last revision covered.
    fn close_gap(
        &self,
        core: &Core,
        group: &mut [CatchingUp],
        commits: &mut Vec<Arc<Commit>>,
        mut read_to: i64,
    ) -> i64 {
        if !(1..=HANDOVER_COMMITS_MAX).contains(&(core.matched - read_to)) {
            return read_to;
        }
        let rest = self.ring.lock().ring.commits_from(
            read_to + 1,
            (core.matched - read_to) as usize,
            self.backlog.step_bytes(),
        );

        let set = local_set(group);
        let view = self.store.view();
        for commit in rest.into_iter().flatten() {
            let index = commits.len();
            match_commit(&set, group, &commit, index, &view, self.prev_bytes_max());
            read_to = commit.revision;
            commits.push(commit);
        }
        read_to
    }

    /// Fills the mailboxes and advances the watchers. A watcher that has caught up becomes synced.
    fn hand_over(&self, mut group: Vec<CatchingUp>, history: &History, read_to: i64) {
        let mut core = self.core.lock();
        // For a watcher of a future revision, `read_to` is in the future too. Skipping that far
        // would drop other watchers' events.
        self.skip_to(&mut core, read_to.min(history.current));

        let mut commits = history.commits.clone();
        let read_to = self.close_gap(&core, &mut group, &mut commits, read_to);

        // A watcher is synced once the dispatcher has matched nothing that the watcher still needs.
        let mut by_stream: HashMap<u32, Events> = HashMap::new();
        let (mut synced, now) = (Vec::new(), clock::now());
        let Core {
            set,
            matched,
            watchers,
            unsynced,
            round,
            ..
        } = &mut *core;
        for catching_up in group {
            // The watcher may have been cancelled during the read.
            let id = catching_up.target.id;
            let Some(watcher) = watchers.get_mut(&id) else {
                continue;
            };
            assert_in_tests!(
                !watcher.synced && watcher.target.min_revision == catching_up.target.min_revision,
                "only catch-up advances an unsynced watcher: {id:?} has moved during the read"
            );

            if let Some(lag) = unsynced.get_mut(&id) {
                lag.note_step(*round, now);
            }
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
            let events = commits.clone().map(|commit| commit.events.len() as u64);
            self.metrics.history_read.inc_by(events.sum());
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

/// Builds a set of the group's watchers in which `slot` is the index into the group.
fn local_set(group: &[CatchingUp]) -> WatcherSet {
    let mut set = WatcherSet::default();
    for (index, catching_up) in group.iter().enumerate() {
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
    group: &mut [CatchingUp],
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
                group[t.slot as usize].found.push((ci as u32, ei as u32));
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
