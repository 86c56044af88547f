//! Selects the suites of a run, builds what they need, and prints where the time went.
//!
//! Promises: with `--record`, only the suites that the candidate has yet to pass are run, so
//! several short runs add up to a whole one. Without it, a run keeps nothing but its logs.
//!
//! Not here: the suites themselves (`e2e/tests`, `upstream`).

mod list;
mod logs;
mod phases;
mod processes;
mod programs;
mod queue;
mod record;
mod runner;
mod sources;
mod stopwatch;

use std::collections::BTreeSet;
use std::num::{NonZeroU32, NonZeroUsize};
use std::path::PathBuf;
use std::process::Command;
use std::time::{Duration, SystemTime};

use anyhow::{Result, ensure};

pub(crate) use self::list::ROUNDS_VARIABLE;
use self::list::{Group, Load, SUITES, Suite, Tier};
use self::phases::Phases;
use self::programs::Programs;
use self::queue::Queue;
use self::record::Record;
pub use self::record::commands as record_commands;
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

/// What to run. By default, the short suites that test the products.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// All of CI's suites, with the lints and the harness's own tests.
    #[arg(long, conflicts_with = "full")]
    ci: bool,
    /// Only the suites of this group.
    #[arg(long)]
    only: Option<Group>,
    /// Only the suites whose name contains this, or one of these with commas between them.
    #[arg(long, value_delimiter = ',')]
    name: Vec<String>,
    /// Only the suite of exactly this name, of any tier.
    #[arg(long, conflicts_with_all = ["ci", "only", "name"])]
    suite: Option<String>,
    /// The suites of the gate, which a release must pass.
    #[arg(long)]
    full: bool,
    /// Start only suites that are expected to end within so many minutes after the build.
    #[arg(long, requires = "record", hide = true)]
    minutes: Option<NonZeroU32>,
    /// Keep the results in this record of a candidate. `.ci/candidate` provides the checkout.
    #[arg(long, requires = "full", hide = true)]
    record: Option<PathBuf>,
    /// How many suites may run at a time. With 1, their output appears as it is written.
    #[arg(long, default_value = "3")]
    jobs: NonZeroUsize,
    /// When the build of this program began, in seconds since 1970.
    #[arg(long, hide = true)]
    started: Option<u64>,
}

impl Args {
    fn selects(&self, suite: &Suite) -> bool {
        if let Some(name) = &self.suite {
            return suite.name == name || suite.whole_name == name;
        }
        let is_in_tier = if self.full {
            suite.is_in_gate()
        } else if self.ci {
            suite.is_in_ci()
        } else {
            suite.tier != Tier::Long && suite.group != Group::Sources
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

    // The gate's clusters run for long, and so should not have a compiler beside them.
    let goes_first = |suite: &Suite| args.full && suite.load() == Load::Processor;
    selected.sort_by_key(|suite| (!goes_first(suite), suite.load()));

    match &args.record {
        Some(path) => run_for_record(args, &selected, &Record::open(path, &paths::repository())?),
        None => run_suites(args, selected, None, |_, _| true),
    }
}

fn run_for_record(args: &Args, selected: &[Suite], record: &Record) -> Result<()> {
    let shipped = paths::target().join("guided/ballast");
    ensure!(
        std::env::var_os("BALLAST_BIN").is_some_and(|server| server == shipped),
        "a record takes only the guided build: run `make test-full RECORD=FILE`"
    );
    record.begin_run()?;

    let times = record.expected_times(selected)?;
    let has_time = |suite: &Suite, elapsed: Duration| {
        let end = elapsed + times[suite.name];
        (args.minutes).is_none_or(|minutes| end.as_secs() <= u64::from(minutes.get()) * 60)
    };
    let mut suites = record.due(selected)?;
    let is_any_due = !suites.is_empty();
    suites.retain(|suite| has_time(suite, Duration::ZERO));
    let is_any_in_time = !suites.is_empty();
    let ran = run_suites(args, suites, Some(record), has_time);

    say(&record.report(selected)?);
    let due = record.due(selected)?;
    match due.iter().max_by_key(|suite| times[suite.name]) {
        Some(longest) => say(&format!(
            "{} of {} suites have yet to pass, and the next run goes on with them. The longest is \
             {}, which needs MINUTES={} or no limit.",
            due.len(),
            selected.len(),
            longest.name,
            times[longest.name].as_secs().div_ceil(60).max(1),
        )),
        None => say("None of these suites is due."),
    }

    ran?;
    ensure!(
        is_any_in_time || !is_any_due,
        "no remaining suite fits into these minutes"
    );
    record.ensure_no_doubt(selected)
}

/// Runs the suites, except those for which `has_time` is false at the time of their turn.
fn run_suites(
    args: &Args,
    suites: Vec<Suite>,
    record: Option<&Record>,
    has_time: impl Fn(&Suite, Duration) -> bool,
) -> Result<()> {
    let started = (args.started).map(|secs| SystemTime::UNIX_EPOCH + Duration::from_secs(secs));
    let phases = Phases::new(started.and_then(|time| time.elapsed().ok()));
    let programs = prepare(&suites, &phases).inspect_err(|_| say(&phases.table()))?;

    interrupt::catch()?;
    let jobs = args.jobs.get().min(suites.len());
    let runner = Runner {
        programs,
        phases,
        record,
        logs: paths::cache()?.join("logs"),
        shows_output_at_once: jobs == 1,
    };
    let start = wait::now();
    let queue = Queue::new(suites, jobs);
    let outcomes = runner.run_all(queue, |suite| has_time(suite, start.elapsed()))?;

    ensure!(!interrupt::has_come(), "interrupted");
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

/// Builds the named suite, and returns the command that runs it.
pub fn command(name: &str) -> Result<Command> {
    let suite = list::named(name)?;
    let mut programs = Programs::new()?;
    programs.build_tests(&[suite])?;
    programs.command(&suite)
}
