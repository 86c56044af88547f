//! Runs the tests of a tier, two suites at a time, and prints where the time went.
//!
//! Promises: at most one suite has a Kubernetes at a time, and those that need the whole
//! machine run alone. At its timeout or at Ctrl-C, a suite is killed with its process group and
//! counts as failed. With `--full`, a suite that passed on the same working tree is skipped, so an
//! interrupted run resumes.
//!
//! Not here: the suites themselves (`e2e/tests`, `upstream`).

mod interrupt;
mod list;
mod phases;
mod programs;
mod record;

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::num::NonZeroUsize;
use std::os::unix::process::CommandExt as _;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::sync::Mutex;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, bail, ensure};

use self::list::{Group, ROUNDS_VARIABLE, SUITES, Suite, Tier};
use self::phases::Phases;
use self::programs::Programs;
pub use self::record::tree_id;
use self::record::{Outcome, Record};
use crate::host::paths;
use crate::kubernetes::cluster::Cluster;
use crate::progress::{Progress, say};
use crate::wait;

/// How much of a failed suite's output is repeated at the end of the run.
const REPEATED_LINES: usize = 40;

/// Whether the suite runs in its long form, as in `make test-full`.
pub fn is_long() -> bool {
    std::env::var(ROUNDS_VARIABLE).is_ok_and(|value| value == "long")
}

/// A suite's number of rounds: `short`, `long`, or the number in `BALLAST_ROUNDS`.
pub fn rounds(short: usize, long: usize) -> usize {
    let rounds = match std::env::var(ROUNDS_VARIABLE) {
        Ok(_) if is_long() => long,
        Ok(number) => number.parse().unwrap_or(0),
        Err(_) => short,
    };
    assert!(rounds > 0, "{ROUNDS_VARIABLE} must be `long` or at least 1");
    rounds
}

/// What to run. By default, the suites of CI that test the products.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// Only this tier, with its lints and the harness's own tests.
    #[arg(long, conflicts_with = "full")]
    tier: Option<Tier>,
    /// Only the suites of this group.
    #[arg(long)]
    only: Option<Group>,
    /// Only the suites whose name contains this, or one of these with commas between them.
    #[arg(long, value_delimiter = ',')]
    name: Vec<String>,
    /// Only the suite of exactly this name, of any tier.
    #[arg(long, conflicts_with_all = ["tier", "only", "name"])]
    suite: Option<String>,
    /// Include the long suites, and skip suites that already passed on this working tree.
    #[arg(long)]
    full: bool,
    /// How many suites run at a time. With 1, their output appears as it is written.
    #[arg(long, default_value = "2")]
    jobs: NonZeroUsize,
    /// Write the results to this file, as Markdown.
    #[arg(long)]
    report: Option<PathBuf>,
    /// When the build of this program began, in seconds since 1970.
    #[arg(long, hide = true)]
    started: Option<u64>,
}

impl Args {
    fn selects(&self, suite: &Suite) -> bool {
        if let Some(name) = &self.suite {
            return suite.name == name;
        }
        let is_in_tier = match self.tier {
            Some(tier) => suite.tier == tier,
            None => self.full || suite.group != Group::Sources && suite.tier != Tier::Long,
        };
        is_in_tier
            && self.only.is_none_or(|group| group == suite.group)
            && (self.name.is_empty() || self.name.iter().any(|name| suite.name.contains(name)))
    }
}

/// Builds what the selected suites need, runs them, and ends with `N passed, N failed`.
pub fn run(args: &Args) -> Result<()> {
    let started = (args.started).map(|secs| SystemTime::UNIX_EPOCH + Duration::from_secs(secs));
    let phases = Phases::new(started.and_then(|time| time.elapsed().ok()));
    let mut suites: Vec<Suite> = SUITES.iter().filter(|s| args.selects(s)).copied().collect();
    ensure!(!suites.is_empty(), "no suite matches");
    let logs = paths::cache()?.join("logs");
    fs::create_dir_all(&logs).with_context(|| format!("create {}", logs.display()))?;
    let (record, tree) = (Record::open()?, tree_id(&paths::repository())?);
    let mut outcomes = record.read()?;
    outcomes.retain(|o| {
        args.full && o.passed && o.tree == tree && suites.iter().any(|s| s.name == o.suite)
    });
    for outcome in &outcomes {
        say(&format!("== {}: passed before on this tree", outcome.suite));
        suites.retain(|suite| suite.name != outcome.suite);
    }

    let programs = prepare(&suites, &phases).inspect_err(|_| say(&phases.table()))?;
    interrupt::catch()?;
    let jobs = args.jobs.get().min(suites.len());
    let runner = Runner {
        logs: (jobs > 1).then_some(logs),
        programs,
        phases,
        record,
        tree,
    };
    let (alone, together) = suites.iter().partition(|suite| suite.runs_alone());
    outcomes.extend(runner.run_all(together, jobs)?);
    outcomes.extend(runner.run_all(alone, 1)?);
    ensure!(!interrupt::has_come(), "interrupted");

    if let Some(path) = &args.report {
        fs::write(path, record::report(&runner.tree, &outcomes))
            .with_context(|| format!("write {}", path.display()))?;
        say(&format!("report: {}", path.display()));
    }
    runner.summarize(&outcomes)
}

/// Compiles the Rust programs while the tools are downloaded and built.
fn prepare(suites: &[Suite], phases: &Phases) -> Result<Programs> {
    let mut programs = Programs::new()?;
    let groups: BTreeSet<Group> = suites.iter().map(|suite| suite.group).collect();
    let groups: Vec<Group> = groups
        .into_iter()
        .filter(|g| *g != Group::Sources)
        .collect();
    std::thread::scope(|scope| {
        let tools = scope.spawn(|| {
            groups.iter().try_for_each(|group| {
                let title = format!("tools: {group:?}").to_lowercase();
                phases.time(&title, || group.prepare(&Progress::new()))
            })
        });
        if std::env::var_os("BALLAST_BIN").is_none() && !groups.is_empty() {
            phases.time("build: the products", || programs.build_products())?;
        }
        phases.time("build: the tests", || programs.build_tests(suites))?;
        tools.join().expect("preparing tools does not panic")
    })?;
    Ok(programs)
}

struct Runner {
    programs: Programs,
    phases: Phases,
    record: Record,
    tree: String,
    /// Where output is held until its suite ends, so that two suites do not mix their lines.
    logs: Option<PathBuf>,
}

impl Runner {
    fn run_all(&self, suites: Vec<&Suite>, jobs: usize) -> Result<Vec<Outcome>> {
        let queue = Mutex::new(suites);
        let work = |job: usize| -> Result<Vec<Outcome>> {
            let next = || take_next(&mut queue.lock().expect("no holder panics"), job);
            let suites = std::iter::from_fn(next).take_while(|_| !interrupt::has_come());
            suites.map(|suite| self.run_one(suite)).collect()
        };
        std::thread::scope(|scope| {
            let jobs: Vec<_> = (0..jobs).map(|n| scope.spawn(move || work(n))).collect();
            let done = jobs
                .into_iter()
                .map(|job| job.join().expect("no job panics"));
            Ok(done.collect::<Result<Vec<_>>>()?.concat())
        })
    }

    fn log_of(&self, suite: &str) -> Option<PathBuf> {
        Some(self.logs.as_ref()?.join(format!("{suite}.log")))
    }

    fn run_one(&self, suite: &Suite) -> Result<Outcome> {
        let (name, log) = (suite.name, self.log_of(suite.name));
        let output = log.as_ref().map(File::create).transpose()?;
        match &log {
            Some(path) => say(&format!("== {name} has started: {}", path.display())),
            None => say(&format!("== {name}")),
        }
        let start = wait::now();
        let result = self.phases.time(name, || {
            let mut command = self.programs.command(suite)?;
            if let Some(file) = output {
                command.stdout(file.try_clone()?).stderr(file);
            }
            run_to_end(suite, command)
        });
        let secs = start.elapsed().as_secs();
        let verdict = match &result {
            Ok(()) => "passed".to_owned(),
            Err(error) => format!("FAILED ({error:#})"),
        };
        let output = log.map(fs::read).transpose()?.unwrap_or_default();
        let output = String::from_utf8_lossy(&output);
        say(&format!("{output}== {name} {verdict} in {secs} s"));
        let outcome = Outcome {
            suite: name.to_owned(),
            passed: result.is_ok(),
            secs,
            tree: self.tree.clone(),
        };
        self.record.add(&outcome)?;
        Ok(outcome)
    }

    fn summarize(&self, outcomes: &[Outcome]) -> Result<()> {
        let failed = outcomes.iter().filter(|outcome| !outcome.passed);
        let failed: Vec<&str> = failed.map(|outcome| outcome.suite.as_str()).collect();
        say(&self.phases.table());
        for path in failed.iter().filter_map(|name| self.log_of(name)) {
            let output = String::from_utf8_lossy(&fs::read(&path)?).into_owned();
            let lines: Vec<&str> = output.lines().collect();
            let end = lines[lines.len().saturating_sub(REPEATED_LINES)..].join("\n");
            say(&format!("== the end of {}\n{end}", path.display()));
        }
        let passed = outcomes.len() - failed.len();
        say(&format!("suites: {passed} passed, {} failed", failed.len()));
        ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
        Ok(())
    }
}

/// Only the first job takes the suites that start a Kubernetes, and it takes them first.
fn take_next<'a>(queue: &mut Vec<&'a Suite>, job: usize) -> Option<&'a Suite> {
    let find = |wanted| (queue.iter()).position(|suite| suite.group.starts_kubernetes() == wanted);
    let index = find(job == 0).or_else(|| find(false))?;
    Some(queue.remove(index))
}

fn run_to_end(suite: &Suite, mut command: Command) -> Result<()> {
    let mut child = command.stdin(Stdio::null()).process_group(0).spawn()?;
    let deadline = wait::now() + Duration::from_secs(suite.timeout_secs);
    while wait::now() < deadline && !interrupt::has_come() {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "{status}");
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(100));
    }
    let group = rustix::process::Pid::from_child(&child);
    rustix::process::kill_process_group(group, rustix::process::Signal::KILL)?;
    child.wait()?;
    if suite.group.starts_kubernetes() {
        remove_clusters();
    }
    ensure!(!interrupt::has_come(), "interrupted");
    bail!("timed out")
}

/// Removes the cluster of a killed suite, which would otherwise slow down the following suites.
fn remove_clusters() {
    let names = "objects history compaction members pods operator scenarios tutorial conformance";
    for name in names.split(' ') {
        if let Err(error) = Cluster::down_by_name(name) {
            say(&format!("failed to remove cluster {name}: {error:#}"));
        }
    }
}

/// Builds the named suite, and returns the command that runs it.
pub fn command(name: &str) -> Result<Command> {
    let suite = SUITES.iter().find(|suite| suite.name == name);
    let suite = suite.with_context(|| format!("no suite is named {name}"))?;
    let mut programs = Programs::new()?;
    programs.build_tests(&[*suite])?;
    programs.command(suite)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_first_job_gets_a_kubernetes_and_then_helps_with_the_rest() {
        let suite = |name| SUITES.iter().find(|suite| suite.name == name).unwrap();
        let mut queue = ["wire_tls", "chart", "kube_pods", "diff_kv"]
            .map(suite)
            .to_vec();
        let mut take = |job| take_next(&mut queue, job).map(|suite| suite.name);
        assert_eq!(take(0), Some("chart"));
        assert_eq!(take(1), Some("wire_tls"));
        assert_eq!(take(0), Some("kube_pods"));
        assert_eq!(take(0), Some("diff_kv"));
        assert!(take_next(&mut vec![suite("chart")], 1).is_none());
    }
}
