//! Triggers a watcher's progress notification when a client reads the first key of its range.
//!
//! kube-apiserver serves a consistent LIST from its watch cache. It learns the store's revision
//! from a range request that starts where the cache's watch starts, then waits for the watch to
//! reach that revision. If the resource has not changed, only a progress notification advances the
//! watch, and kube-apiserver requests one at most every 100 ms. Ballast sends it right after the
//! read.
//!
//! Promises: a read costs one lookup, however many watchers there are. A group of watchers is
//! notified at most once per interval, which grows with its size, and always of the newest revision
//! read.
//! Not here: when a progress notification is safe to send (`rpc/watch/session.rs`).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::mailbox::Mailbox;
use super::watcher_set::WatcherId;
use crate::runtime::clock;

/// The minimum time between two notifications of a group.
const INTERVAL: Duration = Duration::from_millis(1);
/// Added to the interval for each watcher: a client may have thousands, and not every read may cost
/// a response to each.
const INTERVAL_PER_WATCHER: Duration = Duration::from_micros(50);

/// Watchers with `progress_notify`, grouped by the first key of their range.
#[derive(Debug, Default)]
pub(super) struct ReadProgress {
    groups: RwLock<HashMap<Bytes, Arc<Group>>>,
    /// The number of groups. While it is zero, a read takes no lock.
    len: AtomicUsize,
}

#[derive(Debug, Default)]
struct Group(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    watchers: BTreeMap<WatcherId, (u32, Arc<Mailbox>)>,
    /// The newest revision read. Its notification has been queued or is scheduled.
    read: i64,
    notified_at: Option<Instant>,
    /// A task will notify the watchers at the end of the interval.
    scheduled: bool,
}

/// Ignores a trailing slash: kube-apiserver reads `/registry/pods` but watches `/registry/pods/`.
fn group_of(key: &[u8]) -> &[u8] {
    key.strip_suffix(b"/").unwrap_or(key)
}

impl ReadProgress {
    pub(super) fn add(&self, start: &Bytes, id: WatcherId, slot: u32, mailbox: &Arc<Mailbox>) {
        let mut groups = self.groups.write();
        let group = groups
            .entry(start.slice_ref(group_of(start)))
            .or_default()
            .clone();
        self.len.store(groups.len(), Ordering::SeqCst);
        let mut state = group.0.lock();
        state.watchers.insert(id, (slot, Arc::clone(mailbox)));
        // The new watcher needs a notification even if the next read is at the same revision.
        if !state.scheduled {
            state.read = 0;
        }
    }

    pub(super) fn remove(&self, start: &[u8], id: WatcherId) {
        let mut groups = self.groups.write();
        let Some(group) = groups.get(group_of(start)) else {
            return;
        };
        let mut state = group.0.lock();
        state.watchers.remove(&id);
        let is_empty = state.watchers.is_empty();
        drop(state);
        if is_empty {
            groups.remove(group_of(start));
            self.len.store(groups.len(), Ordering::SeqCst);
        }
    }

    /// Reports a linearizable read that starts at `key`. Must be called within the runtime.
    pub(super) fn key_was_read(&self, key: &[u8], revision: i64) {
        if self.len.load(Ordering::SeqCst) == 0 {
            return;
        }
        let group = self.groups.read().get(group_of(key)).cloned();
        if let Some(group) = group {
            group.read(revision);
        }
    }
}

impl Group {
    fn read(self: Arc<Self>, revision: i64) {
        let mut state = self.0.lock();
        if revision <= state.read {
            return;
        }
        state.read = revision;
        if state.scheduled {
            return;
        }
        let now = clock::now();
        let interval = INTERVAL + INTERVAL_PER_WATCHER * state.watchers.len() as u32;
        let wait = state.notified_at.map_or(Duration::ZERO, |notified_at| {
            (notified_at + interval).saturating_duration_since(now)
        });
        if wait.is_zero() {
            state.notify(now);
            return;
        }
        state.scheduled = true;
        drop(state);
        tokio::spawn(async move {
            tokio::time::sleep(wait).await;
            let mut state = self.0.lock();
            state.scheduled = false;
            state.notify(clock::now());
        });
    }
}

impl State {
    fn notify(&mut self, now: Instant) {
        self.notified_at = Some(now);
        for (slot, mailbox) in self.watchers.values() {
            mailbox.put_progress(*slot, self.read);
        }
    }
}
