//! Purges the log periodically, but keeps the entries that lagging followers still need.
//!
//! The log is bounded in entries and in bytes. A log that is larger than the store serves nobody,
//! because a snapshot would be less to send, and large values would fill the disk with it.
//!
//! etcd: compactRaftLog in server/etcdserver/server.go.

use std::sync::Arc;
use std::time::Duration;

use ballast_storage::mvcc::Store;
use ballast_storage::wal::{SEGMENT_BYTES, Wal};
use openraft::RaftMetrics;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::consensus::raft::entry::{TypeConfig, position};
use crate::consensus::raft::log::cutoff::LogCutoff;
use crate::consensus::raft::options::{RaftOptions, WALS_DEFAULT};
use crate::consensus::raft::snapshot::OutgoingSnapshots;
use crate::consensus::raft::state_machine::Raft;

/// Once the log exceeds its limit by this many times `snapshot_count` entries, a follower that
/// still needs them must catch up or take a snapshot.
const CUTOFF_AFTER_PURGES: u64 = 3;
/// Extra entries kept while a follower receives a snapshot. If more are written meanwhile, the
/// follower needs another snapshot.
const KEPT_FOR_SNAPSHOT_MAX: u64 = 1_000_000;
/// How often the log's length is looked at: without writes, and at most. A look after each write
/// would wake another worker each time.
const SIZE_CHECK_INTERVAL: Duration = Duration::from_secs(5);
const BUSY_CHECK_INTERVAL: Duration = Duration::from_millis(50);

/// How much of the log is kept.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Retention {
    snapshot_count: u64,
    catchup_entries: u64,
    segment_bytes: u64,
    /// How many segments stay even if they are purged, if the user has said so.
    max_wals: Option<usize>,
}

impl Retention {
    pub(crate) fn of(options: &RaftOptions) -> Self {
        Self {
            snapshot_count: options.snapshot_count,
            catchup_entries: options.catchup_entries,
            segment_bytes: options.wal_segment_bytes,
            max_wals: options.max_wals,
        }
    }

    /// The segment that is being written, and enough before it to hold the store's size.
    fn segments(self, store: &Store) -> usize {
        let bytes = store.data_bytes().max(SEGMENT_BYTES);
        bytes.div_ceil(self.segment_bytes) as usize + 1
    }

    fn max_wals(self, store: &Store) -> usize {
        self.max_wals
            .unwrap_or_else(|| self.segments(store).min(WALS_DEFAULT))
    }
}

pub(crate) struct Purger {
    pub(crate) raft: Raft,
    pub(crate) wal: Arc<Wal>,
    pub(crate) snapshots: OutgoingSnapshots,
    pub(crate) log_cutoff: LogCutoff,
    pub(crate) retention: Retention,
    pub(crate) election_timeout: Duration,
}

impl Purger {
    /// How much more room the segments that are always kept will take, with a preallocated one.
    pub(crate) fn log_growth_bytes(&self, store: &Store) -> std::io::Result<u64> {
        let segments = self.retention.max_wals(store) as u64 + 1;
        let usual = segments.saturating_mul(self.retention.segment_bytes);
        Ok(usual.saturating_sub(self.wal.disk_bytes()?))
    }

    /// Every `snapshot_count` entries, flushes the database and purges the log up to that index,
    /// except for the last `catchup_entries`. Does the same for segments beyond the store's size.
    pub(crate) async fn purge_regularly(
        self: Arc<Self>,
        store: Arc<Store>,
        mut applied: watch::Receiver<u64>,
    ) {
        let retention = self.retention;
        let Retention {
            snapshot_count,
            catchup_entries,
            ..
        } = retention;
        let mut last = *applied.borrow();
        // The end of the surplus segments that were last purged.
        let mut cut = self.wal.purged().index;
        loop {
            let index = *applied.borrow_and_update();
            let end = self.wal.index_before_segments(retention.segments(&store));
            let surplus = if end <= index { end } else { 0 };
            if surplus <= cut && index < last + snapshot_count {
                // A compaction shrinks the store some time after its entry was applied.
                if let Ok(Err(_)) = timeout(SIZE_CHECK_INTERVAL, applied.changed()).await {
                    return;
                }
                sleep(BUSY_CHECK_INTERVAL).await;
                continue;
            }
            last = index;
            // A follower that receives a snapshot needs the entries after it.
            if self.snapshots.holds_log() {
                tokio::select! {
                    () = self.snapshots.log_released() => {}
                    () = self.log_is_too_long(snapshot_count + catchup_entries) => {}
                }
            }
            // openraft does not purge entries that are being replicated. The log may also be long
            // because of the wait above, so only stalled followers are cut off.
            let needed = last.saturating_sub(snapshot_count + catchup_entries);
            if self.wal.purged().index + CUTOFF_AFTER_PURGES * snapshot_count < needed {
                self.log_cutoff.set(needed);
            } else if surplus > cut && self.wal.purged().index < cut {
                self.log_cutoff.set(cut);
            }
            self.wal.set_max_wals(retention.max_wals(&store));
            cut = cut.max(surplus);
            if self.purge(last, cut).await.is_none() {
                return;
            }
        }
    }

    /// Flushes the database up to `applied`, upon which openraft purges all but the entries for
    /// catching up. Those up to `cut` go too. None if Raft has stopped.
    async fn purge(&self, applied: u64, cut: u64) -> Option<()> {
        let is_built = |metrics: &RaftMetrics<TypeConfig>| {
            (metrics.snapshot).is_some_and(|at| position(&at).index >= applied)
        };
        // openraft ignores a trigger while it is still building another snapshot.
        loop {
            self.raft.trigger().snapshot().await.ok()?;
            let wait = self.raft.wait(Some(self.election_timeout));
            if wait.metrics(is_built, "snapshot built").await.is_ok() {
                break;
            }
        }
        if cut > self.wal.purged().index {
            // openraft counts entries from 0.
            self.raft.trigger().purge_log(cut - 1).await.ok()?;
        }
        Some(())
    }

    /// Returns when the log has grown too large to be kept for a snapshot in flight.
    async fn log_is_too_long(&self, usual: u64) {
        let last_max = self.wal.purged().index + usual + KEPT_FOR_SNAPSHOT_MAX;
        while self.wal.has_room() && self.wal.last().index < last_max {
            sleep(self.election_timeout).await;
        }
    }
}
