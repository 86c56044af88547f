//! Lists the lines of the page of results, and the commands that measure them.

use crate::table::Metric::{
    self, Anonymous, Cpu, CpuShare, Failed, File, InTime, Longest, Max, P50, P90, P99, P999, Rss,
    Seconds, Throughput,
};

pub(super) struct Section {
    pub(super) title: &'static str,
    pub(super) text: &'static str,
    pub(super) lines: &'static [Line],
}

pub(super) struct Line {
    /// Arguments of `ballast-bench`. Lines with the same command share its rounds.
    pub(super) command: &'static str,
    pub(super) workload: &'static str,
    pub(super) metric: Metric,
    pub(super) label: &'static str,
    pub(super) shown: Shown,
}

/// Where a line appears. Only a cost may be in a chart, which says that less is better.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Shown {
    Table,
    Chart,
    /// In the README's chart too.
    Overview,
}

const fn line(
    command: &'static str,
    workload: &'static str,
    metric: Metric,
    label: &'static str,
) -> Line {
    Line {
        command,
        workload,
        metric,
        label,
        shown: Shown::Table,
    }
}

impl Line {
    /// Whether etcd has a figure too. It has no archive, and no command for a key's history.
    pub(super) fn has_etcd(&self) -> bool {
        self.command != REPLAY && self.workload != "long-history"
    }

    const fn charted(mut self) -> Self {
        self.shown = Shown::Chart;
        self
    }

    const fn in_overview(mut self) -> Self {
        self.shown = Shown::Overview;
        self
    }
}

pub(super) fn lines() -> impl Iterator<Item = &'static Line> {
    SECTIONS.iter().flat_map(|section| section.lines)
}

const NODES: &str = "bench-nodes --rows three --nodes 1000";
pub(super) const ROLLING: &str = "bench-nodes --rows rolling-restart --nodes 500";
const RESUMED: &str = "bench --rows resumed-watchers";
const CONSISTENT: &str = "bench --rows consistent-reads";
const LARGE: &str = "bench --rows large-objects";
const API_SERVER: &str = "bench --rows apiserver-list";
const DISK: &str = "bench --rows disk-objects";
const ONE_PUT: &str = "bench --rows put-1-client";
const PUT: &str = "bench --rows put";
const PUT_THREE: &str = "bench --rows put --members 3";
const READ: &str = "bench --rows range-linearizable";
const OBJECTS: &str = "bench --rows objects";
const WATCH: &str = "bench --rows watch-latency";
const LONG: &str = "bench --rows long-operations";
const KUBE: &str = "bench --rows kube --steps maintenance";
const REPLAY: &str = "bench --rows replay";
const FAILOVER: &str = "bench --rows failover --members 3";
const IDLE: &str = "bench --rows idle-stores";

#[rustfmt::skip]
pub(super) const SECTIONS: &[Section] = &[
    Section {
        title: "Kubernetes' traffic",
        text: "Three members under mutual TLS get the store's traffic of 1,000 nodes for two \
               minutes, beginning with a compaction.",
        lines: &[
            line(NODES, "members", CpuShare, "1,000 nodes: CPU of all members").in_overview(),
            line(NODES, "members", Anonymous, "1,000 nodes: total anonymous memory").in_overview(),
            line(NODES, "members", File, "1,000 nodes: a member's database").in_overview(),
            line(NODES, "writes", P50, "1,000 nodes: a write, p50"),
            line(NODES, "writes", P99, "1,000 nodes: a write, p99").in_overview(),
            line(NODES, "reads", P99, "1,000 nodes: a read, p99"),
            line(NODES, "events", P99, "1,000 nodes: a watch event, p99"),
        ],
    },
    Section {
        title: "A rolling restart",
        text: "Three members under mutual TLS get the store's traffic of 500 nodes for a minute, \
               and restart one by one, as in an update by the operator.",
        lines: &[
            line(ROLLING, "writes", P99, "a write, p99"),
            line(ROLLING, "writes", Max, "the slowest write"),
            line(ROLLING, "reads", P99, "a read, p99"),
            line(ROLLING, "events", P99, "a watch event, p99"),
            line(ROLLING, "resumed watchers", Max, "the slowest watcher is current again"),
            line(ROLLING, "rolling restart", Failed, "writes that had to be repeated"),
        ],
    },
    Section {
        title: "Watchers",
        text: "Watchers resume from evenly spaced revisions, on one member with 60,000 pods of \
               4 KB, each written three times. The consistent reads imitate an API server that \
               has three endpoints.",
        lines: &[
            line(RESUMED, "resumed-quiet", Seconds, "50 resumed quiet watchers").charted(),
            line(RESUMED, "resumed-sparse", Seconds, "50 resumed watchers with a few old events"),
            line(RESUMED, "resumed-busy", Seconds, "5 resumed watchers of the pods"),
            line(CONSISTENT, "consistent-reads", P50, "a consistent read of a quiet kind, p50"),
            line(CONSISTENT, "consistent-reads", P90, "a consistent read of a quiet kind, p90"),
        ],
    },
    Section {
        title: "A real API server",
        text: "For the LIST, the API server has the endpoints of three members. The database is \
               that of one member.",
        lines: &[
            line(API_SERVER, "apiserver-list", P50, "a real API server's consistent LIST, p50"),
            line(API_SERVER, "apiserver-list", P90, "a real API server's consistent LIST, p90"),
            line(DISK, "disk-objects", File, "the database of 500 applications"),
        ],
    },
    Section {
        title: "Requests",
        text: "Clients saturate one member, unless a line says otherwise. For a throughput, a \
               higher ratio is better.",
        lines: &[
            line(ONE_PUT, "put-1-client", P50, "one client's put, p50").charted(),
            line(ONE_PUT, "put-1-client", P99, "one client's put, p99"),
            line(PUT, "put", Throughput, "puts from 1,000 clients"),
            line(PUT, "put", Cpu, "puts: CPU").in_overview(),
            line(PUT, "put", P99, "puts: p99"),
            line(PUT, "put", Rss, "puts: RSS").charted(),
            line(PUT_THREE, "put", Throughput, "puts on three members"),
            line(PUT_THREE, "put", Cpu, "puts on three members: CPU"),
            line(READ, "range-linearizable", Throughput, "linearizable reads"),
            line(READ, "range-linearizable", Cpu, "linearizable reads: CPU").charted(),
            line(OBJECTS, "kube-create", Throughput, "Kubernetes' creates"),
            line(OBJECTS, "kube-create", Rss, "Kubernetes' creates: RSS").charted(),
            line(OBJECTS, "kube-update", Throughput, "Kubernetes' updates"),
            line(WATCH, "watch-latency", P50, "from a put's response to its event, p50"),
        ],
    },
    Section {
        title: "Long operations",
        text: "An idle member holds 100,000 pods of 4 KB, each written three times.",
        lines: &[
            line(LONG, "long-list-500", Seconds, "list in pages of 500"),
            line(LONG, "long-list-10000", Seconds, "list in pages of 10,000").charted(),
            line(LONG, "long-list-stream", Seconds, "list by RangeStream").in_overview(),
            line(LONG, "long-list-keys", Seconds, "list of the keys at an old revision"),
            line(LONG, "long-history", Seconds, "history of one key"),
            line(LONG, "long-watch", Seconds, "watch of 100,000 past events"),
            line(LONG, "long-compaction", Seconds, "compaction when idle").charted(),
            line(LONG, "long-defragment", Seconds, "defragmentation when idle").charted(),
            line(LONG, "long-hash", Seconds, "HashKV").charted(),
            line(LONG, "long-snapshot", Seconds, "snapshot"),
        ],
    },
    Section {
        title: "Maintenance beside clients",
        text: "Maintenance gives way to requests. One member holds 200,000 keys of 1 KiB.",
        lines: &[
            line(KUBE, "kube-compaction", Seconds, "compaction beside clients").charted(),
            line(KUBE, "kube-compaction", P999, "requests during the compaction, p99.9"),
            line(KUBE, "kube-defragment", Seconds, "defragmentation beside clients").charted(),
            line(KUBE, "kube-defragment", P999, "requests during the defragmentation, p99.9")
                .charted(),
        ],
    },
    Section {
        title: "Large objects",
        text: "One member holds 1,000 repetitive pods of 28 KB. 2,000 writes are due each second, \
               and a compaction every 10 s.",
        lines: &[
            line(LARGE, "large-writes", Throughput, "writes achieved"),
            line(LARGE, "large-writes", P99, "a write, p99"),
            line(LARGE, "large-compactions", Longest, "the longest compaction"),
            line(LARGE, "large-compactions", InTime, "compactions that end before the next is due"),
        ],
    },
    Section {
        title: "Recovery",
        text: "The store holds the 100,000 pods of the long operations. The archive, which etcd \
               lacks, holds 200,000 such pods with their history. Each time ends when all pods \
               are served. A new member of etcd can take seven seconds even for a small store.",
        lines: &[
            line(LONG, "long-restart", Seconds, "restart after a kill").charted(),
            line(LONG, "long-restore", Seconds, "restore of a snapshot").charted(),
            line(LONG, "long-learner", Seconds, "a learner's first copy").charted(),
            line(REPLAY, "replay-folder", Seconds, "restore from an archive in a folder"),
            line(REPLAY, "replay-far", Seconds, "restore from a bucket 50 ms away"),
        ],
    },
    Section {
        title: "Failover",
        text: "In each round, the leader of three idle members is killed ten times. Both stores \
               have the default election timeout of one second.",
        lines: &[
            line(FAILOVER, "failover", P50, "from a kill to the next write, p50").in_overview(),
            line(FAILOVER, "failover", Max, "from a kill to the next write, the longest"),
        ],
    },
    Section {
        title: "Idle stores",
        text: "Each of 100 stores has one member under mutual TLS, and the traffic of an idle \
               control plane: 60 quiet watchers, and one write a second.",
        lines: &[
            line(IDLE, "idle-stores", CpuShare, "100 idle stores: CPU").charted(),
            line(IDLE, "idle-stores", Anonymous, "100 idle stores: anonymous memory").charted(),
        ],
    },
];
