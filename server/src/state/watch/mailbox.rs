//! Queues deliveries from the dispatcher and catch-up for one watch stream.
//!
//! Promises: the queue is bounded in entries and in bytes. When it is full, a watcher with a new
//! event becomes unsynced. Catch-up resumes the watcher once the queue is less than half full.
//! While all streams together hold too much (`backlog.rs`), a queue is full much sooner.
//!
//! etcd: the channel of 128 responses in mvcc.watchStream, and its victims.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::task::{Context, Poll, Waker};

use parking_lot::Mutex;
use prometheus::IntGauge;

use super::backlog::Backlog;
use super::commit::Commit;
use crate::transport::net::account::{Account, Charge};

/// Pending entries per stream, 12 bytes each.
const PENDING_ENTRIES_MAX: usize = 64 << 10;

/// An event for a watcher: indexes into the delivery's commits and that commit's events.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Entry {
    pub(crate) slot: u32,
    pub(crate) commit: u32,
    pub(crate) event: u32,
}

/// Events for watchers of one stream. Each watcher's events are in revision order.
#[derive(Debug, Default)]
pub(crate) struct Events {
    pub(crate) commits: Vec<Arc<Commit>>,
    pub(crate) entries: Vec<Entry>,
    /// The stream's part of the memory of commits that were read from the store.
    pub(crate) charge: Option<Charge>,
    /// What the mailbox has counted. The commits may load further previous values meanwhile.
    counted_bytes: usize,
}

impl Events {
    pub(crate) fn push(&mut self, slot: u32, commit: &Arc<Commit>, event: usize) {
        if !self
            .commits
            .last()
            .is_some_and(|last| Arc::ptr_eq(last, commit))
        {
            self.commits.push(commit.clone());
        }
        self.entries.push(Entry {
            slot,
            commit: (self.commits.len() - 1) as u32,
            event: event as u32,
        });
    }

    pub(crate) fn bytes(&self) -> usize {
        self.commits.iter().map(|c| c.held_bytes()).sum()
    }
}

#[derive(Debug)]
pub(crate) enum Delivery {
    /// Events from the dispatcher.
    Live(Events),
    /// Events from catch-up. As in etcd, the response headers carry `revision`, the current one.
    History { events: Events, revision: i64 },
    /// The watcher's next revision has been compacted.
    Compacted { slot: u32, compact_revision: i64 },
}

#[derive(Debug)]
pub(crate) struct Mailbox {
    inner: Mutex<Inner>,
    /// The account of the stream's connection.
    pub(crate) account: Account,
    entries: AtomicUsize,
    bytes: AtomicUsize,
    backlog: Arc<Backlog>,
    /// The gauge of pending events, shared by all streams.
    pending: IntGauge,
    /// An unsynced watcher is waiting for room in this mailbox.
    pub(crate) lagging: AtomicBool,
    /// Written only while `inner` is locked.
    closed: AtomicBool,
}

#[derive(Debug, Default)]
struct Inner {
    deliveries: Vec<Delivery>,
    /// All events of the stream's synced watchers up to this revision have been queued.
    up_to: i64,
    /// Catch-up has queued events up to this revision, so progress must not report a lower one.
    floor: i64,
    /// The number of the stream's unsynced watchers.
    unsynced: usize,
    /// The slots that are due a progress notification, and the revision that it must reach.
    progress: (BTreeSet<u32>, i64),
    waker: Option<Waker>,
}

/// The position of the stream's watchers when its mailbox is empty. See [`Inner`] for the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Position {
    pub(crate) up_to: i64,
    pub(crate) floor: i64,
    pub(crate) unsynced: usize,
}

impl Mailbox {
    pub(crate) fn new(pending: IntGauge, account: Account, backlog: Arc<Backlog>) -> Self {
        Self {
            inner: Mutex::default(),
            account,
            backlog,
            pending,
            entries: AtomicUsize::new(0),
            bytes: AtomicUsize::new(0),
            lagging: AtomicBool::new(false),
            closed: AtomicBool::new(false),
        }
    }

    pub(crate) fn is_full(&self) -> bool {
        self.entries.load(Ordering::SeqCst) >= PENDING_ENTRIES_MAX
            || self.bytes.load(Ordering::SeqCst) >= self.backlog.stream_bytes_max()
    }

    /// Whether catch-up may add events. It resumes below half full, so that it works in large
    /// steps.
    fn has_room(&self) -> bool {
        self.entries.load(Ordering::SeqCst) < PENDING_ENTRIES_MAX / 2
            && self.bytes.load(Ordering::SeqCst) < self.backlog.stream_bytes_max() / 2
    }

    /// Like [`Self::has_room`]. If there is none, the stream signals catch-up once there is.
    pub(crate) fn has_room_or_signals(&self) -> bool {
        if self.has_room() {
            return true;
        }
        self.lagging.store(true, Ordering::SeqCst);
        // The stream may have drained the mailbox before it could see the mark.
        self.has_room()
    }

    /// Queues events from the dispatcher, which has now queued all of this stream's up to `up_to`.
    pub(crate) fn put_live(&self, mut events: Events, up_to: i64) {
        let mut inner = self.inner.lock();
        if self.is_closed() {
            return;
        }
        self.count(&mut events);
        inner.up_to = inner.up_to.max(up_to);
        inner.deliveries.push(Delivery::Live(events));
        wake(inner);
    }

    /// Queues events from catch-up. None of them is newer than `read_to`.
    pub(crate) fn put_history(&self, mut events: Events, revision: i64, read_to: i64) {
        let mut inner = self.inner.lock();
        if self.is_closed() {
            return;
        }
        self.count(&mut events);
        inner.floor = inner.floor.max(read_to);
        inner
            .deliveries
            .push(Delivery::History { events, revision });
        wake(inner);
    }

    pub(crate) fn put_compacted(&self, slot: u32, compact_revision: i64) {
        let mut inner = self.inner.lock();
        inner.unsynced -= 1;
        inner.deliveries.push(Delivery::Compacted {
            slot,
            compact_revision,
        });
        wake(inner);
    }

    /// Requests a progress notification of at least `revision` for the watcher.
    pub(crate) fn put_progress(&self, slot: u32, revision: i64) {
        let mut inner = self.inner.lock();
        inner.progress.0.insert(slot);
        inner.progress.1 = inner.progress.1.max(revision);
        wake(inner);
    }

    /// Takes the slots passed to `put_progress`, and the highest revision.
    pub(crate) fn take_progress(&self) -> (BTreeSet<u32>, i64) {
        std::mem::take(&mut self.inner.lock().progress)
    }

    pub(crate) fn add_unsynced(&self) {
        self.inner.lock().unsynced += 1;
    }

    /// Records that an unsynced watcher has caught up or was cancelled.
    pub(crate) fn sub_unsynced(&self) {
        let mut inner = self.inner.lock();
        inner.unsynced -= 1;
        if inner.unsynced == 0 {
            // A progress request may have been waiting for this watcher.
            wake(inner);
        }
    }

    pub(crate) fn wake(&self) {
        wake(self.inner.lock());
    }

    /// Drops pending events and accepts no more: the member is stopping or the stream has ended.
    pub(crate) fn close(&self) {
        let mut inner = self.inner.lock();
        self.closed.store(true, Ordering::SeqCst);
        inner.deliveries = Vec::new();
        let left = self.entries.swap(0, Ordering::SeqCst);
        self.pending.sub(left as i64);
        wake(inner);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    /// Takes all pending deliveries, or registers the waker if there are none.
    pub(crate) fn poll_take(&self, cx: &mut Context<'_>, into: &mut Vec<Delivery>) -> Poll<()> {
        let mut inner = self.inner.lock();
        if inner.deliveries.is_empty() {
            if !inner
                .waker
                .as_ref()
                .is_some_and(|w| w.will_wake(cx.waker()))
            {
                inner.waker = Some(cx.waker().clone());
            }
            return Poll::Pending;
        }
        into.append(&mut inner.deliveries);
        Poll::Ready(())
    }

    /// Returns `None` while deliveries are pending.
    pub(crate) fn position(&self) -> Option<Position> {
        let inner = self.inner.lock();
        inner.deliveries.is_empty().then_some(Position {
            up_to: inner.up_to,
            floor: inner.floor,
            unsynced: inner.unsynced,
        })
    }

    fn count(&self, events: &mut Events) {
        events.counted_bytes = events.bytes();
        for commit in &events.commits {
            commit.count_in(&self.backlog);
        }
        self.pending.add(events.entries.len() as i64);
        self.entries
            .fetch_add(events.entries.len(), Ordering::SeqCst);
        self.bytes.fetch_add(events.counted_bytes, Ordering::SeqCst);
    }

    /// Frees the room of events that have been written. Returns true if catch-up should resume.
    pub(crate) fn sent(&self, events: &Events) -> bool {
        self.pending.sub(events.entries.len() as i64);
        self.entries
            .fetch_sub(events.entries.len(), Ordering::SeqCst);
        self.bytes.fetch_sub(events.counted_bytes, Ordering::SeqCst);
        self.lagging.load(Ordering::SeqCst)
            && self.has_room()
            && self.lagging.swap(false, Ordering::SeqCst)
    }
}

/// Releases the lock before waking, so that the woken task does not block on it.
fn wake(mut inner: parking_lot::MutexGuard<'_, Inner>) {
    let waker = inner.waker.take();
    drop(inner);
    if let Some(waker) = waker {
        waker.wake();
    }
}
