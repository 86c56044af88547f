//! Lists the suites that `cargo test` does not run, runs them, and records their results.
//!
//! A suite that exceeds its timeout is killed with its process group and counts as failed. With
//! `--full`, a suite that passed on the same working tree is skipped, so an interrupted run
//! resumes. The suites themselves are in `e2e/tests` and `peers`.

use std::fs::File;
use std::io::ErrorKind;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use serde::{Deserialize, Serialize};
use sha2::Digest as _;

use crate::host::{command, debian, packages, paths, tools};
use crate::kubernetes::cluster::Cluster;
use crate::progress::{Progress, say};
use crate::{up, wait};

/// Which part of the product a suite needs running.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Group {
    /// A server on loopback and etcd's own tools.
    Wire,
    /// Other projects' suites against our server.
    Peers,
    /// The Kubernetes of `make up`.
    Kube,
    /// A minimal Debian and a bare API server to install on.
    Install,
}

impl Group {
    /// Builds and installs what the group needs. This can take minutes, so no timeout covers it.
    fn prepare(self, progress: &Progress) -> Result<()> {
        match self {
            Group::Wire => {
                packages::ensure_named(&["iproute2", "libfaketime", "nftables"])?;
                tools::ensure(&["etcd", "boltcheck", "linearize"], progress)
            }
            Group::Peers => tools::ensure(&["etcd"], progress),
            Group::Install => {
                packages::ensure_named(&["dpkg-dev", "jsonnet", "lua5.1", "skopeo"])?;
                tools::ensure(&["etcdctl", "helm", "kubernetes"], progress)?;
                tools::prebuilt::promtool()?;
                debian::root_archive(progress).map(drop)
            }
            Group::Kube => {
                up::prepare(progress)?;
                tools::ensure(&["etcd", "writer"], progress)
            }
        }
    }
}

/// One suite of the run.
#[derive(Clone, Copy, Debug)]
struct Suite {
    name: &'static str,
    group: Group,
    /// Long enough for two busy cores, and short enough to expose a hang.
    timeout_secs: u64,
    /// Only in `make test-full`.
    full_only: bool,
    run: Run,
}

#[derive(Clone, Copy, Debug)]
enum Run {
    /// `e2e/tests/<name>.rs`.
    Test,
    /// The test of this name, with more rounds.
    Long(&'static str),
    /// A subcommand of this binary.
    Subcommand(&'static [&'static str]),
    /// A Makefile target, for a measurement that needs an optimised build.
    Make(&'static [&'static str]),
}

const fn test(name: &'static str, group: Group, timeout_secs: u64) -> Suite {
    Suite {
        name,
        group,
        timeout_secs,
        full_only: false,
        run: Run::Test,
    }
}

/// A test with more rounds, for `make test-full`.
const fn long(name: &'static str, test: &'static str, timeout_secs: u64) -> Suite {
    Suite {
        name,
        group: Group::Wire,
        timeout_secs,
        full_only: true,
        run: Run::Long(test),
    }
}

/// A subcommand. Its timeout must also cover the first compilation of a Go suite.
const fn subcommand(
    name: &'static str,
    group: Group,
    timeout_secs: u64,
    arguments: &'static [&'static str],
) -> Suite {
    Suite {
        name,
        group,
        timeout_secs,
        full_only: false,
        run: Run::Subcommand(arguments),
    }
}

const fn full_only(suite: Suite) -> Suite {
    Suite {
        full_only: true,
        ..suite
    }
}

const SUITES: &[Suite] = &[
    full_only(test("wire_auth", Group::Wire, 600)),
    test("wire_etcdctl", Group::Wire, 180),
    test("wire_gateway", Group::Wire, 120),
    test("wire_metrics", Group::Wire, 120),
    test("wire_names", Group::Wire, 180),
    test("wire_discovery", Group::Wire, 240),
    // The timeouts of these two cover the first build of Go's pprof and of the client libraries.
    full_only(test("wire_pprof", Group::Wire, 600)),
    full_only(test("clients", Group::Wire, 1_800)),
    test("wire_tls", Group::Wire, 180),
    test("wire_snapshot", Group::Wire, 420),
    test("cases", Group::Wire, 240),
    test("cases_cluster", Group::Wire, 240),
    full_only(test("cluster_growth", Group::Wire, 300)),
    // The timeout covers the first build of both earlier releases.
    full_only(test("mixed_releases", Group::Wire, 3_600)),
    subcommand(
        "nemesis_short",
        Group::Wire,
        300,
        &["nemesis", "--minutes", "1"],
    ),
    full_only(subcommand(
        "nemesis_lease_reads",
        Group::Wire,
        900,
        &["nemesis", "--minutes", "5", "--flag=--leader-lease-reads"],
    )),
    full_only(subcommand(
        "nemesis",
        Group::Wire,
        4_500,
        &["nemesis", "--minutes", "60"],
    )),
    test("diff_kv", Group::Wire, 240),
    full_only(subcommand(
        "diff",
        Group::Wire,
        3_000,
        &["diff", "--seeds", "50", "--ops", "2000"],
    )),
    full_only(subcommand(
        "planted",
        Group::Wire,
        7_200,
        &["planted", "--resume"],
    )),
    test("fault_kill", Group::Wire, 300),
    long("fault_kill_long", "fault_kill", 1_800),
    test("fault_power_cut", Group::Wire, 300),
    long("fault_power_cut_long", "fault_power_cut", 1_800),
    test("fault_convert", Group::Wire, 240),
    long("fault_convert_long", "fault_convert", 1_200),
    long("fault_lease_storm", "fault_lease_storm", 300),
    test("fault_log_tail", Group::Wire, 240),
    test("fault_one_member", Group::Wire, 400),
    test("operator_model", Group::Wire, 400),
    test("fault_disk", Group::Wire, 400),
    long("fault_disk_long", "fault_disk", 900),
    test("fault_flip", Group::Wire, 300),
    long("fault_flip_long", "fault_flip", 1_800),
    test("fault_clock", Group::Wire, 240),
    test("snapshot_hundred", Group::Wire, 240),
    long("snapshot_hundred_long", "snapshot_hundred", 1_800),
    test("chart", Group::Install, 400),
    test("install_packages", Group::Install, 240),
    full_only(test("install_cargo", Group::Install, 1_800)),
    test("migration", Group::Kube, 400),
    Suite {
        group: Group::Kube,
        ..long("migration_long", "migration", 1_800)
    },
    // Starting a cluster takes half a minute when the machine is idle, and three when it is not.
    full_only(test("kube_kubeadm", Group::Kube, 900)),
    test("kube_objects", Group::Kube, 300),
    full_only(test("kamaji_tenant", Group::Kube, 600)),
    test("kube_compaction", Group::Kube, 400),
    test("kube_leader_kill", Group::Kube, 400),
    test("kube_pods", Group::Kube, 400),
    full_only(test("kube_restores", Group::Kube, 400)),
    test("operator_storecluster", Group::Kube, 1_000),
    test("operator_scenarios", Group::Kube, 1_200),
    Suite {
        group: Group::Kube,
        ..long("operator_scenarios_long", "operator_scenarios", 3_600)
    },
    subcommand("etcd-common", Group::Peers, 900, &["peers", "etcd-common"]),
    subcommand("etcd-e2e", Group::Peers, 900, &["peers", "etcd-e2e"]),
    full_only(subcommand(
        "etcd-common-long",
        Group::Peers,
        3_000,
        &["peers", "etcd-common", "--long"],
    )),
    full_only(subcommand(
        "etcd-e2e-long",
        Group::Peers,
        3_000,
        &["peers", "etcd-e2e", "--long"],
    )),
    subcommand(
        "k8s-storage",
        Group::Peers,
        1_500,
        &["peers", "k8s-storage"],
    ),
    subcommand(
        "k8s-storage-138",
        Group::Peers,
        1_500,
        &["peers", "k8s-storage-138"],
    ),
    // The timeout covers two optimised builds and a run of about a quarter of an hour.
    Suite {
        full_only: true,
        run: Run::Make(&["latency", "LATENCY_TABLE="]),
        ..subcommand("latency", Group::Wire, 3_600, &[])
    },
];

const ROUNDS_VARIABLE: &str = "BALLAST_ROUNDS";

/// A suite's number of rounds: `short`, or `long` in `make test-full`.
pub fn rounds(short: usize, long: usize) -> usize {
    match std::env::var(ROUNDS_VARIABLE).as_deref() {
        Ok("long") => long,
        Ok(number) => number.parse().unwrap_or(short),
        Err(_) => short,
    }
}

/// What to run.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only the suites of this group.
    #[arg(long)]
    only: Option<Group>,
    /// Only the suites whose name contains this.
    #[arg(long)]
    name: Option<String>,
    /// Include the long suites, and skip suites that already passed on this working tree.
    #[arg(long)]
    full: bool,
    /// Write the results to this file, as Markdown.
    #[arg(long)]
    report: Option<PathBuf>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Outcome {
    suite: String,
    passed: bool,
    secs: u64,
    /// The [`tree_id`] of the sources that the suite ran on.
    tree: String,
}

/// Runs the suites one after the other and prints `N passed, N failed` at the end.
pub fn run(args: &Args) -> Result<()> {
    let root = paths::repository();
    // Look this up first: compiling a suite may relink this program and delete the running file.
    let program = std::env::current_exe()?;
    let tree = tree_id(&root)?;
    let cache = paths::cache()?;
    std::fs::create_dir_all(&cache).with_context(|| format!("create {}", cache.display()))?;
    let record = Record(cache.join("suites.json"));
    let known = record.read()?;
    let mut outcomes = Vec::new();
    let mut prepared = Vec::new();
    for suite in SUITES.iter().filter(|s| {
        (args.full || !s.full_only)
            && args.only.is_none_or(|g| g == s.group)
            && args.name.as_deref().is_none_or(|n| s.name.contains(n))
    }) {
        let before = known
            .iter()
            .find(|o| o.suite == suite.name && o.tree == tree && o.passed);
        if let (true, Some(before)) = (args.full, before) {
            say(&format!(
                "== {}: passed before on this tree, {} s",
                suite.name, before.secs
            ));
            outcomes.push(before.clone());
            continue;
        }
        if !prepared.contains(&suite.group) {
            suite.group.prepare(&Progress::new())?;
            prepared.push(suite.group);
        }
        let outcome = run_one(suite, &program, &root, &tree)?;
        record.add(&outcome)?;
        outcomes.push(outcome);
    }
    let failed = outcomes.iter().filter(|o| !o.passed).count();
    if let Some(path) = &args.report {
        std::fs::write(path, report(&tree, &outcomes))
            .with_context(|| format!("write {}", path.display()))?;
        say(&format!("report: {}", path.display()));
    }
    for outcome in &outcomes {
        let word = if outcome.passed { "passed" } else { "FAILED" };
        say(&format!(
            "{word} {:<24} {:>5} s",
            outcome.suite, outcome.secs
        ));
    }
    say(&format!(
        "suites: {} passed, {failed} failed",
        outcomes.len() - failed
    ));
    if outcomes.is_empty() {
        bail!("no suite matches");
    }
    if failed > 0 {
        bail!("{failed} of {} suites failed", outcomes.len());
    }
    Ok(())
}

/// The last outcome of every suite on this machine. Concurrent runs share the file.
struct Record(PathBuf);

impl Record {
    fn read(&self) -> Result<Vec<Outcome>> {
        let bytes = match std::fs::read(&self.0) {
            Ok(bytes) => bytes,
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(error).with_context(|| format!("read {}", self.0.display())),
        };
        serde_json::from_slice(&bytes).with_context(|| format!("parse {}", self.0.display()))
    }

    fn add(&self, outcome: &Outcome) -> Result<()> {
        let lock = File::create(self.0.with_extension("lock"))?;
        lock.lock()?;
        let mut known = self.read()?;
        known.retain(|o| o.suite != outcome.suite);
        known.push(outcome.clone());
        let new = self.0.with_extension("new");
        std::fs::write(&new, serde_json::to_vec_pretty(&known)?)
            .with_context(|| format!("write {}", new.display()))?;
        std::fs::rename(&new, &self.0).with_context(|| format!("write {}", self.0.display()))
    }
}

/// The test program that holds a suite, and the filter for its tests.
pub fn place_of(suite: &str) -> (String, String) {
    let (program, module) = match (suite, suite.split_once('_')) {
        ("operator_model", _) => ("operator", "real_members"),
        (_, Some(both @ ("wire" | "fault" | "kube" | "operator" | "install", _))) => both,
        ("migration" | "kamaji_tenant", _) => ("kube", suite),
        ("chart", _) => ("install", suite),
        _ => ("wire", suite),
    };
    (format!("{program}_suites"), format!("{module}::"))
}

fn run_one(suite: &Suite, program: &Path, root: &Path, tree: &str) -> Result<Outcome> {
    say(&format!(
        "== {} (timeout {} s)",
        suite.name, suite.timeout_secs
    ));
    let mut command = match suite.run {
        Run::Test | Run::Long(_) => {
            let test = match suite.run {
                Run::Long(test) => test,
                _ => suite.name,
            };
            let (program, module) = place_of(test);
            // Select the whole workspace, so that features resolve as in `make check` and nothing
            // is compiled twice.
            let arguments = ["test", "--workspace", "--locked", "--test", &program];
            // Compiling, or waiting for another build's lock, is not part of the timeout. A failure
            // shows again in the run.
            Command::new("cargo")
                .args(arguments)
                .arg("--no-run")
                .current_dir(root)
                .status()
                .context("start cargo")?;
            let mut command = Command::new("cargo");
            command.args(arguments).args(["--", &module]);
            if let Run::Long(_) = suite.run {
                command.env(ROUNDS_VARIABLE, "long");
            }
            command.args(["--nocapture", "--test-threads=1"]);
            command
        }
        Run::Subcommand(arguments) => {
            let mut command = Command::new(program);
            command.args(arguments);
            command
        }
        Run::Make(arguments) => {
            let mut command = Command::new("make");
            command.args(arguments);
            command
        }
    };
    command
        .current_dir(root)
        .stdin(Stdio::null())
        .process_group(0);
    let start = wait::now();
    let mut child = command
        .spawn()
        .with_context(|| format!("start {}", suite.name))?;
    let group = rustix::process::Pid::from_child(&child);
    let deadline = start + Duration::from_secs(suite.timeout_secs);
    let passed = loop {
        if let Some(status) = child.try_wait()? {
            break status.success();
        }
        if wait::now() >= deadline {
            say(&format!(
                "{}: timed out after {} s",
                suite.name, suite.timeout_secs
            ));
            rustix::process::kill_process_group(group, rustix::process::Signal::KILL)?;
            child.wait()?;
            if suite.group == Group::Kube {
                remove_clusters();
            }
            break false;
        }
        std::thread::sleep(Duration::from_millis(100));
    };
    Ok(Outcome {
        suite: suite.name.to_owned(),
        passed,
        secs: start.elapsed().as_secs(),
        tree: tree.to_owned(),
    })
}

/// Removes the cluster of a killed suite, which would otherwise slow down the following suites.
fn remove_clusters() {
    for name in [
        "objects",
        "compaction",
        "members",
        "pods",
        "operator",
        "scenarios",
    ] {
        if let Err(error) = Cluster::down_by_name(name) {
            say(&format!("failed to remove cluster {name}: {error:#}"));
        }
    }
}

/// Formats the outcomes of one run, all on `tree`, as Markdown.
fn report(tree: &str, outcomes: &[Outcome]) -> String {
    let mut text = format!("# Suites on {tree}\n\n| suite | result | seconds |\n|---|---|---|\n");
    for outcome in outcomes {
        let result = if outcome.passed { "passed" } else { "failed" };
        text += &format!("| {} | {result} | {} |\n", outcome.suite, outcome.secs);
    }
    text
}

/// The row of a report's table that begins with `name`.
pub fn row_of<'a>(report: &'a str, name: &str) -> Option<&'a str> {
    let start = format!("| {name} |");
    report.lines().find(|line| line.starts_with(&start))
}

/// The commit and, if the tree differs from it, a hash of the difference.
pub fn tree_id(root: &Path) -> Result<String> {
    let git =
        |arguments: &[&str]| command::stdout(Command::new("git").args(arguments).current_dir(root));
    let head = git(&["rev-parse", "HEAD"])?.trim().to_owned();
    let difference = git(&["diff", "HEAD"])?;
    if difference.is_empty() {
        return Ok(head);
    }
    Ok(format!(
        "{head}+{}",
        hex::encode(sha2::Sha256::digest(&difference))
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_names_the_tree_and_has_a_row_for_each_outcome() {
        let outcomes = [("cases", true), ("diff", false)].map(|(suite, passed)| Outcome {
            suite: suite.to_owned(),
            passed,
            secs: 7,
            tree: "0123abcd".to_owned(),
        });
        let text = report("0123abcd", &outcomes);
        assert!(text.starts_with("# Suites on 0123abcd\n"), "{text}");
        assert!(
            text.ends_with("| cases | passed | 7 |\n| diff | failed | 7 |\n"),
            "{text}"
        );
    }
}
