//! Lists the suites: what each needs, how it is started, and the tier that it belongs to.

use std::sync::LazyLock;

use anyhow::{Context as _, Result};
use ballast_testkit::part::Part;

use crate::host::{debian, packages, tools};
use crate::progress::Progress;
use crate::up;

/// Which make target runs a suite.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum Tier {
    /// `make test-all`, on the build of `make up` with an optimised server.
    Ci,
    /// Only `make test-full`.
    #[value(skip)]
    Long,
}

/// What a suite needs running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub(super) enum Group {
    /// Nothing but the sources: the lints, and tests that cargo runs.
    #[value(skip)]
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
const WITHOUT_CLUSTER: [&str; 9] = [
    "guide_k3s",
    "guide_outgrowing",
    "install_glibc",
    "install_libraries",
    "install_needs",
    "install_packages",
    "kube_prefix_quota",
    "kube_undelete",
    "migration",
];

impl Suite {
    pub(super) fn load(&self) -> Load {
        // The long suites have tight bounds. The scenarios fill two cores with stores of their own,
        // whose members lose their leaders beside a compiler. The costly tests take all cores too.
        if self.tier == Tier::Long || matches!(self.name, "operator_scenarios" | "costly_tests") {
            Load::WholeMachine
        } else if self.starts_cluster() {
            Load::Cluster
        } else if matches!(self.group, Group::Sources | Group::Upstream) {
            Load::Processor
        } else {
            Load::Light
        }
    }

    /// The profile of the server that the suite tests in `make test-full`.
    pub(super) fn build(&self) -> &'static str {
        match self.whole_name {
            "install_guided" | "latency" => "guided",
            "archive_rounds"
            | "cluster_one_cpu"
            | "install_arm64"
            | "install_cargo"
            | "install_containerfile"
            | "planted" => "dev",
            _ if self.group == Group::Sources => "dev",
            _ => "release",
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
        part: Part {
            number: 1,
            count: 1,
        },
        tier,
        group,
        timeout_secs: secs,
        start,
        environment: &[],
    }
}

/// A suite of a lower tier once more, with more rounds.
const fn long(name: &'static str, group: Group, secs: u64, tests: &'static str) -> Suite {
    Suite {
        environment: &[(ROUNDS_VARIABLE, "long")],
        ..suite(Tier::Long, name, group, secs, Start::Tests(tests))
    }
}

pub(super) static SUITES: LazyLock<Vec<Suite>> =
    LazyLock::new(|| LISTED.iter().copied().flat_map(Suite::parts).collect());

/// Within a tier the slow suites come first, so that the last ones to finish are short. A timeout
/// is that of one part.
#[rustfmt::skip]
const LISTED: &[Suite] = {
    use Group::{Install, Kube, Sources, Upstream, Wire};
    use Start::{Make, Subcommand, Tests};
    use Tier::{Ci, Long};
    &[
    suite(Ci, "lints", Sources, 3_000, Make("lint lint-scripts")),
    suite(Ci, "costly_tests", Sources, 3_000, Make("test-costly")),
    suite(Ci, "harness", Sources, 900, Make("test-harness")),
    suite(Ci, "operator_histories", Sources, 600, Make("histories BALLAST_HISTORIES=1000")),
    suite(Ci, "slow_simulation", Sources, 1_200, Make("sim-slow BALLAST_SIM_SEEDS=6")),
    Suite {
        environment: &[("BALLAST_STEPS", "samples,first-release,uninstall")],
        ..suite(Ci, "operator_basics", Kube, 1_200, Tests("operator/scenarios"))
    },
    suite(Ci, "kube_compaction", Kube, 600, Tests("kube/compaction")),
    suite(Ci, "tutorial", Install, 1_200, Tests("install/tutorial")),
    suite(Ci, "install_kind", Install, 1_500, Tests("install/kind")),
    suite(Ci, "chart", Install, 400, Tests("install/chart")),
    Suite {
        environment: &[("BALLAST_KUBERNETES", "1.29")],
        ..suite(Ci, "supported_129", Install, 600, Tests("install/supported"))
    },
    Suite {
        environment: &[("BALLAST_KUBERNETES", "1.34")],
        ..suite(Ci, "supported_134", Install, 600, Tests("install/supported"))
    },
    suite(Ci, "migration", Kube, 400, Tests("kube/migration")),
    suite(Ci, "operator_scenarios", Kube, 1_800, Tests("operator/scenarios")),
    suite(Ci, "install_packages", Install, 600, Tests("install/packages")),
    suite(Ci, "install_release", Install, 900, Tests("install/release")),
    suite(Ci, "install_glibc", Install, 300, Tests("install/glibc")),
    suite(Ci, "install_libraries", Install, 300, Tests("install/libraries")),
    suite(Ci, "install_needs", Install, 120, Tests("install/needs")),
    suite(Ci, "kube_undelete", Kube, 400, Tests("kube/undelete")),
    suite(Ci, "kube_leader_kill", Kube, 400, Tests("kube/leader_kill")),
    suite(Ci, "kube_pods", Kube, 400, Tests("kube/pods")),
    suite(Ci, "kube_history", Kube, 300, Tests("kube/history")),
    suite(Ci, "kube_objects", Kube, 300, Tests("kube/objects")),
    suite(Ci, "kube_prefix_quota", Kube, 300, Tests("kube/prefix_quota")),
    suite(Ci, "guide_outgrowing", Kube, 300, Tests("kube/outgrowing")),
    suite(Ci, "guide_k3s", Kube, 300, Tests("kube/k3s")),
    suite(Ci, "k8s-storage", Upstream, 1_500, Subcommand("peers k8s-storage")),
    suite(Ci, "etcd-common", Upstream, 900, Subcommand("peers etcd-common")),
    suite(Ci, "etcd-e2e", Upstream, 900, Subcommand("peers etcd-e2e")),
    suite(Ci, "cases_cluster", Wire, 480, Tests("wire/cluster_reports")),
    suite(Ci, "fault_disk", Wire, 400, Tests("fault/disk")),
    suite(Ci, "wire_auth", Wire, 600, Tests("wire/auth")),
    suite(Ci, "operator_model", Wire, 400, Tests("operator/real_members")),
    suite(Ci, "wire_names", Wire, 300, Tests("wire/names")),
    suite(Ci, "fault_one_member", Wire, 400, Tests("fault/one_member")),
    suite(Ci, "cases", Wire, 240, Tests("wire/reports")),
    suite(Ci, "fault_convert", Wire, 240, Tests("fault/convert")),
    suite(Ci, "fault_overload", Wire, 400, Tests("fault/overload")),
    suite(Ci, "fault_clock", Wire, 240, Tests("fault/clock")),
    suite(Ci, "wire_discovery", Wire, 240, Tests("wire/discovery")),
    suite(Ci, "nemesis_short", Wire, 300, Subcommand("nemesis --minutes 1")),
    suite(Ci, "nemesis_slow", Wire, 300,
        Subcommand("nemesis --minutes 0.7 --fault=slow-quorum --flag=--leader-lease-reads")),
    suite(Ci, "fault_slow", Wire, 400, Tests("fault/slow")),
    suite(Ci, "fault_power_cut", Wire, 300, Tests("fault/power_cut")),
    suite(Ci, "fault_flip", Wire, 300, Tests("fault/flip")),
    suite(Ci, "wire_snapshot", Wire, 420, Tests("wire/snapshot")),
    suite(Ci, "wire_tls", Wire, 180, Tests("wire/tls")),
    suite(Ci, "fault_kill", Wire, 300, Tests("fault/kill")),
    suite(Ci, "wire_etcdctl", Wire, 180, Tests("wire/etcdctl")),
    suite(Ci, "diff_kv", Wire, 240, Tests("wire/diff_kv")),
    suite(Ci, "fault_full_tools", Wire, 240, Tests("fault/full_tools")),
    suite(Ci, "fault_log_tail", Wire, 240, Tests("fault/log_tail")),
    suite(Ci, "snapshot_hundred", Wire, 240, Tests("wire/snapshot_hundred")),
    suite(Ci, "seeded_moves", Wire, 900, Tests("fault/seeded_moves")),
    suite(Ci, "install_newcomer", Wire, 240, Tests("install/newcomer")),
    suite(Ci, "membership_answers", Wire, 300, Tests("wire/membership_answers")),
    suite(Ci, "wire_gateway", Wire, 120, Tests("wire/gateway")),
    suite(Ci, "wire_metrics", Wire, 120, Tests("wire/metrics")),
    suite(Ci, "storage_stall", Sources, 600, Make("test-one T=stall::a_compaction")),

    suite(Long, "own_tests", Sources, 3_000, Make("--keep-going test test-costly")),
    suite(Long, "operator_histories_long", Sources, 1_200, Make("histories")),
    suite(Long, "slow_simulation_long", Sources, 1_200, Make("sim-slow")),
    suite(Long, "fuzz_guided", Sources, 3_600, Make("fuzz-guided")),
    suite(Long, "kube_fields", Kube, 600, Tests("kube/fields")),
    suite(Long, "wire_pprof", Wire, 600, Tests("wire/pprof")),
    suite(Long, "clients", Wire, 1_800, Tests("wire/clients")),
    suite(Long, "archive_places", Wire, 1_800, Tests("wire/archive_places")),
    suite(Long, "archive_rounds", Wire, 1_800, Make("archive-rounds")),
    suite(Long, "administrator", Wire, 3_600, Make("administrator")).in_parts(2),
    suite(Long, "stalls", Wire, 3_600, Make("stalls")),
    suite(Long, "cluster_one_cpu", Wire, 3_600, Make("test-one-cpu")),
    suite(Long, "cluster_growth", Wire, 300, Tests("wire/cluster_growth")),
    Suite {
        environment: &[("BALLAST_STORE", "etcd")],
        ..suite(Long, "membership_answers_etcd", Wire, 600, Tests("wire/membership_answers"))
    },
    suite(Long, "mixed_releases", Wire, 4_500, Tests("wire/mixed_releases")),
    suite(Long, "nemesis_lease_reads", Wire, 900,
        Subcommand("nemesis --minutes 5 --flag=--leader-lease-reads")),
    suite(Long, "nemesis", Wire, 4_500, Subcommand("nemesis --minutes 60")),
    suite(Long, "diff", Wire, 3_000, Subcommand("diff --seeds 50 --ops 2000")),
    suite(Long, "planted", Wire, 4_500, Subcommand("planted --resume")).in_parts(12),
    long("fault_kill_long", Wire, 1_800, "fault/kill"),
    long("fault_power_cut_long", Wire, 1_800, "fault/power_cut"),
    long("fault_convert_long", Wire, 1_200, "fault/convert"),
    long("fault_overload_long", Wire, 2_400, "fault/overload"),
    suite(Long, "fault_small_restore", Wire, 600, Tests("fault/small_restore")),
    suite(Long, "fault_small_watchers", Wire, 600, Tests("fault/small_watchers")),
    suite(Long, "fault_frozen", Wire, 2_400, Tests("fault/frozen")),
    long("fault_lease_storm", Wire, 300, "fault/lease_storm"),
    long("fault_disk_long", Wire, 900, "fault/disk"),
    long("fault_flip_long", Wire, 1_800, "fault/flip"),
    long("snapshot_hundred_long", Wire, 1_800, "wire/snapshot_hundred"),
    long("seeded_moves_long", Wire, 2_700, "fault/seeded_moves"),
    Suite {
        environment: &[("BALLAST_KUBERNETES", "1.33")],
        ..suite(Long, "supported_133", Install, 600, Tests("install/supported"))
    },
    Suite {
        environment: &[("BALLAST_KUBERNETES", "1.38")],
        ..suite(Long, "supported_138", Install, 2_400, Tests("install/supported"))
    },
    Suite {
        environment: &[("BALLAST_KUBERNETES", "1.38")],
        ..suite(Long, "kube_138", Kube, 2_400, Tests("kube/rolling_restart"))
    },
    Suite {
        environment: &[("BALLAST_KUBERNETES", "1.29")],
        ..suite(Long, "tutorial_129", Install, 1_200, Tests("install/tutorial"))
    },
    suite(Long, "prometheus_operator", Install, 2_400, Tests("install/prometheus_operator")),
    suite(Long, "install_failed_hook", Install, 600, Tests("install/failed_hook")),
    suite(Long, "install_cargo", Install, 1_800, Tests("install/cargo")),
    long("install_containerfile", Install, 4_500, "install/kind"),
    suite(Long, "install_arm64", Install, 3_600, Tests("install/arm64")),
    suite(Long, "install_guided", Install, 1_800,
        Make("packages-deb PROFILE=guided BALLAST_BIN= OUT=$(CARGO_TARGET_DIR)/guided")),
    long("migration_long", Kube, 1_800, "kube/migration"),
    suite(Long, "kube_kubeadm", Kube, 900, Tests("kube/kubeadm")),
    suite(Long, "kubeadm_move", Kube, 1_800, Tests("kube/kubeadm_move")),
    suite(Long, "kubeadm_restore", Kube, 1_800, Tests("kube/kubeadm_restore")),
    long("kube_undelete_long", Kube, 600, "kube/undelete"),
    suite(Long, "kamaji_tenant", Kube, 600, Tests("kube/kamaji_tenant")),
    suite(Long, "kube_small_members", Kube, 900, Tests("kube/small_members")),
    suite(Long, "kube_events", Kube, 600, Tests("kube/events")),
    suite(Long, "kube_restores", Kube, 400, Tests("kube/restores")),
    long("operator_scenarios_long", Kube, 4_500, "operator/scenarios").in_parts(3),
    Suite {
        environment: &[("BALLAST_STEPS", "archive"), ("BALLAST_E2E_IPV6", "1")],
        ..suite(Long, "operator_ipv6", Kube, 900, Tests("operator/scenarios"))
    },
    Suite {
        environment: &[("BALLAST_STEPS", "move")],
        ..suite(Long, "operator_move", Kube, 1_500, Tests("operator/scenarios"))
    },
    suite(Long, "soak", Kube, 4_500, Make("soak")),
    suite(Long, "k8s-conformance", Kube, 3_600, Subcommand("k8s-conformance --again --jobs 4"))
        .in_parts(2),
    suite(Long, "k8s-integration", Upstream, 4_500, Subcommand("k8s-integration --again"))
        .in_parts(5),
    suite(Long, "k8s-storage-138", Upstream, 1_500, Subcommand("peers k8s-storage-138")),
    suite(Long, "etcd-common-long", Upstream, 3_000, Subcommand("peers etcd-common --long")),
    suite(Long, "etcd-e2e-long", Upstream, 3_000, Subcommand("peers etcd-e2e --long")),
    suite(Long, "slow_machines", Wire, 3_600, Make("bench-slow SLOW_TABLE=")),
    suite(Long, "latency", Wire, 3_600, Make("latency PROFILE=guided LATENCY_TABLE=")),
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
            .filter(|suite| suite.whole_name == "administrator")
            .map(|suite| format!("{} {}", suite.name, suite.part));
        let expected = ["administrator_1 1/2", "administrator_2 2/2"];
        assert_eq!(parts.collect::<Vec<_>>(), expected);
    }

    #[test]
    fn every_module_of_the_test_programs_is_run_by_a_suite() {
        let mut modules = BTreeSet::new();
        for program in ["fault", "install", "kube", "operator", "wire"] {
            let main = fs::read_to_string(format!("tests/{program}/main.rs")).unwrap();
            let declared = main
                .lines()
                .filter_map(|line| line.strip_prefix("mod ")?.strip_suffix(';'));
            modules.extend(declared.map(|module| format!("{program}/{module}")));
        }
        let listed = SUITES.iter().filter_map(|suite| match suite.start {
            Start::Tests(place) => Some(place),
            _ => None,
        });
        assert_eq!(modules, listed.chain(SUPPORT).map(str::to_owned).collect());
    }
}
