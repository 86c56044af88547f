//! Selects the suites of a run, builds what they need, and prints where the time went.
//!
//! Promises: with `--full`, the suites that passed longest ago run first, and those that passed on
//! the same working tree are left out. So several short runs add up to a whole one. With
//! `--record`, a candidate's record takes the place of this machine's history.
//!
//! Not here: the suites themselves (`e2e/tests`, `upstream`).

mod history;
mod history_file;
mod list;
mod phases;
mod processes;
mod programs;
mod queue;
mod record;
mod results;
mod runner;
mod sources;
mod stopwatch;

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Context as _, Result, ensure};

use self::history_file::HistoryFile;
pub(crate) use self::list::ROUNDS_VARIABLE;
use self::list::{Group, SUITES, Suite, Tier};
use self::phases::Phases;
use self::programs::Programs;
use self::queue::Queue;
use self::record::Record;
pub use self::record::commands as record_commands;
use self::results::{Results, narrowing_variable};
use self::runner::Runner;
pub use self::sources::{sources_id, tree_id};
use crate::host::{interrupt, paths};
use crate::progress::{Progress, say};
use crate::wait;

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
    /// Include the long suites. Those that passed longest ago run first, and those that passed on
    /// this working tree are left out.
    #[arg(long)]
    full: bool,
    /// Start only suites that are expected to end within so many minutes after the build.
    #[arg(long, requires = "full")]
    minutes: Option<NonZeroU32>,
    /// Keep the results in this record of a candidate. `.ci/candidate` provides the checkout.
    #[arg(long, requires = "full", hide = true)]
    record: Option<PathBuf>,
    /// How many suites may run at a time. With 1, their output appears as it is written.
    #[arg(long, default_value = "3")]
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
            return suite.name == name || suite.whole_name == name;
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
    let mut selected = SUITES.to_vec();
    selected.retain(|suite| args.selects(suite));
    ensure!(!selected.is_empty(), "no suite matches");
    selected.sort_by_key(Suite::load);

    let Some(path) = &args.record else {
        return run_selected(args, &selected, &HistoryFile::open()?);
    };
    let record = open_record(path)?;
    run_selected(args, &selected, &record)?;
    record.ensure_no_doubt(&selected)
}

fn open_record(path: &Path) -> Result<Record> {
    let release = paths::target().join("release/ballast");
    ensure!(
        std::env::var_os("BALLAST_BIN").is_some_and(|server| server == release),
        "a record takes only the release build: run `make test-full RECORD=FILE`"
    );
    let record = Record::open(path, &paths::repository())?;
    record.begin_run(narrowing_variable(std::env::vars_os()).as_deref())?;
    Ok(record)
}

fn run_selected(args: &Args, selected: &[Suite], results: &dyn Results) -> Result<()> {
    let started = (args.started).map(|secs| SystemTime::UNIX_EPOCH + Duration::from_secs(secs));
    let phases = Phases::new(started.and_then(|time| time.elapsed().ok()));
    let logs = paths::cache()?.join("logs");
    fs::create_dir_all(&logs).with_context(|| format!("create {}", logs.display()))?;

    let mut suites = if args.full {
        results.due(selected)?
    } else {
        selected.to_vec()
    };
    let expected_times = expected_times(&suites, results)?;
    let has_time = |suite: &Suite, elapsed: Duration| {
        let end = elapsed + expected_times[suite.name];
        (args.minutes).is_none_or(|minutes| end.as_secs() <= u64::from(minutes.get()) * 60)
    };
    let is_any_due = !suites.is_empty();
    suites.retain(|suite| has_time(suite, Duration::ZERO));
    let programs = prepare(&suites, &phases).inspect_err(|_| say(&phases.table()))?;

    interrupt::catch()?;
    let jobs = args.jobs.get().min(suites.len());
    let runner = Runner {
        logs: (jobs > 1).then_some(logs),
        programs,
        phases,
        results,
    };
    let start = wait::now();
    let queue = Queue::new(suites, jobs);
    let outcomes = runner.run_all(queue, |suite| has_time(suite, start.elapsed()))?;

    report(args, results, selected)?;
    ensure!(!interrupt::has_come(), "interrupted");
    ensure!(
        !(is_any_due && outcomes.is_empty()),
        "no remaining suite fits into these minutes"
    );
    runner.summarize(&outcomes)
}

fn expected_times(
    suites: &[Suite],
    results: &dyn Results,
) -> Result<BTreeMap<&'static str, Duration>> {
    let with_time = |suite: &Suite| Ok((suite.name, results.expected_time(suite)?));
    suites.iter().map(with_time).collect()
}

/// Shows where each suite last passed, and what is left for another run.
fn report(args: &Args, results: &dyn Results, selected: &[Suite]) -> Result<()> {
    let table = results.report(selected)?;
    if let Some(path) = &args.report {
        fs::write(path, &table).with_context(|| format!("write {}", path.display()))?;
        say(&format!("report: {}", path.display()));
    }
    if !args.full {
        return Ok(());
    }

    say(&table);
    let due = expected_times(&results.due(selected)?, results)?;
    match due.iter().max_by_key(|(_, time)| **time) {
        Some((longest, time)) => say(&format!(
            "{} of {} suites have yet to pass on this tree, and the next run goes on with them. \
             The longest is {longest}, which needs MINUTES={} or no limit.\n",
            due.len(),
            selected.len(),
            time.as_secs().div_ceil(60).max(1),
        )),
        None => say("None of these suites is due on this tree.\n"),
    }
    Ok(())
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

/// Builds the named suite, and returns the command that runs it.
pub fn command(name: &str) -> Result<Command> {
    let suite = list::named(name)?;
    let mut programs = Programs::new()?;
    programs.build_tests(&[suite])?;
    programs.command(&suite)
}
