//! Records request and apply durations by kind and outcome. Each series is created on first use.
//!
//! etcd: server/etcdserver/metrics.go, server/etcdserver/txn/metrics.go.

use std::sync::{LazyLock, OnceLock};
use std::time::Duration;

use prometheus::{Histogram, HistogramOpts, HistogramVec};

use super::{doubling, registered};
use crate::command::Op;

const OPS: usize = Op::Unknown as usize + 1;

/// A histogram for each kind and outcome.
struct ByOp {
    family: HistogramVec,
    /// Indexed by kind, then by success.
    slots: [[OnceLock<Histogram>; 2]; OPS],
    labels: fn(&HistogramVec, Op, bool) -> Histogram,
}

impl ByOp {
    fn new(
        options: HistogramOpts,
        names: &[&str],
        labels: fn(&HistogramVec, Op, bool) -> Histogram,
    ) -> Self {
        Self {
            family: registered(HistogramVec::new(options, names)),
            slots: Default::default(),
            labels,
        }
    }

    fn observe(&self, op: Op, success: bool, took: Duration) {
        self.slots[op as usize][usize::from(success)]
            .get_or_init(|| (self.labels)(&self.family, op, success))
            .observe(took.as_secs_f64());
    }
}

const fn text(success: bool) -> &'static str {
    if success { "true" } else { "false" }
}

static REQUESTS: LazyLock<ByOp> = LazyLock::new(|| {
    ByOp::new(
        doubling(
            "etcd_server_request_duration_seconds",
            "Response latency distribution in seconds for each type.",
            0.001,
            14,
        ),
        &["type", "success"],
        |family, op, success| family.with_label_values(&[op.name(), text(success)]),
    )
});
static APPLIES: LazyLock<ByOp> = LazyLock::new(|| {
    ByOp::new(
        doubling(
            "etcd_server_apply_duration_seconds",
            "The latency distributions of v2 apply called by backend.",
            0.0001,
            20,
        ),
        &["version", "op", "success"],
        |family, op, success| family.with_label_values(&["v3", op.name(), text(success)]),
    )
});
static RANGES: LazyLock<ByOp> = LazyLock::new(|| {
    ByOp::new(
        doubling(
            "etcd_server_range_duration_seconds",
            "The latency distributions of txn.Range",
            0.0001,
            20,
        ),
        &["success"],
        |family, _, success| family.with_label_values(&[text(success)]),
    )
});

/// Records the time from a request's validation to its result.
pub(crate) fn requested(op: Op, success: bool, took: Duration) {
    REQUESTS.observe(op, success, took);
}

/// Records the time that applying one command took.
pub(crate) fn applied(op: Op, success: bool, took: Duration) {
    APPLIES.observe(op, success, took);
}

/// Records the time of a range, without its read barrier.
pub(crate) fn ranged(success: bool, took: Duration) {
    RANGES.observe(Op::Range, success, took);
}

pub(super) fn start() {
    LazyLock::force(&REQUESTS);
    LazyLock::force(&APPLIES);
    LazyLock::force(&RANGES);
}
