//! Holds the keys of one lease, and the sum of their lengths.

use std::collections::BTreeSet;
use std::ops::Deref;

use bytes::Bytes;

/// The memory of a key in the set, besides its own bytes.
const KEY_BYTES: usize = 64;

#[derive(Debug, Default)]
pub struct LeaseKeys {
    keys: BTreeSet<Bytes>,
    bytes: usize,
}

impl LeaseKeys {
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub(super) fn memory(&self) -> usize {
        self.bytes + self.keys.len() * KEY_BYTES
    }

    pub(super) fn insert(&mut self, key: Bytes) {
        let bytes = key.len();
        if self.keys.insert(key) {
            self.bytes += bytes;
        }
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        if self.keys.remove(key) {
            self.bytes -= key.len();
        }
    }
}

impl Deref for LeaseKeys {
    type Target = BTreeSet<Bytes>;

    fn deref(&self) -> &Self::Target {
        &self.keys
    }
}
