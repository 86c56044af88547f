//! Holds all watchers, and dispatches each commit to those that are synced.
//!
//!     create --------> synced <------------------+
//!        |               | (mailbox full)        | (catch_up.rs: nothing left to read)
//!        +-----------> unsynced -----------------+---> cancelled (compacted)
//!
//! Apply only pushes a commit into the ring and wakes the dispatcher thread. The dispatcher takes
//! the accumulated commits, matches them to watchers under `core`, loads `prev_kv` without a lock,
//! then fills the mailboxes. Under load one step handles many commits, and a watcher's events share
//! one response. A step that is shorter than the thread's wake-up is taken by apply itself.
//!
//!     dispatched   <=   matched    <=   store's view   >=   ring head
//!     in mailboxes      looked up       published           notified
//!
//! `matched` may be ahead of the ring: apply publishes a revision before it notifies the hub, and
//! the hub also takes revisions from the view.
//!
//! Lock order: turn, core, ring, mailbox. A stream's task holds none of them when it calls the hub.
//!
//! Promises: every event from the start revision on is delivered once, in order (invariant 4);
//! `notify` never waits for a watcher.
//! Not here: adding and removing watchers (`stream.rs`), reading history (`catch_up.rs`).
//!
//! etcd: server/storage/mvcc/watchable_store.go.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use ballast_storage::mvcc::{Committed, EventKind, Store};
use ballast_storage::runner::{Wait, Worker};
use ballast_storage::{MvccError, ReadError, assert_in_tests};
use parking_lot::{Condvar, Mutex, MutexGuard};

use super::backlog::Backlog;
use super::commit::Commit;
use super::mailbox::{Events, Mailbox};
use super::metrics::WatchMetrics;
use super::passes::Lag;
use super::read_progress::ReadProgress;
use super::ring::Ring;
use super::watcher_set::{KeyRange, Target, WatcherId, WatcherSet};
use crate::runtime::clock;
use crate::runtime::threads::may_block;

/// Commits and bytes that the dispatcher takes at once.
const DISPATCH_COMMITS_MAX: usize = 128;
const DISPATCH_BYTES_MAX: usize = 1 << 20;
/// Matches after which the dispatcher releases `core` (about a millisecond).
const DISPATCH_MATCHES_MAX: usize = 32 << 10;
/// After this wait for `core`, a task lets the other tasks of its thread go on.
const CORE_WAIT_MAX: Duration = Duration::from_millis(1);
/// The most that apply dispatches itself: commits, their bytes with the previous values, their
/// events, and the watchers that those match.
const INLINE_COMMITS_MAX: usize = 4;
const INLINE_BYTES_MAX: usize = 64 << 10;
const INLINE_EVENTS_MAX: usize = 256;
const INLINE_MATCHES_MAX: usize = 1024;

/// All watchers of this member.
#[derive(Debug)]
pub struct Hub {
    pub(crate) store: Arc<Store>,
    pub(super) ring: Mutex<RingState>,
    ring_changed: Condvar,
    /// Held for a whole step, so that mailboxes are filled in revision order.
    turn: Mutex<()>,
    pub(super) core: Mutex<Core>,
    /// The size of `core.set`. While it is zero, commits do not wake the dispatcher.
    synced: AtomicUsize,
    /// All events up to this revision have been put into the mailboxes of synced watchers.
    pub(super) dispatched: AtomicI64,
    /// Streams with a progress notification that waits for `dispatched` to advance.
    pub(super) progress_waiters: Mutex<Vec<Arc<Mailbox>>>,
    pub(super) read_progress: ReadProgress,
    prev_bytes_max: AtomicU64,
    pub backlog: Arc<Backlog>,
    pub(super) catch_up: Signal,
    pub(super) stopping: AtomicBool,
    pub(super) metrics: WatchMetrics,
}

#[derive(Debug)]
pub(super) struct RingState {
    pub(super) ring: Ring,
    dispatcher_sleeps: bool,
}

/// A flag that a thread sleeps on.
#[derive(Debug, Default)]
pub(super) struct Signal {
    raised: Mutex<bool>,
    changed: Condvar,
}

impl Signal {
    pub(super) fn raise(&self) {
        *self.raised.lock() = true;
        self.changed.notify_one();
    }

    /// Takes the flag. Returns whether it was raised, or `until` has passed.
    pub(super) fn wait(&self, until: Option<Instant>, wait: Wait) -> bool {
        let mut raised = self.raised.lock();
        match until {
            _ if *raised || wait == Wait::No => {}
            Some(until) => _ = self.changed.wait_until(&mut raised, until),
            None => self.changed.wait(&mut raised),
        }
        std::mem::take(&mut *raised) || until.is_some_and(|until| until <= clock::now())
    }
}

#[derive(Debug)]
pub(super) struct Core {
    /// The synced watchers.
    pub(super) set: WatcherSet,
    /// All events up to this revision have been matched against `set`.
    pub(super) matched: i64,
    pub(super) watchers: HashMap<WatcherId, Watcher>,
    pub(super) unsynced: HashMap<WatcherId, Lag>,
    pub(super) streams: Vec<Option<StreamEntry>>,
    pub(super) free_streams: Vec<u32>,
    pub(super) next_watcher: u64,
    /// Counts catch-up rounds, for fairness among unsynced watchers.
    pub(super) round: u64,
}

#[derive(Debug)]
pub(super) struct StreamEntry {
    pub(super) mailbox: Arc<Mailbox>,
    /// The events matched in the dispatcher's current step. Empty between steps.
    batch: Events,
    /// Whether the mailbox was full when this step first checked. Fixed for the step: if the
    /// mailbox drained halfway, a watcher would receive later events before those it missed.
    full: Option<bool>,
}

impl StreamEntry {
    pub(super) fn new(mailbox: Arc<Mailbox>) -> Self {
        Self {
            mailbox,
            batch: Events::default(),
            full: None,
        }
    }
}

#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) range: KeyRange,
    /// While the watcher is unsynced, `min_revision` is the first revision not yet delivered.
    pub(super) target: Target,
    pub(super) synced: bool,
}

impl Core {
    pub(super) fn mailbox(&self, stream: u32) -> &Arc<Mailbox> {
        let entry = self.streams[stream as usize].as_ref();
        &entry.expect("a watcher's stream is open").mailbox
    }

    /// Makes a synced watcher unsynced, to resume at `revision`.
    fn demote(&mut self, id: WatcherId, revision: i64) {
        let Some(watcher) = self.watchers.get_mut(&id) else {
            return;
        };
        if !std::mem::replace(&mut watcher.synced, false) {
            return;
        }
        watcher.target.min_revision = watcher.target.min_revision.max(revision);
        let (range, stream) = (watcher.range.clone(), watcher.target.stream);
        self.set.remove(&range, |target| target.id == id);
        self.unsynced
            .insert(id, Lag::fell_behind(self.round, clock::now()));
        let mailbox = self.mailbox(stream);
        mailbox.add_unsynced();
        mailbox.lagging.store(true, Ordering::SeqCst);
    }
}

/// The result of one dispatcher step.
#[derive(Default)]
struct Matched {
    deliveries: Vec<(Arc<Mailbox>, Events)>,
    /// The (commit, event) indexes for which a watcher wants `prev_kv`.
    prevs: Vec<(usize, usize)>,
    up_to: i64,
    demoted: bool,
}

impl Hub {
    pub(super) fn without_workers(store: Arc<Store>, metrics: WatchMetrics) -> Arc<Self> {
        let revision = store.view().revision();
        // The ring shares its events with the store's recent history.
        let ring_bytes = store.recent_bytes_max();
        Arc::new(Self {
            store,
            ring: Mutex::new(RingState {
                ring: Ring::new(revision, ring_bytes),
                dispatcher_sleeps: false,
            }),
            ring_changed: Condvar::new(),
            turn: Mutex::new(()),
            core: Mutex::new(Core {
                set: WatcherSet::default(),
                matched: revision,
                watchers: HashMap::new(),
                unsynced: HashMap::new(),
                streams: Vec::new(),
                free_streams: Vec::new(),
                next_watcher: 1,
                round: 0,
            }),
            synced: AtomicUsize::new(0),
            dispatched: AtomicI64::new(revision),
            progress_waiters: Mutex::default(),
            read_progress: ReadProgress::default(),
            prev_bytes_max: AtomicU64::new(u64::MAX),
            backlog: Arc::new(Backlog::new(ring_bytes)),
            catch_up: Signal::default(),
            stopping: AtomicBool::new(false),
            metrics,
        })
    }

    /// For a task, which must not wait long: catch-up may hold `core` while it reads from the disk.
    pub(super) fn lock_core(&self) -> MutexGuard<'_, Core> {
        let core = self.core.try_lock_for(CORE_WAIT_MAX);
        core.unwrap_or_else(|| may_block(|| self.core.lock()))
    }

    /// Limits the previous values that the events of one revision carry.
    pub fn limit_prev_kvs(&self, bytes_max: u64) {
        self.prev_bytes_max.store(bytes_max, Ordering::Relaxed);
    }

    pub(crate) fn prev_bytes_max(&self) -> u64 {
        self.prev_bytes_max.load(Ordering::Relaxed)
    }

    /// Queues a commit whose view is published. Apply calls this in revision order, before it
    /// responds to the writer. Dispatch may wait until [`wake`](Self::wake).
    pub fn notify(&self, committed: &Committed) {
        if committed.events.is_empty() {
            return;
        }

        // A client that gets an event must be able to read its revision.
        let revision = committed.revision;
        assert_in_tests!(
            revision <= self.revision(),
            "a revision is published before it is notified: {revision} is not"
        );

        let commit = Arc::new(Commit::new(revision, committed.events.clone()));
        let ring = &mut self.ring.lock().ring;
        assert_in_tests!(
            revision > ring.head(),
            "the hub gets each revision once, in order: {revision} follows {}",
            ring.head()
        );
        ring.push(commit);
    }

    /// Has the queued commits dispatched. Apply calls this once per batch of entries, so that a
    /// watcher receives their events together.
    pub fn wake(&self) {
        self.read_progress.applied();
        if self.synced.load(Ordering::SeqCst) > 0 && self.dispatch_inline().is_none() {
            self.wake_dispatcher(self.ring.lock());
        }
    }

    /// Ends every stream and the threads. Idempotent.
    pub fn close(&self) {
        self.stopping.store(true, Ordering::SeqCst);
        for stream in self.lock_core().streams.iter().flatten() {
            stream.mailbox.close();
        }
        drop(self.ring.lock());
        self.ring_changed.notify_all();
        self.catch_up.raise();
    }

    /// Wakes every stream, whether or not it has events.
    pub fn wake_streams(&self) {
        for stream in self.lock_core().streams.iter().flatten() {
            stream.mailbox.wake();
        }
    }

    /// The current revision, for headers of control responses.
    pub(crate) fn revision(&self) -> i64 {
        self.store.view().revision()
    }

    /// Reports a linearizable read that starts at `key` and was served at `revision`. Watchers with
    /// `progress_notify` whose range starts there receive a progress notification.
    pub fn key_was_read(&self, key: &[u8], revision: i64) {
        self.read_progress.key_was_read(key, revision);
    }

    /// Like [`key_was_read`](Self::key_was_read), for reads that another member has served. Waits a
    /// moment for this member to apply their revision, and otherwise does nothing.
    pub async fn peer_has_read(&self, key_digests: &[u64], revision: i64) {
        self.read_progress
            .peer_has_read(key_digests, revision, || self.revision())
            .await;
    }

    fn wake_dispatcher(&self, mut state: MutexGuard<'_, RingState>) {
        if state.dispatcher_sleeps && self.synced.load(Ordering::SeqCst) > 0 {
            state.dispatcher_sleeps = false;
            drop(state);
            self.ring_changed.notify_one();
        }
    }

    /// Must be called with `core` held after `core.set` changes: a newly synced watcher may need
    /// commits for which the dispatcher was not woken.
    pub(super) fn set_changed(&self, core: &Core) {
        self.assert_consistent(core);
        self.synced.store(core.set.len(), Ordering::SeqCst);
        self.metrics.slow_watchers.set(core.unsynced.len() as i64);
        let state = self.ring.lock();
        if state.ring.head() > core.matched {
            self.wake_dispatcher(state);
        }
    }

    fn assert_consistent(&self, core: &Core) {
        let (dispatched, matched) = (self.dispatched.load(Ordering::SeqCst), core.matched);
        assert_in_tests!(
            dispatched <= matched && matched <= self.revision(),
            "dispatched <= matched <= published: they are {dispatched}, {matched} and {}",
            self.revision()
        );

        let (synced, unsynced, all) = (core.set.len(), core.unsynced.len(), core.watchers.len());
        assert_in_tests!(
            synced + unsynced == all,
            "a watcher is either synced or unsynced: {synced} and {unsynced} of {all} are"
        );
    }

    /// Changes what catch-up remembers of those watchers that are still unsynced.
    pub(super) fn update_lags(
        &self,
        ids: impl IntoIterator<Item = WatcherId>,
        update: impl Fn(&mut Lag),
    ) {
        let mut core = self.core.lock();
        for id in ids {
            core.unsynced.entry(id).and_modify(&update);
        }
    }

    /// Skips the commits up to `revision` if there is no synced watcher.
    pub(super) fn skip_to(&self, core: &mut Core, revision: i64) {
        if core.set.len() == 0 && core.matched < revision {
            core.matched = revision;
            self.dispatched.fetch_max(revision, Ordering::SeqCst);
        }
    }

    /// Returns whether there are commits to dispatch. If not, the dispatcher goes to sleep.
    fn has_commits_or_sleeps(&self) -> bool {
        let matched = self.core.lock().matched;
        let mut state = self.ring.lock();
        let has_commits = state.ring.head() > matched && self.synced.load(Ordering::SeqCst) > 0;
        state.dispatcher_sleeps = !has_commits;
        has_commits
    }

    /// Returns whether the dispatcher has been woken.
    fn wait_for_wake_up(&self, wait: Wait) -> bool {
        let mut state = self.ring.lock();
        // `close` takes this lock before it notifies, so this check cannot miss the wake-up.
        if state.dispatcher_sleeps && wait == Wait::ForWork && !self.stopping.load(Ordering::SeqCst)
        {
            self.ring_changed.wait(&mut state);
        }
        !state.dispatcher_sleeps
    }

    /// Dispatches all queued commits, if that needs no wait, no disk and little work.
    fn dispatch_inline(&self) -> Option<()> {
        let _turn = self.turn.try_lock()?;
        let core = self.core.try_lock()?;

        let (from, most) = (core.matched + 1, INLINE_COMMITS_MAX + 1);
        let commits = self.ring.lock().ring.commits_from(from, most, usize::MAX)?;
        let events = commits.iter().flat_map(|commit| commit.events.iter());
        let count: usize = commits.iter().map(|commit| commit.events.len()).sum();
        if commits.len() > INLINE_COMMITS_MAX || count > INLINE_EVENTS_MAX {
            return None;
        }

        // Watchers of other keys cost nothing, however many there are.
        if count * core.set.len() > INLINE_MATCHES_MAX {
            let mut matches = 0;
            for event in events.clone() {
                core.set.visit(&event.kv.key, |_| matches += 1);
                if matches > INLINE_MATCHES_MAX {
                    return None;
                }
            }
        }

        // A previous value that is not cached would make apply wait for the disk.
        let (view, prevs) = (self.store.view(), events.filter_map(|event| event.prev));
        let prev_bytes = prevs
            .map(|prev| view.cached_bytes(prev))
            .sum::<Option<usize>>()?;
        let bytes: usize = commits.iter().map(|commit| commit.bytes).sum();
        (bytes + prev_bytes <= INLINE_BYTES_MAX).then(|| self.dispatch(core, &commits))
    }

    fn dispatch_once(&self) {
        let _turn = self.turn.lock();
        let from = self.core.lock().matched + 1;

        // What the ring has evicted is read from the store, without `core`.
        let recent =
            self.ring
                .lock()
                .ring
                .commits_from(from, DISPATCH_COMMITS_MAX, DISPATCH_BYTES_MAX);
        let commits = match recent {
            Some(commits) => commits,
            None => match self.store.view().events(from, DISPATCH_BYTES_MAX) {
                Ok((events, _)) => Commit::from_history(events),
                Err(error) => return self.demote_all(from, &error),
            },
        };

        self.dispatch(self.core.lock(), &commits);
    }

    fn dispatch(&self, core: MutexGuard<'_, Core>, commits: &[Arc<Commit>]) {
        let matched = self.match_commits(core, commits);
        if matched.demoted {
            self.catch_up.raise();
        }

        // Previous values may come from the disk, so they are loaded after `core` is released.
        if !matched.prevs.is_empty() {
            let view = self.store.view();
            for (commit, event) in matched.prevs {
                commits[commit].prepare_prev(event, &view, self.prev_bytes_max());
                self.ring.lock().ring.recount(&commits[commit]);
            }
        }

        // The mailboxes are filled before `dispatched` advances. Otherwise a progress notification
        // could overtake an event, and a client that resumes from it would miss that event.
        for (mailbox, events) in matched.deliveries {
            mailbox.put_live(events, matched.up_to);
        }
        self.dispatched.fetch_max(matched.up_to, Ordering::SeqCst);

        let waiters = std::mem::take(&mut *self.progress_waiters.lock());
        for mailbox in waiters {
            mailbox.wake();
        }
    }

    /// Matches commits to synced watchers, until [`DISPATCH_MATCHES_MAX`] is exceeded.
    fn match_commits(&self, mut core: MutexGuard<'_, Core>, commits: &[Arc<Commit>]) -> Matched {
        assert_in_tests!(
            commits.is_sorted_by(|earlier, later| earlier.revision < later.revision),
            "commits are matched in order: those after {} are not",
            core.matched
        );

        let Core {
            set,
            matched,
            streams,
            ..
        } = &mut *core;
        let mut out = Matched::default();
        let mut touched: Vec<u32> = Vec::new();
        let mut behind: Vec<(WatcherId, i64)> = Vec::new();
        let mut matches = 0;

        for (commit_index, commit) in commits.iter().enumerate() {
            // `skip_to` may have passed this commit since it was read.
            if commit.revision <= *matched {
                continue;
            }
            // A step ends only between revisions, so that a watcher gets each one whole.
            if matches > DISPATCH_MATCHES_MAX {
                break;
            }

            for (event_index, event) in commit.events.iter().enumerate() {
                let mut prev_wanted = false;
                set.visit(&event.kv.key, |target| {
                    matches += 1;
                    if !wants(target, event.kind, commit.revision) {
                        return;
                    }

                    // Nobody waits for a full mailbox. Its watcher reads the history later.
                    let entry = streams[target.stream as usize]
                        .as_mut()
                        .expect("a watcher's stream is open");
                    let full = *entry.full.get_or_insert_with(|| {
                        touched.push(target.stream);
                        entry.mailbox.is_full()
                    });
                    if full {
                        behind.push((target.id, commit.revision));
                    } else {
                        entry.batch.push(target.slot, commit, event_index);
                        prev_wanted |= target.prev_kv;
                    }
                });
                if prev_wanted {
                    out.prevs.push((commit_index, event_index));
                }
            }
            *matched = commit.revision;
        }
        out.up_to = *matched;

        // Each stream gets one delivery, and is left empty for the next step.
        for stream in touched {
            if let Some(entry) = &mut streams[stream as usize]
                && entry.full.take() == Some(false)
            {
                out.deliveries
                    .push((entry.mailbox.clone(), std::mem::take(&mut entry.batch)));
            }
        }

        // A watcher may be listed many times. The first counts, with the first revision it missed.
        out.demoted = !behind.is_empty();
        for (id, revision) in behind {
            core.demote(id, revision);
        }
        if out.demoted {
            self.set_changed(&core);
        }

        self.assert_consistent(&core);
        // A plain unlock would let the next step retake the lock first and starve new watchers.
        MutexGuard::unlock_fair(core);
        out
    }

    /// Makes every watcher unsynced because the next commit is neither in the ring nor readable
    /// from the store. Catch-up then resumes or cancels each watcher.
    fn demote_all(&self, from: i64, error: &ReadError) {
        if !matches!(error, ReadError::Mvcc(MvccError::Compacted { .. })) {
            // Catch-up repeats the read, and stops the member if the data is damaged.
            tracing::error!(%error, from, "failed to read events for synced watchers");
        }
        let mut core = self.core.lock();
        for id in core.set.drain_ids() {
            core.demote(id, from);
        }
        let revision = self.revision();
        self.skip_to(&mut core, revision);
        self.set_changed(&core);
        drop(core);
        self.catch_up.raise();
    }
}

/// Whether the event passes the watcher's filters and start revision.
pub(super) fn wants(target: &Target, kind: EventKind, revision: i64) -> bool {
    let filtered = match kind {
        EventKind::Put => target.no_put,
        EventKind::Delete => target.no_delete,
    };
    !filtered && revision >= target.min_revision
}

/// The worker that dispatches what apply does not dispatch itself.
pub(super) struct Dispatcher {
    hub: Arc<Hub>,
    sleeps: bool,
}

impl Dispatcher {
    pub(super) const fn new(hub: Arc<Hub>) -> Self {
        Self { hub, sleeps: false }
    }
}

impl Worker for Dispatcher {
    fn step(&mut self, wait: Wait) -> bool {
        let hub = &self.hub;
        let is_awake = !self.sleeps || hub.wait_for_wake_up(wait);
        self.sleeps = !(is_awake && hub.has_commits_or_sleeps());
        if !self.sleeps {
            hub.dispatch_once();
        }
        !hub.stopping.load(Ordering::SeqCst)
    }
}
