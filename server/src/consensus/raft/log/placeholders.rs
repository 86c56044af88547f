//! Keeps the entries that wait to be applied in the log, and out of memory.
//!
//! openraft collects all committed entries before it applies the first, however many bytes they
//! have. A member that returns, or whose database is slow, may have more to apply than it has
//! memory. So openraft collects placeholders, and the state machine reads each entry when its turn
//! comes.
//!
//! Promises: an entry is still in the log when its turn comes, because it is committed and only
//! applied entries are purged. If it is not, the member stops.

use std::io;
use std::sync::{Arc, LazyLock};

use ballast_api::etcdserverpb::InternalRaftRequest;
use ballast_storage::LogPosition;
use openraft::EntryPayload;

use super::{LogStore, READ_BYTES_MAX};
use crate::consensus::raft::entry::{Entry, SharedCommand, log_id, position};

/// The command of every placeholder. It is recognized by its address, which no real command has.
static PLACEHOLDER: LazyLock<Arc<InternalRaftRequest>> = LazyLock::new(Arc::default);

fn is_placeholder(entry: &Entry) -> bool {
    matches!(&entry.payload, EntryPayload::Normal(command) if Arc::ptr_eq(&command.0, &PLACEHOLDER))
}

impl LogStore {
    /// None if the log has no entry at this index.
    pub(super) fn placeholder(&self, index: u64) -> Option<Entry> {
        // openraft takes the result of a membership change from the entry that it has collected.
        if let Some(membership) = self.recent.lock().memberships.get(&index) {
            return Some(membership.clone());
        }

        let term = self.wal.term_of(index)?;
        Some(Entry {
            log_id: log_id(LogPosition { term, index })?,
            payload: EntryPayload::Normal(SharedCommand::new(Arc::clone(&PLACEHOLDER))),
        })
    }
}

/// Replaces placeholders, which must come in the order of the log.
#[derive(Debug)]
pub(crate) struct Resolver {
    log: LogStore,
    read_ahead: std::vec::IntoIter<Entry>,
}

impl Resolver {
    pub(crate) fn new(log: LogStore) -> Self {
        let read_ahead = Vec::new().into_iter();
        Self { log, read_ahead }
    }

    /// Returns the entry that a placeholder stands for. New memberships, and the entries that
    /// openraft replays at its start, are whole already.
    pub(crate) fn resolve(&mut self, given: Entry) -> io::Result<Entry> {
        if !is_placeholder(&given) {
            return Ok(given);
        }

        let index = position(&given.log_id).index;
        let is_due = |entry: &Entry| position(&entry.log_id).index >= index;
        let mut next = self.read_ahead.find(is_due);
        if next.is_none() {
            // Entries behind the commit index may still be replaced.
            let last = self.log.committed_index().max(index);
            self.read_ahead = self.log.read(index, last, READ_BYTES_MAX)?.into_iter();
            next = self.read_ahead.next();
        }

        next.filter(|entry| entry.log_id == given.log_id)
            .ok_or_else(|| {
                let why = format!("the committed entry {index} has left the log before its apply");
                self.log.stop.set(&why);
                io::Error::other(why)
            })
    }
}
