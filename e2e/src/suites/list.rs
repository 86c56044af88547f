//! Lists the suites: what each needs, how it is started, and the tier that it belongs to.

use std::sync::LazyLock;

use anyhow::{Context as _, Result};
use ballast_testkit::part::Part;

use crate::host::{debian, packages, tools};
use crate::progress::Progress;
use crate::up;

/// Where a suite runs: in CI (`make test-all`), in the gate (`make test-full`), or in both.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Tier {
    /// Neither. This is a quick form of a long suite, to try a change with.
    OnRequest,
    /// Only CI. The gate has a longer form of the suite, or the suite does not test the products.
    Ci,
    Both,
    /// Only the gate, with a new seed and with the tests that are otherwise ignored.
    Long,
}

/// What a suite needs running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Group {
    /// Nothing but the sources: the lints, and tests that cargo runs.
    Sources,
    /// A server on loopback and etcd's own tools.
    Wire,
    /// Other projects' suites against our server.
    Upstream,
    /// The Kubernetes of `make up`.
    Kube,
    /// A minimal Debian, a bare API server or a new Kubernetes to install on.
    Install,
}

impl Group {
    /// Builds and installs what the group needs. This can take minutes, so no timeout covers it.
    pub(super) fn prepare(self, progress: &Progress) -> Result<()> {
        match self {
            Group::Sources => Ok(()),
            Group::Wire => {
                packages::ensure_named(&["iproute2", "iptables", "libfaketime", "nftables"])?;
                tools::ensure(&["etcd", "boltcheck", "linearize"], progress)
            }
            Group::Upstream => tools::ensure(&["etcd"], progress),
            Group::Kube => {
                up::prepare(progress)?;
                packages::ensure_named(&["openssl"])?;
                tools::ensure(&["etcd", "writer"], progress)
            }
            Group::Install => {
                up::prepare(progress)?;
                packages::ensure_named(&["dpkg-dev", "jq", "jsonnet", "lua5.1"])?;
                packages::ensure_named(&["openssl", "skopeo"])?;
                tools::prebuilt::docker_registry()?;
                tools::prebuilt::promtool()?;
                debian::root_archive(progress).map(drop)
            }
        }
    }
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Suite {
    /// Ends with `_1`, `_2` and so on, if the suite is a part of a longer one.
    pub name: &'static str,
    /// The name without the number of the part.
    pub whole_name: &'static str,
    pub part: Part,
    pub tier: Tier,
    pub group: Group,
    /// Long enough for two busy cores, and short enough to expose a hang.
    pub timeout_secs: u64,
    pub start: Start,
    pub environment: &'static [(&'static str, &'static str)],
    /// Whether the suite has tight bounds on time or memory, or takes all cores for long.
    is_alone: bool,
}

/// What a suite takes of the machine. CI starts the suites in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Load {
    /// A test Kubernetes, of which only one runs at a time.
    Cluster,
    /// Every core that it can get, as a compiler or a simulation does. Other projects' suites
    /// compile themselves at their first run.
    Processor,
    /// Little, because the suite mostly waits for its servers.
    Light,
    WholeMachine,
}

/// These need the tools of their group, but start at most an API server on loopback.
const WITHOUT_CLUSTER: [&str; 10] = [
    "guide_k3s",
    "guide_outgrowing",
    "install_glibc",
    "install_libraries",
    "install_needs",
    "install_packages",
    "kube_prefix_quota",
    "kube_undelete",
    "kube_undelete_long",
    "migration",
];

impl Suite {
    pub(super) fn is_in_gate(&self) -> bool {
        matches!(self.tier, Tier::Both | Tier::Long)
    }

    pub(super) fn is_in_ci(&self) -> bool {
        matches!(self.tier, Tier::Ci | Tier::Both)
    }

    pub(super) fn load(&self) -> Load {
        if self.is_alone {
            Load::WholeMachine
        } else if self.starts_cluster() {
            Load::Cluster
        } else if matches!(self.group, Group::Sources | Group::Upstream) {
            Load::Processor
        } else {
            Load::Light
        }
    }

    /// The build that the suite tests for a record. A few suites cannot take the shipped server.
    pub(super) fn build(&self) -> &'static str {
        match self.whole_name {
            "simulation" => "mixed",
            "install_arm64"
            | "install_cargo"
            | "install_containerfile"
            | "operator_histories_long"
            | "slow_simulation_long"
            | "storage_stall" => "dev",
            _ => "guided",
        }
    }

    const fn alone(self) -> Self {
        Self {
            is_alone: true,
            ..self
        }
    }

    const fn with(self, environment: &'static [(&'static str, &'static str)]) -> Self {
        Self {
            environment,
            ..self
        }
    }

    const fn in_parts(self, count: usize) -> Self {
        let part = Part { number: 1, count };
        Self { part, ..self }
    }

    /// Turns a row of the list into the suites that run.
    fn parts(self) -> Vec<Self> {
        if self.part.count == 1 {
            return vec![self];
        }
        let numbered = |number| Self {
            name: format!("{}_{number}", self.name).leak(),
            part: Part {
                number,
                ..self.part
            },
            ..self
        };
        (1..=self.part.count).map(numbered).collect()
    }

    fn starts_cluster(&self) -> bool {
        matches!(self.group, Group::Kube | Group::Install) && !WITHOUT_CLUSTER.contains(&self.name)
    }
}

/// The suites that a candidate for a release must pass.
pub(super) fn gate() -> Vec<Suite> {
    SUITES.iter().copied().filter(Suite::is_in_gate).collect()
}

pub(super) fn named(name: &str) -> Result<Suite> {
    let suite = SUITES.iter().copied().find(|suite| suite.name == name);
    suite.with_context(|| format!("no suite is named {name}"))
}

#[derive(Clone, Copy, Debug)]
pub(super) enum Start {
    /// The tests of one module in `e2e/tests`, given as `PROGRAM/MODULE`.
    Tests(&'static str),
    /// A subcommand of this program.
    Subcommand(&'static str),
    /// A Makefile target.
    Make(&'static str),
}

pub(crate) const ROUNDS_VARIABLE: &str = "BALLAST_ROUNDS";

const fn suite(tier: Tier, name: &'static str, group: Group, secs: u64, start: Start) -> Suite {
    Suite {
        name,
        whole_name: name,
        part: Part::WHOLE,
        tier,
        group,
        timeout_secs: secs,
        start,
        environment: &[],
        is_alone: false,
    }
}

/// The long form of one of CI's suites, with more rounds.
const fn long(name: &'static str, group: Group, secs: u64, tests: &'static str) -> Suite {
    suite(Tier::Long, name, group, secs, Start::Tests(tests)).with(&[(ROUNDS_VARIABLE, "long")])
}

pub(super) static SUITES: LazyLock<Vec<Suite>> =
    LazyLock::new(|| LISTED.iter().copied().flat_map(Suite::parts).collect());

/// Among suites that share the machine, the slow ones come first, so that the last ones to finish
/// are short. A timeout is that of one part.
#[rustfmt::skip]
const LISTED: &[Suite] = {
    use Group::{Install, Kube, Sources, Upstream, Wire};
    use Start::{Make, Subcommand, Tests};
    use Tier::{Both, Ci, Long, OnRequest};
    &[
    suite(Ci, "lints", Sources, 3_000, Make("lint lint-scripts")),
    suite(Ci, "costly_tests", Sources, 3_000, Make("test-costly")).alone(),
    suite(Ci, "harness", Sources, 900, Make("test-harness")),
    suite(Both, "operator_basics", Kube, 1_200, Tests("operator/scenarios"))
        .with(&[("BALLAST_STEPS", "samples,first-release,uninstall")]),
    suite(Both, "kube_compaction", Kube, 600, Tests("kube/compaction")),
    suite(Both, "tutorial", Install, 1_200, Tests("install/tutorial")),
    suite(OnRequest, "install_kind", Install, 1_500, Tests("install/kind")),
    suite(Both, "chart", Install, 400, Tests("install/chart")),
    suite(Both, "supported_129", Install, 600, Tests("install/supported"))
        .with(&[("BALLAST_KUBERNETES", "1.29")]),
    suite(Both, "supported_134", Install, 600, Tests("install/supported"))
        .with(&[("BALLAST_KUBERNETES", "1.34")]),
    suite(OnRequest, "migration", Kube, 400, Tests("kube/migration")),
    // These fill two cores with stores, whose members lose their leaders beside a compiler.
    suite(OnRequest, "operator_scenarios", Kube, 1_800, Tests("operator/scenarios")).alone(),
    suite(Both, "install_packages", Install, 600, Tests("install/packages")),
    suite(Both, "install_release", Install, 900, Tests("install/release")),
    suite(Both, "install_glibc", Install, 300, Tests("install/glibc")),
    suite(Both, "install_libraries", Install, 300, Tests("install/libraries")),
    suite(Both, "install_needs", Install, 120, Tests("install/needs")),
    suite(Ci, "kube_undelete", Kube, 400, Tests("kube/undelete")),
    suite(Both, "kube_leader_kill", Kube, 400, Tests("kube/leader_kill")),
    suite(Both, "kube_pods", Kube, 400, Tests("kube/pods")),
    suite(Both, "kube_history", Kube, 300, Tests("kube/history")),
    suite(Both, "kube_objects", Kube, 300, Tests("kube/objects")),
    suite(Both, "kube_prefix_quota", Kube, 300, Tests("kube/prefix_quota")),
    suite(Both, "guide_outgrowing", Kube, 300, Tests("kube/outgrowing")),
    suite(Both, "guide_k3s", Kube, 300, Tests("kube/k3s")),
    suite(Both, "k8s-storage", Upstream, 1_500, Subcommand("peers k8s-storage")),
    suite(Ci, "etcd-common", Upstream, 900, Subcommand("peers etcd-common")),
    suite(Ci, "etcd-e2e", Upstream, 900, Subcommand("peers etcd-e2e")),
    suite(Both, "cases_cluster", Wire, 480, Tests("wire/cluster_reports")),
    suite(Ci, "fault_disk", Wire, 400, Tests("fault/disk")),
    suite(Both, "wire_auth", Wire, 600, Tests("wire/auth")),
    suite(Both, "operator_model", Wire, 400, Tests("operator/real_members")),
    suite(Both, "wire_names", Wire, 300, Tests("wire/names")),
    suite(Both, "fault_one_member", Wire, 400, Tests("fault/one_member")),
    suite(Both, "cases", Wire, 240, Tests("wire/reports")),
    suite(Ci, "fault_convert", Wire, 240, Tests("fault/convert")),
    suite(Ci, "fault_overload", Wire, 400, Tests("fault/overload")),
    suite(Both, "fault_clock", Wire, 240, Tests("fault/clock")),
    suite(Both, "wire_discovery", Wire, 240, Tests("wire/discovery")),
    suite(Ci, "nemesis_short", Wire, 300, Subcommand("nemesis --minutes 1")),
    suite(Both, "nemesis_slow", Wire, 300,
        Subcommand("nemesis --minutes 0.7 --fault=slow-quorum --flag=--leader-lease-reads")),
    suite(Both, "fault_slow", Wire, 400, Tests("fault/slow")),
    suite(Ci, "fault_power_cut", Wire, 300, Tests("fault/power_cut")),
    suite(Ci, "fault_flip", Wire, 300, Tests("fault/flip")),
    suite(Both, "wire_snapshot", Wire, 420, Tests("wire/snapshot")),
    suite(Both, "wire_tls", Wire, 180, Tests("wire/tls")),
    suite(Ci, "fault_kill", Wire, 300, Tests("fault/kill")),
    suite(Both, "wire_etcdctl", Wire, 180, Tests("wire/etcdctl")),
    suite(Both, "diff_kv", Wire, 240, Tests("wire/diff_kv")),
    suite(Both, "fault_full_tools", Wire, 240, Tests("fault/full_tools")),
    suite(Both, "fault_log_tail", Wire, 240, Tests("fault/log_tail")),
    suite(Ci, "snapshot_hundred", Wire, 240, Tests("wire/snapshot_hundred")),
    suite(Ci, "seeded_moves", Wire, 900, Tests("fault/seeded_moves")),
    suite(Both, "install_newcomer", Wire, 240, Tests("install/newcomer")),
    suite(Both, "membership_answers", Wire, 300, Tests("wire/membership_answers")),
    suite(Both, "wire_gateway", Wire, 120, Tests("wire/gateway")),
    suite(Both, "wire_metrics", Wire, 120, Tests("wire/metrics")),
    suite(Both, "storage_stall", Sources, 600, Make("test-one T=stall::a_compaction")),

    // These have bounds like CI's suites, and share the machine as those do.
    suite(Long, "simulation", Sources, 3_600, Make("sim")),
    suite(Long, "etcd-e2e-long", Upstream, 3_000, Subcommand("peers etcd-e2e --long")),
    suite(Long, "etcd-common-long", Upstream, 3_000, Subcommand("peers etcd-common --long")),
    suite(Long, "k8s-storage-138", Upstream, 1_500, Subcommand("peers k8s-storage-138")),
    suite(Long, "operator_histories_long", Sources, 1_200, Make("histories")),
    suite(Long, "slow_simulation_long", Sources, 1_200, Make("sim-slow")),
    suite(Long, "k8s-conformance", Kube, 3_600, Subcommand("k8s-conformance --again --jobs 4")),
    suite(Long, "kubeadm_move", Kube, 1_800, Tests("kube/kubeadm_move")),
    suite(Long, "kubeadm_restore", Kube, 1_800, Tests("kube/kubeadm_restore")),
    suite(Long, "kube_kubeadm", Kube, 900, Tests("kube/kubeadm")),
    suite(Long, "supported_133", Install, 600, Tests("install/supported"))
        .with(&[("BALLAST_KUBERNETES", "1.33")]),
    suite(Long, "supported_138", Install, 2_400, Tests("install/supported"))
        .with(&[("BALLAST_KUBERNETES", "1.38")]),
    suite(Long, "kube_138", Kube, 2_400, Tests("kube/rolling_restart"))
        .with(&[("BALLAST_KUBERNETES", "1.38")]),
    suite(Long, "tutorial_129", Install, 1_200, Tests("install/tutorial"))
        .with(&[("BALLAST_KUBERNETES", "1.29")]),
    suite(Long, "prometheus_operator", Install, 2_400, Tests("install/prometheus_operator")),
    suite(Long, "install_failed_hook", Install, 600, Tests("install/failed_hook")),
    suite(Long, "operator_ipv6", Kube, 900, Tests("operator/scenarios"))
        .with(&[("BALLAST_STEPS", "archive"), ("BALLAST_E2E_IPV6", "1")]),
    suite(Long, "kamaji_tenant", Kube, 600, Tests("kube/kamaji_tenant")),
    suite(Long, "kube_events", Kube, 600, Tests("kube/events")),
    suite(Long, "kube_restores", Kube, 400, Tests("kube/restores")),
    suite(Long, "kube_fields", Kube, 600, Tests("kube/fields")),
    // Each part draws other flags for the members. Together they make an hour.
    suite(Long, "nemesis", Wire, 1_800, Subcommand("nemesis --minutes 20")).in_parts(3),
    suite(Long, "nemesis_lease_reads", Wire, 900,
        Subcommand("nemesis --minutes 5 --flag=--leader-lease-reads")),
    long("fault_power_cut_long", Wire, 1_800, "fault/power_cut"),
    long("fault_kill_long", Wire, 1_800, "fault/kill"),
    long("fault_flip_long", Wire, 1_800, "fault/flip"),
    long("seeded_moves_long", Wire, 2_700, "fault/seeded_moves"),
    suite(Long, "diff", Wire, 3_000, Subcommand("diff --seeds 50 --ops 2000")),
    suite(Long, "clients", Wire, 1_800, Tests("wire/clients")),
    suite(Long, "archive_places", Wire, 1_800, Tests("wire/archive_places")),
    long("fault_convert_long", Wire, 1_200, "fault/convert"),
    long("kube_undelete_long", Kube, 600, "kube/undelete"),
    long("snapshot_hundred_long", Wire, 1_800, "wire/snapshot_hundred"),
    long("fault_disk_long", Wire, 900, "fault/disk"),
    suite(Long, "wire_pprof", Wire, 600, Tests("wire/pprof")),
    suite(Long, "membership_answers_etcd", Wire, 600, Tests("wire/membership_answers"))
        .with(&[("BALLAST_STORE", "etcd")]),

    suite(Long, "own_tests", Sources, 3_000, Make("--keep-going test test-costly")).alone(),
    long("fault_overload_long", Wire, 2_400, "fault/overload").alone(),
    suite(Long, "fault_small_restore", Wire, 600, Tests("fault/small_restore")).alone(),
    suite(Long, "fault_small_watchers", Wire, 600, Tests("fault/small_watchers")).alone(),
    suite(Long, "fault_frozen", Wire, 2_400, Tests("fault/frozen")).alone(),
    long("fault_lease_storm", Wire, 300, "fault/lease_storm").alone(),
    suite(Long, "administrator", Wire, 1_800, Make("administrator")).alone(),
    suite(Long, "stalls", Wire, 3_600, Make("stalls")).alone(),
    suite(Long, "cluster_one_cpu", Wire, 3_600, Make("test-one-cpu")).alone(),
    suite(Long, "cluster_growth", Wire, 300, Tests("wire/cluster_growth")).alone(),
    suite(Long, "archive_rounds", Wire, 1_800, Make("archive-rounds")).alone(),
    suite(Long, "mixed_releases", Wire, 4_500, Tests("wire/mixed_releases")).alone(),
    long("operator_scenarios_long", Kube, 4_500, "operator/scenarios").in_parts(3).alone(),
    suite(Long, "operator_move", Kube, 1_500, Tests("operator/scenarios"))
        .with(&[("BALLAST_STEPS", "move")]).alone(),
    suite(Long, "soak", Kube, 4_500, Make("soak")).alone(),
    long("migration_long", Kube, 1_800, "kube/migration").alone(),
    suite(Long, "kube_small_members", Kube, 900, Tests("kube/small_members")).alone(),
    suite(Long, "k8s-integration", Upstream, 4_500, Subcommand("k8s-integration --again"))
        .in_parts(3).alone(),
    suite(Long, "install_cargo", Install, 1_800, Tests("install/cargo")).alone(),
    long("install_containerfile", Install, 4_500, "install/kind").alone(),
    suite(Long, "install_arm64", Install, 3_600, Tests("install/arm64")).alone(),
    suite(Long, "slow_machines", Wire, 3_600, Make("bench-slow SLOW_TABLE=")).alone(),
    suite(Long, "latency", Wire, 3_600, Make("latency LATENCY_TABLE=")).alone(),
    ]
};

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fs;

    use super::*;

    /// The modules of the test programs that hold no tests, and the one that `make soak` runs.
    const SUPPORT: [&str; 4] = [
        "install/support",
        "wire/puts",
        "operator/soak",
        "operator/printed",
    ];

    #[test]
    fn each_suite_has_a_name_of_its_own_and_at_most_75_minutes() {
        let names: BTreeSet<&str> = SUITES.iter().map(|suite| suite.name).collect();
        assert_eq!(names.len(), SUITES.len());
        for suite in SUITES.iter() {
            assert!(suite.timeout_secs <= 75 * 60, "{}", suite.name);
        }
    }

    #[test]
    fn every_part_of_a_long_suite_is_listed() {
        let parts = SUITES
            .iter()
            .filter(|suite| suite.whole_name == "nemesis")
            .map(|suite| format!("{} {}", suite.name, suite.part));
        let expected = ["nemesis_1 1/3", "nemesis_2 2/3", "nemesis_3 3/3"];
        assert_eq!(parts.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn every_promise_of_the_manual_names_only_suites_of_the_gate() {
        let page = fs::read_to_string("../docs/tested.md").unwrap();
        let (_, table) = page.split_once("| promise | suites | in CI |\n").unwrap();
        let rows = table.lines().skip(1).take_while(|line| !line.is_empty());

        for row in rows {
            let cell = row.split('|').nth(2).unwrap();
            for pattern in cell.split(',').map(|name| name.trim().trim_matches('`')) {
                let is_named = |suite: &Suite| match pattern.strip_suffix('*') {
                    Some(beginning) => suite.whole_name.starts_with(beginning),
                    None => suite.whole_name == pattern,
                };
                assert!(gate().iter().any(is_named), "{pattern}");
            }
        }
    }

    #[test]
    fn every_module_of_the_test_programs_is_run_by_the_gate() {
        let mut modules = BTreeSet::new();
        for program in ["fault", "install", "kube", "operator", "wire"] {
            let main = fs::read_to_string(format!("tests/{program}/main.rs")).unwrap();
            let declared = main
                .lines()
                .filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
            modules.extend(declared.map(|module| format!("{program}/{module}")));
        }
        let listed = gate().into_iter().filter_map(|suite| match suite.start {
            Start::Tests(place) => Some(place),
            _ => None,
        });
        assert_eq!(modules, listed.chain(SUPPORT).map(str::to_owned).collect());
    }
}
