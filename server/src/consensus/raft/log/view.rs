//! Shows how far this member's log is written, committed and applied. It can change none of that.

use std::io;

use ballast_storage::LogPosition;
use ballast_storage::wal::WalVote;
use tokio::sync::watch;

use super::LogStore;
use crate::consensus::raft::entry::Entry;

/// A handle that reads the log. Clones share it.
#[derive(Clone, Debug)]
pub struct LogView {
    log: LogStore,
    applied: watch::Receiver<u64>,
}

impl LogView {
    pub(crate) fn new(log: LogStore, applied: watch::Receiver<u64>) -> Self {
        Self { log, applied }
    }

    pub(crate) fn last(&self) -> LogPosition {
        self.log.wal.last()
    }

    /// The entries up to this one are gone from the log.
    pub fn purged(&self) -> LogPosition {
        self.log.wal.purged()
    }

    pub(crate) fn synced_index(&self) -> u64 {
        self.log.wal.synced_index()
    }

    pub(crate) fn committed_index(&self) -> u64 {
        self.log.committed_index()
    }

    pub(crate) fn applied_index(&self) -> u64 {
        *self.applied.borrow()
    }

    /// Watches the applied index.
    pub(crate) fn applied(&self) -> watch::Receiver<u64> {
        self.applied.clone()
    }

    pub(crate) fn term_of(&self, index: u64) -> Option<u64> {
        self.log.wal.term_of(index)
    }

    pub(crate) fn checksum(&self, at: LogPosition) -> Option<u32> {
        self.log.checksum(at)
    }

    /// The entries that wait to be applied, as far as they fit into `bytes_max`.
    pub(crate) fn unapplied(&self, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let first = self.applied_index() + 1;
        self.log.read(first, self.last().index, bytes_max)
    }

    pub(crate) fn vote(&self) -> Option<WalVote> {
        self.log.wal.vote()
    }

    /// A vote is stored before it is granted, so this member has granted none in a later term.
    pub(crate) fn stored_term(&self) -> u64 {
        self.vote().map_or(0, |vote| vote.term)
    }

    /// Whether the disk has space for the next segment.
    pub(crate) fn has_room(&self) -> bool {
        self.log.wal.has_room()
    }
}
