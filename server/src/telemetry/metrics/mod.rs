//! Defines the Prometheus metrics, with etcd's names, types, labels and buckets.
//!
//! This file has the registry and the general counters; `metrics/` has those of gRPC, requests, the
//! disk and peers. Gauges that mirror the member's state are set at each scrape, in
//! `http/metrics.rs`. `e2e/expected/etcd-metrics.txt` lists etcd's metrics that are missing, and
//! why.

pub(crate) mod disk;
pub(crate) mod grpc;
pub(crate) mod peer;
pub(crate) mod recent;
pub(crate) mod timed;

use std::collections::HashMap;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use ballast_api::{API_VERSION, CLUSTER_VERSION, MemberId};
use http::HeaderMap;
use parking_lot::Mutex;
use prometheus::core::Collector;
use prometheus::{
    Encoder, GaugeVec, Histogram, HistogramOpts, IntCounter, IntCounterVec, IntGauge, Opts,
    Registry, TextEncoder, exponential_buckets,
};

use crate::runtime::logging::Limit;
use crate::runtime::logging::output::DROPPED_LINES;
use grpc::{Kind, Method};

/// Limits the warnings about slow applies.
const SLOW_LINES_PER_SECOND_MAX: u32 = 20;
/// Further client versions count as unknown, so that clients cannot create unlimited series.
const CLIENT_VERSIONS_MAX: usize = 16;
/// A longer version counts as unknown: metadata can be megabytes long, and labels are never freed.
const CLIENT_VERSION_BYTES_MAX: usize = 256;

static REGISTRY: LazyLock<Registry> = LazyLock::new(|| {
    let registry = Registry::new();
    registry
        .register(Box::new(DROPPED_LINES.clone()))
        .expect("the registry is empty");
    #[cfg(target_os = "linux")]
    registry
        .register(Box::new(
            prometheus::process_collector::ProcessCollector::for_self(),
        ))
        .expect("nothing else registers process metrics");
    registry
});

/// Registers a metric that has just been made. Panics if its name is taken.
pub(crate) fn registered<M: Collector + Clone + 'static>(made: prometheus::Result<M>) -> M {
    let metric = made.expect("names are constants");
    REGISTRY
        .register(Box::new(metric.clone()))
        .expect("each name is used once");
    metric
}

fn counter(name: &str, help: &str) -> IntCounter {
    registered(IntCounter::new(name, help))
}

fn counters_of(name: &str, help: &str, labels: &[&str]) -> IntCounterVec {
    registered(IntCounterVec::new(Opts::new(name, help), labels))
}

fn gauge(name: &str, help: &str) -> IntGauge {
    registered(IntGauge::new(name, help))
}

pub(crate) fn gauges_of(name: &str, help: &str, labels: &[&str]) -> GaugeVec {
    registered(GaugeVec::new(Opts::new(name, help), labels))
}

/// The options of a histogram with `count` buckets, whose bounds double from `first` on.
fn doubling(name: &str, help: &str, first: f64, count: usize) -> HistogramOpts {
    let buckets = exponential_buckets(first, 2.0, count).expect("the numbers are constants");
    HistogramOpts::new(name, help).buckets(buckets)
}

macro_rules! counters {
    ($($name:ident = $metric:literal, $help:literal;)*) => {
        $(pub(crate) static $name: LazyLock<IntCounter> = LazyLock::new(|| counter($metric, $help));)*
        fn touch_counters() { $(LazyLock::force(&$name);)* }
    };
}

macro_rules! gauges {
    ($($name:ident = $metric:literal, $help:literal;)*) => {
        $(pub(crate) static $name: LazyLock<IntGauge> = LazyLock::new(|| gauge($metric, $help));)*
        fn touch_gauges() { $(LazyLock::force(&$name);)* }
    };
}

counters! {
    PUTS = "etcd_mvcc_put_total", "Total number of puts seen by this member.";
    DELETES = "etcd_mvcc_delete_total", "Total number of deletes seen by this member.";
    RANGES = "etcd_mvcc_range_total", "Total number of ranges seen by this member.";
    TXNS = "etcd_mvcc_txn_total", "Total number of txns seen by this member.";
    LEASES_GRANTED = "etcd_debugging_lease_granted_total", "The total number of granted leases.";
    LEASES_REVOKED = "etcd_debugging_lease_revoked_total", "The total number of revoked leases.";
    LEASES_RENEWED = "etcd_debugging_lease_renewed_total", "The number of renewed leases seen by the leader.";
    LEASE_EXPIRED = "etcd_debugging_server_lease_expired_total", "The total number of expired leases.";
    LEADER_CHANGES = "etcd_server_leader_changes_seen_total", "The number of leader changes seen.";
    PROPOSALS_FAILED = "etcd_server_proposals_failed_total", "The total number of failed proposals seen.";
    HEARTBEAT_FAILURES = "etcd_server_heartbeat_send_failures_total", "The total number of leader heartbeat send failures (likely overloaded from slow disk).";
    LEARNERS_PROMOTED = "etcd_server_learner_promote_successes", "The total number of successful learner promotions while this member is leader.";
    SLOW_APPLIES = "etcd_server_slow_apply_total", "The total number of slow apply requests (likely overloaded from slow disk).";
    SLOW_READ_INDEXES = "etcd_server_slow_read_indexes_total", "The total number of pending read indexes not in sync with leader's or timed out read index requests.";
    READ_INDEXES_FAILED = "etcd_server_read_indexes_failed_total", "The total number of failed read indexes seen.";
    SHARE_DELAYED = "ballast_client_share_delayed_total", "Requests that waited for room in their --client-share.";
    SHARE_REFUSED = "ballast_client_share_refused_total", "Requests refused because their --client-share stayed full.";
    PREFIX_REFUSED = "ballast_prefix_quota_refused_total", "Writes refused because of a --prefix-quota.";
    AUDIT_LINES_DROPPED = "ballast_audit_dropped_lines_total", "Audit lines that went to the server's log, because the audit log did not take them.";
    HEALTH_SUCCESS = "etcd_server_health_success", "The total number of successful health checks.";
    HEALTH_FAILURES = "etcd_server_health_failures", "The total number of failed health checks.";
}

gauges! {
    PROPOSALS_PENDING = "etcd_server_proposals_pending", "The current number of pending proposals to commit.";
    SNAPSHOTS_APPLYING = "etcd_server_snapshot_apply_in_progress_total", "1 if the server is applying the incoming snapshot. 0 if none.";
    PUT_BYTES = "etcd_debugging_mvcc_total_put_size_in_bytes", "The total size of put kv pairs seen by this member.";
    AUTH_REVISION = "etcd_debugging_auth_revision", "The current revision of auth store.";
    AUTH_IGNORED = "ballast_auth_ignored", "1 if this member runs with --unsafe-ignore-auth.";
    FD_USED = "os_fd_used", "The number of used file descriptors.";
    FD_LIMIT = "os_fd_limit", "The file descriptor limit.";
}

pub(crate) static LEASE_TTLS: LazyLock<Histogram> = LazyLock::new(|| {
    registered(Histogram::with_opts(doubling(
        "etcd_debugging_lease_ttl_total",
        "Bucketed histogram of lease TTLs.",
        1.0,
        24,
    )))
});
pub(crate) static CERTIFICATE_EXPIRY: LazyLock<GaugeVec> = LazyLock::new(|| {
    gauges_of(
        "ballast_certificate_expiry_timestamp_seconds",
        "When the certificate in the file of this flag expires.",
        &["flag"],
    )
});
static DEFRAGS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters_of(
        "ballast_defragmentations_total",
        "Defragmentations by cause (asked, rule, quota, engine) and outcome.",
        &["cause", "outcome"],
    )
});
static CLUSTER_VERSIONS: LazyLock<GaugeVec> = LazyLock::new(|| {
    gauges_of(
        "etcd_cluster_version",
        "Which version is running. 1 for 'cluster_version' label with current cluster version.",
        &["cluster_version"],
    )
});
static HEALTH_CHECK: LazyLock<GaugeVec> = LazyLock::new(|| {
    gauges_of(
        "etcd_server_healthcheck",
        "The result of each kind of healthcheck.",
        &["type", "name"],
    )
});
static HEALTH_CHECKS: LazyLock<IntCounterVec> = LazyLock::new(|| {
    counters_of(
        "etcd_server_healthchecks_total",
        "The total number of each kind of healthcheck.",
        &["type", "name", "status"],
    )
});
static CLIENTS: LazyLock<Clients> = LazyLock::new(Clients::new);

/// Counts requests by the API version that the client reports.
struct Clients {
    family: IntCounterVec,
    /// Each pair counts unary calls and streams. The two common versions need no lock.
    newest: [IntCounter; 2],
    unknown: [IntCounter; 2],
    others: Mutex<HashMap<String, [IntCounter; 2]>>,
}

/// The version that etcd's current client reports.
const NEWEST_CLIENT: &str = "3.7";

impl Clients {
    fn new() -> Self {
        let family = counters_of(
            "etcd_server_client_requests_total",
            "The total number of client requests per client version.",
            &["type", "client_api_version"],
        );
        Self {
            newest: Self::both(&family, NEWEST_CLIENT),
            unknown: Self::both(&family, "unknown"),
            others: Mutex::default(),
            family,
        }
    }

    fn both(family: &IntCounterVec, version: &str) -> [IntCounter; 2] {
        ["unary", "stream"].map(|kind| family.with_label_values(&[kind, version]))
    }

    fn count(&self, version: Option<&[u8]>, kind: usize) {
        let Some(version) = version.filter(|text| text.len() <= CLIENT_VERSION_BYTES_MAX) else {
            self.unknown[kind].inc();
            return;
        };
        if version == NEWEST_CLIENT.as_bytes() {
            self.newest[kind].inc();
            return;
        }
        let version = String::from_utf8_lossy(version);
        let mut others = self.others.lock();
        if !others.contains_key(version.as_ref()) && others.len() >= CLIENT_VERSIONS_MAX {
            self.unknown[kind].inc();
            return;
        }
        others
            .entry(version.into_owned())
            .or_insert_with_key(|version| Self::both(&self.family, version))[kind]
            .inc();
    }
}

/// Counts a call by its client's version.
pub(crate) fn count_client(headers: &HeaderMap, method: Option<&Method>) {
    if let Some(method) = method {
        let version = headers.get("client-api-version");
        let kind = usize::from(method.kind != Kind::Unary);
        CLIENTS.count(version.map(http::HeaderValue::as_bytes), kind);
    }
}

/// Moves `etcd_cluster_version` from `before` to `now`, both in the form "3.7".
pub(crate) fn cluster_version(before: Option<&str>, now: &str) {
    if let Some(before) = before {
        CLUSTER_VERSIONS.with_label_values(&[before]).set(0.0);
    }
    CLUSTER_VERSIONS.with_label_values(&[now]).set(1.0);
}

/// One series of `etcd_server_feature_enabled`.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GateState {
    pub name: &'static str,
    pub stage: &'static str,
    pub enabled: bool,
}

/// Registers all metrics, so that a scrape shows those still at zero, and sets the constant ones.
pub(crate) fn start(member_id: MemberId, extensive: bool, feature_gates: &[GateState]) {
    touch_counters();
    touch_gauges();
    LazyLock::force(&LEASE_TTLS);
    LazyLock::force(&CLIENTS);
    LazyLock::force(&DEFRAGS);
    grpc::start(extensive);
    timed::start();
    disk::start();
    let id = member_id.to_string();
    constant(
        "etcd_server_id",
        "Server or member ID in hexadecimal format. 1 for 'server_id' label with current ID.",
        &[("server_id", &id)],
    );
    constant(
        "etcd_server_version",
        "Which version is running. 1 for 'server_version' label with current version.",
        &[("server_version", API_VERSION)],
    );
    LazyLock::force(&CLUSTER_VERSIONS);
    constant(
        "ballast_version",
        "Which version of Ballast is running.",
        &[("version", env!("CARGO_PKG_VERSION"))],
    );
    constant(
        "ballast_storage_version",
        "Which storage format the data has.",
        &[("version", CLUSTER_VERSION)],
    );
    let gates = GaugeVec::new(
        Opts::new(
            "etcd_server_feature_enabled",
            "Whether or not a feature is enabled. 1 is enabled, 0 is not.",
        ),
        &["name", "stage"],
    )
    .expect("names are constants");
    for gate in feature_gates {
        let value = f64::from(u8::from(gate.enabled));
        gates.with_label_values(&[gate.name, gate.stage]).set(value);
    }
    add_or_keep(gates);
}

fn constant(name: &str, help: &str, labels: &[(&str, &str)]) {
    let (names, values): (Vec<&str>, Vec<&str>) = labels.iter().copied().unzip();
    let gauge = GaugeVec::new(Opts::new(name, help), &names).expect("names are constants");
    gauge.with_label_values(&values).set(1.0);
    add_or_keep(gauge);
}

/// Registers a metric, unless another member in this process (in tests) already has.
fn add_or_keep(metric: impl Collector + 'static) {
    let _ = REGISTRY.register(Box::new(metric));
}

/// Registers metrics that another module defines, unless they are already registered.
pub(crate) fn register(add: impl FnOnce(&Registry) -> prometheus::Result<()>) {
    if let Err(error) = add(&REGISTRY) {
        tracing::debug!(error = %error, "metrics are registered already");
    }
}

/// Counts and logs a request that took longer than `--warning-apply-duration`.
pub(crate) fn slow_apply(
    now: Instant,
    took: Duration,
    expected: Duration,
    prefix: &str,
    request: &str,
    response: &str,
) {
    static SLOW: Limit<SLOW_LINES_PER_SECOND_MAX> = Limit::new();
    SLOW_APPLIES.inc();
    if let Some(suppressed) = SLOW.pass(now) {
        tracing::warn!(
            took = ?took,
            expected_duration = ?expected,
            prefix,
            request,
            response,
            suppressed,
            "apply request took too long"
        );
    }
}

pub(crate) fn count_defrag(cause: &str, ok: bool) {
    let outcome = if ok { "done" } else { "failed" };
    DEFRAGS.with_label_values(&[cause, outcome]).inc();
}

pub(crate) fn leader_changed() {
    LEADER_CHANGES.inc();
}

pub(crate) fn count_health_check(kind: &str, name: &str, ok: bool) {
    HEALTH_CHECK
        .with_label_values(&[kind, name])
        .set(if ok { 1.0 } else { 0.0 });
    let status = if ok { "success" } else { "error" };
    HEALTH_CHECKS.with_label_values(&[kind, name, status]).inc();
}

/// All metrics in Prometheus's text format.
pub(crate) fn encode() -> Vec<u8> {
    grpc::collect_sent_bytes();
    let mut text = Vec::new();
    if let Err(error) = TextEncoder::new().encode(&REGISTRY.gather(), &mut text) {
        tracing::warn!(error = %error, "failed to encode metrics");
    }
    text
}

#[cfg(test)]
pub(crate) fn gather_family(name: &str) -> Vec<prometheus::proto::Metric> {
    let families = REGISTRY.gather();
    let found = families.iter().find(|family| family.name() == name);
    found.map_or_else(Vec::new, |family| family.get_metric().to_vec())
}
