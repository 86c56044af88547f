//! Answers /metrics, after setting the gauges that are read from the member's state.

use std::sync::LazyLock;

use ballast_api::MemberId;
use ballast_api::ballast::v1::slowness::Cause;
use ballast_api::ballast::v1::{Mismatch, Timings};
use ballast_api::etcdserverpb as pb;
use ballast_text::mismatch;
use ballast_text::slow::label;
use parking_lot::Mutex;
use prometheus::{Gauge, GaugeVec};

use crate::request::Context;
use crate::request::startup::Startup;
use crate::telemetry::metrics::{self, FD_LIMIT, FD_USED, gauges_of, peer, registered};

const MISMATCH_LABELS: [&str; 8] = [
    "kind",
    "decided",
    "wrong",
    "wrong_revision",
    "wrong_keys",
    "other",
    "other_revision",
    "other_keys",
];

static STATE: LazyLock<State> = LazyLock::new(State::new);
/// Not part of [`STATE`], whose gauges would all say 0 before the member has any state.
static STARTUP_WAIT: LazyLock<GaugeVec> = LazyLock::new(|| {
    gauges_of(
        "ballast_startup_wait_seconds",
        "The time since the start of a member that is not ready yet, and what it waits for.",
        &["waits_for"],
    )
});
static WRITES_LOST: LazyLock<Gauge> = LazyLock::new(|| {
    gauge(
        "ballast_writes_lost",
        "1 while the store lacks writes that its archive or its operator has seen, until a person accepts that.",
    )
});
/// A scrape must not see the series that another has just removed to set them again.
static SCRAPE: Mutex<()> = Mutex::new(());

/// The gauges that are set from the member's state at each scrape.
struct State {
    has_leader: Gauge,
    is_leader: Gauge,
    is_learner: Gauge,
    committed: Gauge,
    applied: Gauge,
    quota: Gauge,
    size: Gauge,
    size_in_use: Gauge,
    data: Gauge,
    data_limit: Gauge,
    index: Gauge,
    index_limit: Gauge,
    revision: Gauge,
    compact_revision: Gauge,
    keys: Gauge,
    alarms: GaugeVec,
    slow: GaugeVec,
    mismatches: GaugeVec,
    prefix_quotas: GaugeVec,
}

fn gauge(name: &str, help: &str) -> Gauge {
    registered(Gauge::new(name, help))
}

fn mismatch_gauges() -> GaugeVec {
    gauges_of(
        "ballast_data_mismatch",
        "1 for each peer whose data differs from this member's, with both sides as they were found.",
        &MISMATCH_LABELS,
    )
}

impl State {
    fn new() -> Self {
        Self {
            alarms: gauges_of(
                "etcd_debugging_server_alarms",
                "Alarms for every member in cluster.",
                &["server_id", "alarm_type"],
            ),
            slow: gauges_of(
                "ballast_slow",
                "1 while this member's disk, its link to a peer or its look-up of a peer's name is slow.",
                &["member", "cause", "peer"],
            ),
            mismatches: mismatch_gauges(),
            prefix_quotas: gauges_of(
                "ballast_prefix_quota_used_ratio",
                "How much of its quota, or of its bound on history, the fullest prefix of a rule uses.",
                &["rule"],
            ),
            has_leader: gauge(
                "etcd_server_has_leader",
                "Whether or not a leader exists. 1 is existence, 0 is not.",
            ),
            is_leader: gauge(
                "etcd_server_is_leader",
                "Whether or not this member is a leader. 1 if is, 0 otherwise.",
            ),
            is_learner: gauge(
                "etcd_server_is_learner",
                "Whether or not this member is a learner. 1 if is, 0 otherwise.",
            ),
            committed: gauge(
                "etcd_server_proposals_committed_total",
                "The total number of consensus proposals committed.",
            ),
            applied: gauge(
                "etcd_server_proposals_applied_total",
                "The total number of consensus proposals applied.",
            ),
            quota: gauge(
                "etcd_server_quota_backend_bytes",
                "Current backend storage quota size in bytes.",
            ),
            size: gauge(
                "etcd_mvcc_db_total_size_in_bytes",
                "Total size of the underlying database physically allocated in bytes.",
            ),
            size_in_use: gauge(
                "etcd_mvcc_db_total_size_in_use_in_bytes",
                "Total size of the underlying database logically in use in bytes.",
            ),
            data: gauge(
                "ballast_data_bytes",
                "Size of all records before compression, which a snapshot must hold.",
            ),
            data_limit: gauge(
                "ballast_data_limit_bytes",
                "The value of ballast_data_bytes that raises NOSPACE. 0 if there is none.",
            ),
            index: gauge(
                "ballast_index_bytes",
                "Estimated memory of all keys, their history and the leases.",
            ),
            index_limit: gauge(
                "ballast_index_limit_bytes",
                "The value of ballast_index_bytes from which new keys are refused.",
            ),
            revision: gauge(
                "etcd_debugging_mvcc_current_revision",
                "The current revision of store.",
            ),
            compact_revision: gauge(
                "etcd_debugging_mvcc_compact_revision",
                "The revision of the last compaction in store.",
            ),
            keys: gauge("etcd_debugging_mvcc_keys_total", "Total number of keys."),
        }
    }
}

/// Updates the gauges and returns the body of a scrape.
pub(super) fn render(context: &Context, startup: &Startup) -> Vec<u8> {
    let _alone = SCRAPE.lock();
    let flag = |is: bool| if is { 1.0 } else { 0.0 };
    let raft = context.raft.status();
    let sizes = context.store.sizes();
    let view = context.store.view();
    STATE.has_leader.set(flag(raft.leader.is_some()));
    STATE.is_leader.set(flag(context.raft.is_leader()));
    STATE.is_learner.set(flag(raft.is_learner));
    STATE.committed.set(raft.committed_index as f64);
    STATE.applied.set(raft.applied_index as f64);
    STATE.quota.set(context.limits.quota_reported as f64);
    STATE.size.set(sizes.allocated as f64);
    STATE.size_in_use.set(sizes.in_use as f64);
    STATE.data.set(context.store.data_bytes() as f64);
    let data_limit = context.data_limit.bytes().unwrap_or(0);
    STATE.data_limit.set(data_limit as f64);
    STATE.index.set(context.index_bytes() as f64);
    (STATE.index_limit).set(context.limits.memory.index_max() as f64);
    STATE.revision.set(view.revision() as f64);
    STATE.compact_revision.set(view.compact_revision() as f64);
    // A range would count as a client's request, to which maintenance gives way.
    STATE.keys.set(view.usage(b"\0", b"\0").live.into());
    STATE.alarms.reset();
    for alarm in context.alarms.get(0) {
        let name = pb::AlarmType::try_from(alarm.alarm).map_or("NONE", |alarm| alarm.as_str_name());
        STATE
            .alarms
            .with_label_values(&[MemberId(alarm.member_id).to_string().as_str(), name])
            .set(1.0);
    }
    let members = context.cluster.members();
    let members: Vec<_> = members.iter().map(|member| MemberId(member.id)).collect();
    peer::set_members(
        context.cluster.member_id,
        &members,
        &context.cluster.removed(),
    );
    // The label is the rule, because a prefix may name a tenant.
    for fullest in context
        .quota_usage(&view)
        .iter()
        .filter_map(|rows| rows.first())
    {
        let gauge = STATE.prefix_quotas.with_label_values(&[&fullest.rule]);
        gauge.set(fullest.used_percent as f64 / 100.0);
    }
    let has_lost_writes = !context.losses.unaccepted().is_empty();
    WRITES_LOST.set(has_lost_writes.into());
    set_slow(&context.timings());
    set_mismatches(&context.raft.verdict().mismatches);
    set_startup_wait(startup);
    count_files();
    metrics::encode()
}

pub(super) fn render_while_starting(startup: &Startup) -> Vec<u8> {
    let _alone = SCRAPE.lock();
    set_startup_wait(startup);
    metrics::encode()
}

fn set_startup_wait(startup: &Startup) {
    STARTUP_WAIT.reset();
    if let Some(wait) = startup.wait() {
        let gauge = STARTUP_WAIT.with_label_values(&[wait.label]);
        gauge.set(startup.elapsed().as_secs_f64());
    }
}

/// The figures are labels, so that an alert can name them. They do not change while it lasts.
fn set_mismatches(known: &[Mismatch]) {
    STATE.mismatches.reset();
    for found in known {
        let kind = mismatch::label(found.kind()).to_owned();
        let mut labels = vec![kind, (!found.undecided).to_string()];
        for side in <[_; 2]>::from(mismatch::sides(found)) {
            labels.extend([side.name, side.revision.to_string(), side.keys.to_string()]);
        }
        STATE.mismatches.with_label_values(&labels).set(1.0);
    }
}

/// Every possible cause has a series, and a removed peer has none.
fn set_slow(timings: &Timings) {
    let set = |cause, peer: &str, value| {
        let labels = [&timings.member, label(cause), peer];
        STATE.slow.with_label_values(&labels).set(value);
    };
    STATE.slow.reset();
    set(Cause::Disk, "", 0.0);
    for peer in &timings.peers {
        set(Cause::Link, &peer.peer, 0.0);
        set(Cause::NameLookup, &peer.peer, 0.0);
    }
    for slowness in &timings.slow {
        set(slowness.cause(), &slowness.peer, 1.0);
    }
}

fn count_files() {
    if let Ok(files) = std::fs::read_dir("/proc/self/fd") {
        FD_USED.set(files.count() as i64);
    }
    let limit = rustix::process::getrlimit(rustix::process::Resource::Nofile).current;
    FD_LIMIT.set(limit.map_or(i64::MAX, |limit| limit as i64));
}
