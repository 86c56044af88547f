//! Adds and removes one stream's watchers, and tells it how far they have come.
//!
//! Not here: the gRPC stream and its requests (`rpc/watch/`).

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::hub::{Hub, StreamEntry, Watcher};
use super::mailbox::{Events, Mailbox};
use super::passes::Lag;
use super::watcher_set::{KeyRange, Target, WatcherId};
use crate::runtime::clock;
use crate::transport::net::account::Account;

/// A validated request to create a watcher.
#[derive(Clone, Debug)]
pub(crate) struct CreateWatch {
    pub(crate) range: KeyRange,
    /// 0 starts after the current revision.
    pub(crate) start_revision: i64,
    pub(crate) no_put: bool,
    pub(crate) no_delete: bool,
    pub(crate) prev_kv: bool,
}

/// One stream's handle on the hub. Its owner must call [`StreamHandle::close`] to remove the stream
/// and its watchers.
#[derive(Debug)]
pub(crate) struct StreamHandle {
    hub: Arc<Hub>,
    stream: u32,
    pub(crate) mailbox: Arc<Mailbox>,
}

impl StreamHandle {
    pub(crate) fn open(hub: &Arc<Hub>, account: Account) -> Self {
        let pending = hub.metrics.pending_events.clone();
        let mailbox = Arc::new(Mailbox::new(pending, account, Arc::clone(&hub.backlog)));
        let mut core = hub.lock_core();
        let entry = Some(StreamEntry::new(mailbox.clone()));
        let stream = if let Some(free) = core.free_streams.pop() {
            core.streams[free as usize] = entry;
            free
        } else {
            core.streams.push(entry);
            (core.streams.len() - 1) as u32
        };
        drop(core);
        if hub.stopping.load(Ordering::SeqCst) {
            mailbox.close();
        }
        hub.metrics.streams.inc();
        Self {
            hub: hub.clone(),
            stream,
            mailbox,
        }
    }

    pub(crate) fn hub(&self) -> &Hub {
        &self.hub
    }

    /// Registers a watcher and returns its id and the current revision. `slot` identifies the
    /// watcher in deliveries and must not be reused within the stream.
    pub(crate) fn create(&self, slot: u32, create: CreateWatch) -> (WatcherId, i64) {
        self.hub.create(self.stream, slot, create)
    }

    pub(crate) fn cancel(&self, id: WatcherId) {
        self.hub.cancel(id);
    }

    /// Requests a progress notification for the watcher whenever `start`, its first key, is read.
    pub(crate) fn follow_reads(&self, start: &Bytes, id: WatcherId, slot: u32) {
        self.hub.read_progress.add(start, id, slot, &self.mailbox);
    }

    pub(crate) fn unfollow_reads(&self, start: &[u8], id: WatcherId) {
        self.hub.read_progress.remove(start, id);
    }

    pub(crate) fn close(&self, ids: impl Iterator<Item = WatcherId>) {
        self.mailbox.close();
        self.hub.close_stream(self.stream, ids);
        // The dispatcher empties this list, but it does not run while there is no synced watcher.
        let mut waiters = self.hub.progress_waiters.lock();
        waiters.retain(|waiter| !Arc::ptr_eq(waiter, &self.mailbox));
    }

    /// Reports that events taken from the mailbox have been written to the stream.
    pub(crate) fn sent(&self, events: &Events) {
        self.hub.metrics.events.inc_by(events.entries.len() as u64);
        if self.mailbox.sent(events) {
            self.hub.catch_up.raise();
        }
    }

    /// The revision from which the watcher has been synced, or `None` if it is not synced. The
    /// value is constant while the watcher stays synced.
    pub(crate) fn synced_from(&self, id: WatcherId) -> Option<i64> {
        let core = self.hub.lock_core();
        let watcher = core.watchers.get(&id)?;
        watcher.synced.then_some(watcher.target.min_revision)
    }

    /// Returns the revision up to which the stream has taken all events, if it is at least
    /// `target`. With `all`, every watcher of the stream must also be synced.
    ///
    /// After `None`, the stream either has deliveries pending or is woken when it should retry.
    pub(crate) fn progress(&self, target: i64, all: bool) -> Option<i64> {
        // Load this first: later events may be dispatched after the mailbox was seen empty.
        let dispatched = self.hub.dispatched.load(Ordering::SeqCst);
        let position = self.mailbox.position()?;
        if all && position.unsynced > 0 {
            return None;
        }
        let revision = position.up_to.max(dispatched);
        if revision >= target.max(position.floor) {
            return Some(revision);
        }

        // The dispatcher may have advanced before it could see this waiter, hence the second look.
        let mut waiters = self.hub.progress_waiters.lock();
        if !waiters.iter().any(|w| Arc::ptr_eq(w, &self.mailbox)) {
            waiters.push(self.mailbox.clone());
        }
        drop(waiters);
        if self.hub.dispatched.load(Ordering::SeqCst) > dispatched {
            self.mailbox.wake();
        }
        None
    }
}

impl Hub {
    fn create(&self, stream: u32, slot: u32, create: CreateWatch) -> (WatcherId, i64) {
        let mut core = self.lock_core();
        // Read under the lock, so that no later revision has been matched yet.
        let current = self.revision();
        self.skip_to(&mut core, current);

        // The dispatcher never goes back, so a revision that it has matched is left to catch-up.
        let id = WatcherId(core.next_watcher);
        core.next_watcher += 1;
        let synced = create.start_revision == 0 || create.start_revision > core.matched;
        let target = Target {
            id,
            stream,
            slot,
            min_revision: match create.start_revision {
                0 => current + 1,
                start => start,
            },
            no_put: create.no_put,
            no_delete: create.no_delete,
            prev_kv: create.prev_kv,
        };

        if synced {
            core.set.insert(&create.range, target);
        } else {
            core.unsynced.insert(id, Lag::resumed(clock::now()));
            core.mailbox(stream).add_unsynced();
        }
        core.watchers.insert(
            id,
            Watcher {
                range: create.range,
                target,
                synced,
            },
        );

        self.metrics.watchers.inc();
        self.set_changed(&core);
        drop(core);
        if !synced {
            self.catch_up.raise();
        }
        (id, current)
    }

    /// Removes the watcher, unless catch-up has already cancelled it as compacted.
    fn cancel(&self, id: WatcherId) {
        let mut core = self.lock_core();
        let Some(watcher) = core.watchers.remove(&id) else {
            return;
        };
        if watcher.synced {
            core.set.remove(&watcher.range, |t| t.id == id);
        } else {
            core.unsynced.remove(&id);
            core.mailbox(watcher.target.stream).sub_unsynced();
        }
        self.metrics.watchers.dec();
        self.set_changed(&core);
    }

    fn close_stream(&self, stream: u32, ids: impl Iterator<Item = WatcherId>) {
        let mut core = self.lock_core();
        // A stream often has many watchers on few ranges: scan each range once.
        let mut ranges = HashSet::new();
        for id in ids {
            if let Some(watcher) = core.watchers.remove(&id) {
                self.metrics.watchers.dec();
                if watcher.synced {
                    ranges.insert(watcher.range);
                } else {
                    core.unsynced.remove(&id);
                }
            }
        }
        for range in ranges {
            core.set.remove(&range, |t| t.stream == stream);
        }
        core.streams[stream as usize] = None;
        core.free_streams.push(stream);
        self.set_changed(&core);
        self.metrics.streams.dec();
    }
}
