//! Keeps the small tables (all but the revision records) in memory, by engine key.
//!
//! Promises: a clone is O(1) and immutable, so a snapshot or hash can take one under the writer
//! lock regardless of the number of leases.

use bytes::Bytes;

use crate::mvcc::tree::{Live, Tree};

#[derive(Clone, Debug, Default)]
pub(super) struct SmallTables(Tree<Bytes>);

impl Live for Bytes {
    fn is_live(&self) -> bool {
        true
    }
}

impl SmallTables {
    pub(super) fn get(&self, key: &[u8]) -> Option<&Bytes> {
        self.0.get(key)
    }

    /// Returns the previous value.
    pub(super) fn insert(&mut self, key: &[u8], value: Bytes) -> Option<Bytes> {
        let mut replaced = None;
        self.0.upsert(key, |old| {
            replaced = old.cloned();
            value
        });
        replaced
    }

    pub(super) fn remove(&mut self, key: &[u8]) -> Option<Bytes> {
        self.0.remove(key)
    }

    /// The pairs whose keys begin with `prefix`, ascending.
    pub(super) fn under<'a>(
        &'a self,
        prefix: &'a [u8],
    ) -> impl Iterator<Item = (&'a [u8], &'a Bytes)> {
        self.0
            .from(prefix)
            .take_while(move |(key, _)| key.starts_with(prefix))
    }
}
