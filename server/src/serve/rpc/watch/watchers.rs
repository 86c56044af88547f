//! Keeps what one watch stream knows of each of its watchers.

use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};

use crate::state::watch::{KeyRange, WatcherId};
use crate::transport::net::account::Charge;

/// The stream's state for one watcher.
#[expect(
    clippy::struct_excessive_bools,
    reason = "independent flags, three of them straight from the request"
)]
#[derive(Debug)]
pub(super) struct Watcher {
    pub(super) id: WatcherId,
    pub(super) watch_id: i64,
    pub(super) prev_kv: bool,
    pub(super) fragment: bool,
    pub(super) start_revision: i64,
    pub(super) range: KeyRange,
    pub(super) progress_notify: bool,
    /// No event was sent since the last tick, so the next tick sends a progress notification.
    pub(super) idle: bool,
    /// Cancelled as compacted. The id stays taken until the client cancels it, as in etcd.
    pub(super) compacted: bool,
    /// Scratch space for `Batch::new`.
    pub(super) last_link: u32,
    pub(super) _charge: Charge,
}

/// A stream's watchers by slot and by the client's id.
#[derive(Debug, Default)]
pub(super) struct Watchers {
    pub(super) slots: HashMap<u32, Watcher, BuildHasherDefault<SlotHasher>>,
    pub(super) ids: HashMap<i64, u32>,
    pub(super) next_slot: u32,
    next_id: i64,
}

/// A cheap hasher. The server assigns slots consecutively, so it needs no collision resistance.
#[derive(Debug, Default)]
pub(super) struct SlotHasher(u64);

impl Hasher for SlotHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u32(u32::from(*byte));
        }
    }

    fn write_u32(&mut self, slot: u32) {
        self.0 = (self.0 ^ u64::from(slot)).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    }
}

impl Watchers {
    pub(super) fn by_slot_mut(&mut self, slot: u32) -> Option<&mut Watcher> {
        self.slots.get_mut(&slot)
    }

    /// Returns the requested id, or the next free one for 0. Returns `None` if the id is in use.
    pub(super) fn choose_id(&mut self, wanted: i64) -> Option<i64> {
        if wanted != 0 {
            return (!self.ids.contains_key(&wanted)).then_some(wanted);
        }
        while self.ids.contains_key(&self.next_id) {
            self.next_id += 1;
        }
        self.next_id += 1;
        Some(self.next_id - 1)
    }

    pub(super) fn active(&self) -> impl Iterator<Item = &Watcher> {
        self.slots.values().filter(|watcher| !watcher.compacted)
    }

    pub(super) fn remove(&mut self, watch_id: i64) -> Option<Watcher> {
        let slot = self.ids.remove(&watch_id)?;
        self.slots.remove(&slot)
    }
}
