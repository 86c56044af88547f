//! Holds the keys of one lease, packed as in the index. Under Kubernetes most keys have a lease.

use ballast_storage::mvcc::tree::{Live, Tree};

/// The memory of a key in the set, besides its own bytes.
const KEY_BYTES: usize = 16;

#[derive(Debug, Default)]
pub struct LeaseKeys(Tree<Attached>);

#[derive(Clone, Debug)]
struct Attached;

impl Live for Attached {
    fn is_live(&self) -> bool {
        true
    }
}

impl LeaseKeys {
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// The sum of the keys' lengths.
    pub fn bytes(&self) -> usize {
        self.0.totals().1 as usize
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        self.0.get(key).is_some()
    }

    pub fn ascending(&self) -> impl Iterator<Item = &[u8]> {
        self.0.from(b"").map(|(key, _)| key)
    }

    pub fn last(&self) -> Option<&[u8]> {
        self.0.last_key()
    }

    pub(super) fn memory(&self) -> usize {
        self.bytes() + self.count() * KEY_BYTES
    }

    pub(super) fn insert(&mut self, key: &[u8]) {
        self.0.upsert(key, |_| Attached);
    }

    pub(super) fn remove(&mut self, key: &[u8]) {
        self.0.remove(key);
    }
}
