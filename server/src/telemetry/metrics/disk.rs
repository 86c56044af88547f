//! Times the WAL's writes and syncs, and the store's commits, compactions and defragmentations.
//!
//! etcd: server/storage/{wal,backend,mvcc}/metrics.go.

use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use ballast_storage::observer::StoreObserver;
use ballast_storage::wal::WalObserver;
use parking_lot::Mutex;
use prometheus::{Histogram, IntCounter, IntGauge};

use super::recent::Recent;
use super::{doubling, registered};
use crate::runtime::clock;
use crate::runtime::logging::Limit;

/// A slower sync is logged (etcd's warnSyncDuration).
const SLOW_SYNC: Duration = Duration::from_secs(1);
/// Limits the warnings, so that they do not add to the load of a slow disk.
const SLOW_SYNC_LINES_PER_SECOND_MAX: u32 = 5;

/// The last syncs of the WAL.
pub(crate) static RECENT_SYNCS: Mutex<Recent> = Mutex::new(Recent::new());

macro_rules! histograms {
    ($($name:ident = $metric:literal, $help:literal, $first:literal, $count:literal;)*) => {
        $(pub(crate) static $name: LazyLock<Histogram> = LazyLock::new(|| {
            registered(Histogram::with_opts(doubling($metric, $help, $first, $count)))
        });)*
        fn touch_histograms() { $(LazyLock::force(&$name);)* }
    };
}

histograms! {
    WAL_FSYNC = "etcd_disk_wal_fsync_duration_seconds", "The latency distributions of fsync called by WAL.", 0.001, 14;
    WAL_WRITE = "etcd_disk_wal_write_duration_seconds", "The latency distributions of write called by WAL.", 0.001, 14;
    COMMIT = "etcd_disk_backend_commit_duration_seconds", "The latency distributions of commit called by backend.", 0.001, 14;
    DEFRAG = "etcd_disk_backend_defrag_duration_seconds", "The latency distribution of backend defragmentation.", 0.1, 13;
    SNAPSHOT = "etcd_disk_backend_snapshot_duration_seconds", "The latency distribution of backend snapshots.", 0.01, 17;
    HASH = "etcd_mvcc_hash_duration_seconds", "The latency distribution of storage hash operation.", 0.01, 15;
    HASH_REV = "etcd_mvcc_hash_rev_duration_seconds", "The latency distribution of storage hash by revision operation.", 0.01, 15;
    INDEX_COMPACTION = "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds", "Bucketed histogram of index compaction pause duration.", 0.5, 14;
    COMPACTION_STEP = "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds", "Bucketed histogram of db compaction pause duration.", 1.0, 13;
    COMPACTION = "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds", "Bucketed histogram of db compaction total duration.", 100.0, 14;
}

static WAL_WRITE_BYTES: LazyLock<IntGauge> = LazyLock::new(|| {
    super::gauge(
        "etcd_disk_wal_write_bytes_total",
        "Total number of bytes written in WAL.",
    )
});
static DEFRAG_IN_FLIGHT: LazyLock<IntGauge> = LazyLock::new(|| {
    super::gauge(
        "etcd_disk_defrag_inflight",
        "Whether or not defrag is active on the member. 1 means active, 0 means not.",
    )
});
static COMPACTION_LAST: LazyLock<IntGauge> = LazyLock::new(|| {
    super::gauge(
        "etcd_debugging_mvcc_db_compaction_last",
        "The unix time of the last db compaction. Resets to 0 on start.",
    )
});
static COMPACTED_RECORDS: LazyLock<IntCounter> = LazyLock::new(|| {
    super::counter(
        "etcd_debugging_mvcc_db_compaction_keys_total",
        "Total number of db keys compacted.",
    )
});

pub(super) fn start() {
    touch_histograms();
    LazyLock::force(&WAL_WRITE_BYTES);
    LazyLock::force(&DEFRAG_IN_FLIGHT);
    LazyLock::force(&COMPACTION_LAST);
    LazyLock::force(&COMPACTED_RECORDS);
}

fn seconds(took: Duration, histogram: &Histogram) {
    histogram.observe(took.as_secs_f64());
}

fn milliseconds(took: Duration, histogram: &Histogram) {
    histogram.observe(took.as_secs_f64() * 1e3);
}

/// Times the WAL's writes and syncs, and logs slow syncs.
#[derive(Debug, Default)]
pub(crate) struct WalMetrics {
    slow: Limit<SLOW_SYNC_LINES_PER_SECOND_MAX>,
}

impl WalObserver for WalMetrics {
    fn around_sync(&self, sync: &mut dyn FnMut()) {
        let before = clock::now();
        sync();
        let now = clock::now();
        let took = now - before;
        seconds(took, &WAL_FSYNC);
        RECENT_SYNCS.lock().record(now, took);
        if took > SLOW_SYNC
            && let Some(suppressed) = self.slow.pass(now)
        {
            tracing::warn!(took = ?took, expected_duration = ?SLOW_SYNC, suppressed, "slow fdatasync");
        }
    }

    fn around_write(&self, write: &mut dyn FnMut()) {
        let before = clock::now();
        write();
        seconds(clock::now() - before, &WAL_WRITE);
    }

    fn wrote(&self, _entries: usize, bytes: usize) {
        WAL_WRITE_BYTES.add(bytes as i64);
    }
}

/// Records the timings that the store's threads report.
#[derive(Debug)]
pub(crate) struct StoreMetrics;

impl StoreObserver for StoreMetrics {
    fn committed(&self, took: Duration) {
        seconds(took, &COMMIT);
    }

    fn index_compacted(&self, took: Duration) {
        milliseconds(took, &INDEX_COMPACTION);
    }

    fn compaction_stepped(&self, took: Duration) {
        milliseconds(took, &COMPACTION_STEP);
    }

    fn compacted(&self, took: Duration, records: usize) {
        milliseconds(took, &COMPACTION);
        COMPACTED_RECORDS.inc_by(records as u64);
        let since = clock::wall().duration_since(UNIX_EPOCH);
        COMPACTION_LAST.set(since.map_or(0, |since| since.as_secs() as i64));
    }

    fn defragmenting(&self) {
        DEFRAG_IN_FLIGHT.set(1);
    }

    fn defragmented(&self, took: Duration) {
        DEFRAG_IN_FLIGHT.set(0);
        seconds(took, &DEFRAG);
    }
}
