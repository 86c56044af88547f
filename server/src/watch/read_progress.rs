//! Tells watchers their progress as soon as a client has read the key where their range begins.
//!
//! kube-apiserver answers a consistent LIST from its watch cache: it reads the store's revision, by a range that begins where the cache's
//! watch begins, and waits until that watch has reached it. When nothing of that kind was written meanwhile, only progress can tell, and
//! kube-apiserver asks for it at most every 100 ms. Here it comes right after the read.
//!
//! Promises: a read looks up one key, whatever the number of watchers; a group of watchers is told once in an interval that grows with its
//! size, and always the newest revision that was read.
//! Not here: what may be told at which moment (`rpc/watch/session.rs`, as for any other progress).

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use parking_lot::{Mutex, RwLock};

use super::hub::WatcherId;
use super::mailbox::Mailbox;
use crate::clock::Clock;

/// A group of watchers is told at most once in this time,
const INTERVAL: Duration = Duration::from_millis(1);
/// and this much later for each of them: one client may have thousands, and a read must not cost a response to each.
const INTERVAL_PER_WATCHER: Duration = Duration::from_micros(50);

/// Watchers that want progress, by where their range begins.
#[derive(Debug, Default)]
pub(super) struct ReadProgress {
    groups: RwLock<HashMap<Bytes, Arc<Group>>>,
    /// Of `groups`: without any, a read takes no lock.
    len: AtomicUsize,
}

#[derive(Debug, Default)]
struct Group(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    watchers: BTreeMap<WatcherId, (u32, Arc<Mailbox>)>,
    /// The newest revision that was read, and told to the watchers or about to be.
    read: i64,
    told_at: Option<Instant>,
    /// A task waits for the end of the interval and tells `read` then.
    scheduled: bool,
}

/// The API server reads `/registry/pods` and watches from `/registry/pods/` on.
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
        // The new watcher has been told nothing yet.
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

    /// A linearizable read that begins at `key` was answered at `revision`. To be called from within the runtime.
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
        let now = Clock::default().now();
        let interval = INTERVAL + INTERVAL_PER_WATCHER * state.watchers.len() as u32;
        let wait = state.told_at.map_or(Duration::ZERO, |told_at| {
            (told_at + interval).saturating_duration_since(now)
        });
        if wait.is_zero() {
            state.tell(now);
            return;
        }
        state.scheduled = true;
        drop(state);
        tokio::spawn(async move {
            tokio::time::sleep(wait).await;
            let mut state = self.0.lock();
            state.scheduled = false;
            state.tell(Clock::default().now());
        });
    }
}

impl State {
    fn tell(&mut self, now: Instant) {
        self.told_at = Some(now);
        for (slot, mailbox) in self.watchers.values() {
            mailbox.put_progress(*slot, self.read);
        }
    }
}
