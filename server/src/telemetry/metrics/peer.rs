//! Counts traffic, round trips, failures and snapshot transfers for each peer.
//!
//! etcd: server/etcdserver/api/rafthttp/metrics.go.

use std::sync::LazyLock;
use std::time::{Duration, Instant};

use ballast_api::MemberId;
use prometheus::{Histogram, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec, Opts};

use super::{counters_of, doubling, registered};
use crate::runtime::clock;

static PROMOTIONS_FAILED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters_of(
        "etcd_server_learner_promote_failures",
        "The total number of failed learner promotions (likely learner not ready) while this member is leader.",
        &["Reason"],
    )
});

fn gauges_of(name: &str, help: &str, labels: &[&str]) -> IntGaugeVec {
    registered(IntGaugeVec::new(Opts::new(name, help), labels))
}

fn histograms_of(name: &str, help: &str, label: &str, first: f64, count: usize) -> HistogramVec {
    let options = doubling(name, help, first, count);
    registered(HistogramVec::new(options, &[label]))
}

static KNOWN: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauges_of(
        "etcd_network_known_peers",
        "The current number of known peers.",
        &["Local", "Remote"],
    )
});
static ACTIVE: LazyLock<IntGaugeVec> = LazyLock::new(|| {
    gauges_of(
        "etcd_network_active_peers",
        "The current number of active peer connections.",
        &["Local", "Remote"],
    )
});
static DISCONNECTED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters_of(
        "etcd_network_disconnected_peers_total",
        "The total number of disconnected peers.",
        &["Local", "Remote"],
    )
});
static SENT: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters_of(
        "etcd_network_peer_sent_bytes_total",
        "The total number of bytes sent to peers.",
        &["To"],
    )
});
static RECEIVED: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters_of(
        "etcd_network_peer_received_bytes_total",
        "The total number of bytes received from peers.",
        &["From"],
    )
});
static SEND_FAILURES: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters_of(
        "etcd_network_peer_sent_failures_total",
        "The total number of send failures from peers.",
        &["To"],
    )
});
static ROUND_TRIPS: LazyLock<HistogramVec> = LazyLock::new(|| {
    histograms_of(
        "etcd_network_peer_round_trip_time_seconds",
        "Round-Trip-Time histogram between peers",
        "To",
        0.0001,
        16,
    )
});

/// The series of snapshot transfers in one direction.
struct Snapshots {
    in_flight: IntGaugeVec,
    done: IntCounterVec,
    failed: IntCounterVec,
    took: HistogramVec,
}

static SNAPSHOTS_SENT: LazyLock<Snapshots> = LazyLock::new(|| Snapshots {
    in_flight: gauges_of(
        "etcd_network_snapshot_send_inflights_total",
        "Total number of inflight snapshot sends",
        &["To"],
    ),
    done: counters_of(
        "etcd_network_snapshot_send_success",
        "Total number of successful snapshot sends",
        &["To"],
    ),
    failed: counters_of(
        "etcd_network_snapshot_send_failures",
        "Total number of snapshot send failures",
        &["To"],
    ),
    took: histograms_of(
        "etcd_network_snapshot_send_total_duration_seconds",
        "Total latency distributions of v3 snapshot sends",
        "To",
        0.1,
        10,
    ),
});
static SNAPSHOTS_RECEIVED: LazyLock<Snapshots> = LazyLock::new(|| Snapshots {
    in_flight: gauges_of(
        "etcd_network_snapshot_receive_inflights_total",
        "Total number of inflight snapshot receives",
        &["From"],
    ),
    done: counters_of(
        "etcd_network_snapshot_receive_success",
        "Total number of successful snapshot receives",
        &["From"],
    ),
    failed: counters_of(
        "etcd_network_snapshot_receive_failures",
        "Total number of snapshot receive failures",
        &["From"],
    ),
    took: histograms_of(
        "etcd_network_snapshot_receive_total_duration_seconds",
        "Total latency distributions of v3 snapshot receives",
        "From",
        0.1,
        10,
    ),
});

/// Tracks one snapshot transfer. It counts as failed unless [`Self::done`] is called.
pub(crate) struct SnapshotTimer {
    counted: &'static Snapshots,
    peer: String,
    began: Instant,
    done: bool,
}

impl SnapshotTimer {
    pub(crate) fn sending(peer: MemberId) -> Self {
        Self::new(&SNAPSHOTS_SENT, peer)
    }

    pub(crate) fn receiving(peer: MemberId) -> Self {
        Self::new(&SNAPSHOTS_RECEIVED, peer)
    }

    fn new(counted: &'static Snapshots, peer: MemberId) -> Self {
        let peer = peer.to_string();
        counted.in_flight.with_label_values(&[peer.as_str()]).inc();
        Self {
            counted,
            peer,
            began: clock::now(),
            done: false,
        }
    }

    pub(crate) fn done(mut self) {
        self.done = true;
        let took = clock::now() - self.began;
        let peer = self.peer.as_str();
        self.counted.done.with_label_values(&[peer]).inc();
        let histogram = self.counted.took.with_label_values(&[peer]);
        histogram.observe(took.as_secs_f64());
    }
}

impl Drop for SnapshotTimer {
    fn drop(&mut self) {
        let peer = self.peer.as_str();
        self.counted.in_flight.with_label_values(&[peer]).dec();
        if !self.done {
            self.counted.failed.with_label_values(&[peer]).inc();
        }
    }
}

/// One peer's series, looked up once.
#[derive(Debug)]
pub(crate) struct PeerMetrics {
    active: IntGauge,
    disconnected: IntCounter,
    pub(crate) sent: IntCounter,
    pub(crate) received: IntCounter,
    failures: IntCounter,
    round_trips: Histogram,
}

impl PeerMetrics {
    pub(crate) fn new(local: MemberId, remote: MemberId) -> Self {
        let (local, remote) = (local.to_string(), remote.to_string());
        let both = [local.as_str(), remote.as_str()];
        let remote = [remote.as_str()];
        Self {
            active: ACTIVE.with_label_values(&both),
            disconnected: DISCONNECTED.with_label_values(&both),
            sent: SENT.with_label_values(&remote),
            received: RECEIVED.with_label_values(&remote),
            failures: SEND_FAILURES.with_label_values(&remote),
            round_trips: ROUND_TRIPS.with_label_values(&remote),
        }
    }

    pub(crate) fn became_active(&self) {
        self.active.set(1);
    }

    pub(crate) fn became_inactive(&self) {
        self.active.set(0);
        self.disconnected.inc();
    }

    pub(crate) fn send_failed(&self) {
        self.failures.inc();
    }

    pub(crate) fn answered_in(&self, took: Duration) {
        self.round_trips.observe(took.as_secs_f64());
    }
}

/// Sets `etcd_network_known_peers`: 1 for each member, this one included, and 0 for removed ones.
pub(crate) fn set_members(local: MemberId, members: &[MemberId], removed: &[MemberId]) {
    let local = local.to_string();
    for (ids, known) in [(members, 1), (removed, 0)] {
        for id in ids {
            let remote = id.to_string();
            KNOWN
                .with_label_values(&[local.as_str(), remote.as_str()])
                .set(known);
        }
    }
}

pub(crate) fn promotion_failed(reason: &str) {
    PROMOTIONS_FAILED.with_label_values(&[reason]).inc();
}
