//! Reads the previous values that were too many to load for all watchers, as a batch is written.
//!
//! Promises: an event's size is known before it is read, and does not change. A compaction waits
//! for the batch as it does for an archiver.

use std::sync::Arc;

use ballast_storage::mvcc::{Cursor, Store};
use bytes::Bytes;

use crate::state::watch::{Commit, Events};

#[derive(Debug)]
pub(super) struct Deferred {
    store: Arc<Store>,
    /// The previous values of earlier revisions are compacted.
    from: i64,
    /// None if a compaction has just passed. A missing record then ends the stream.
    _cursor: Option<Cursor>,
}

impl Deferred {
    /// None if no such values are left.
    pub(super) fn open(store: &Arc<Store>, sources: &[Events]) -> Option<Self> {
        let commits = sources.iter().flat_map(|events| &events.commits);
        let deferred = commits.filter(|commit| commit.has_deferred());
        let oldest = deferred.map(|commit| commit.revision).min()?;
        let from = oldest.max(store.view().compact_revision() + 1);
        Some(Self {
            store: Arc::clone(store),
            from,
            _cursor: store.cursor(from).ok(),
        })
    }

    pub(super) fn covers(&self, commit: &Commit) -> bool {
        commit.revision >= self.from
    }

    /// None if a compaction has stopped waiting.
    pub(super) fn read(&self, commit: &Commit, event: usize) -> Option<Bytes> {
        let bytes = commit.read_with_prev(event, &self.store.view())?;
        (bytes.len() == commit.len_with_prev(event)).then_some(bytes)
    }
}
