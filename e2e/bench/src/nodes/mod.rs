//! Measures etcd and the server under test under the traffic that Kubernetes sends for N nodes.
//!
//! `model` says what is due when, and `samples`, `template` and `objects` give it real bytes.
//! `measure` makes a run out of `fill`, `traffic`, `watches` and `ledger`, and `verdict` judges it.
//! This file runs the rows; `ladder` searches for the highest N, and `chart` draws that search.
//!
//! Promises: the stores alternate, each time on new data, and get the same requests. A round in
//! which a run is void counts as an attempt, but its figures are only printed.

mod chart;
mod fill;
mod ladder;
mod ledger;
mod made_up;
mod measure;
mod model;
mod objects;
mod samples;
mod template;
mod traffic;
mod verdict;
mod watches;

use std::path::PathBuf;

use anyhow::{Result, ensure};
use ballast_e2e::host::tools;
use ballast_e2e::markdown::wrap;
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::store_server::Program;
use clap::{ValueEnum, value_parser};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use self::measure::{Chore, Outcome, Plan};
use self::model::{Lives, Profile, READY};
use self::samples::Samples;
use self::verdict::{Verdict, tally};
use crate::table::{Results, Table, figure, render};
use crate::{documents, machine, page, page_cache};

/// With this much measured time, the short form takes about ten minutes.
const SHORT_SECONDS: u64 = 120;

/// Arguments of `ballast-bench bench-nodes`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run only these rows. By default all run but `large` and the ladders.
    #[arg(long, value_delimiter = ',')]
    rows: Vec<Row>,
    /// The short form, of ten minutes: one round of the row `one`, measured for two minutes.
    #[arg(long, conflicts_with_all = ["rows", "rounds", "seconds"])]
    short: bool,
    /// Rounds of each row; by default 3. `large` and the ladders run once.
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    rounds: Option<u64>,
    /// The size, in place of each row's own: nodes, control planes for `tenants`, pods for etcd's
    /// scenario, and the first step of a ladder.
    #[arg(long, value_parser = value_parser!(u64).range(1..=1_000_000))]
    nodes: Option<u64>,
    /// The measured time, in place of each row's own. The store is filled with twice as much
    /// history, and compacts half of it.
    #[arg(long, value_parser = value_parser!(u64).range(4..=3_600))]
    seconds: Option<u64>,
    /// Divides the lives of pods and Events: the same rates on less data, for a shorter fill.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=100))]
    divide: u64,
    /// Multiplies the lives of pods: the same rates on more data.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=10))]
    stretch: u64,
    /// Decides when each request is due, and the objects' contents.
    #[arg(long, default_value_t = 1)]
    seed: u64,
    /// Compare with this build of the server instead of etcd.
    #[arg(long)]
    other: Option<PathBuf>,
    /// Run only the server under test.
    #[arg(long, conflicts_with = "other")]
    alone: bool,
    /// An extra flag for the server under test, and for `--other`; may be repeated.
    #[arg(long, allow_hyphen_values = true)]
    flag: Vec<String>,
    /// The folder in which the ladders keep their steps and charts; by default in the cache.
    #[arg(long)]
    state: Option<PathBuf>,
    /// Replace the rows' sections in this Markdown page, and put the ladders' charts beside it.
    #[arg(long, conflicts_with_all = ["other", "alone", "short", "divide"])]
    write: Option<PathBuf>,
    /// The title of the section, to keep a second size of one row; by default the row's name.
    #[arg(long)]
    section: Option<String>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Row {
    /// Three members, `busy` at 2,000 nodes.
    Three,
    /// Three members, `busy` at 1,000 nodes, that restart one by one.
    RollingRestart,
    /// Three members without clients.
    Rest,
    /// One member, `busy` at 5,000 nodes.
    One,
    /// One member, `heartbeat` at 20,000 nodes.
    Heartbeat,
    /// As `one`, with random values.
    Random,
    /// One member, 1,000 idle control planes.
    Tenants,
    /// etcd's own scenario on one member: 600 updates a second of 10,000 pods.
    UpdatesOne,
    /// The same on three members.
    UpdatesThree,
    /// As `one`, with pods of 100 KB and without etcd.
    Large,
    /// The most nodes that one member carries in `heartbeat`.
    LadderHeartbeat,
    /// The most nodes that one member carries in `busy`.
    LadderBusy,
}

impl Row {
    fn name(self) -> String {
        self.to_possible_value()
            .map_or_default(|value| value.get_name().to_owned())
    }

    fn is_ladder(self) -> bool {
        matches!(self, Self::LadderHeartbeat | Self::LadderBusy)
    }

    fn plan(self, args: &Args) -> Plan {
        let (profile, size, members, seconds) = match self {
            Self::Three => (Profile::Busy, 2_000, 3, 300),
            Self::RollingRestart => (Profile::Busy, 1_000, 3, 60),
            Self::Rest => (Profile::Rest, 0, 3, 100),
            Self::One => (
                Profile::Busy,
                5_000,
                1,
                if args.short { SHORT_SECONDS } else { 300 },
            ),
            Self::Heartbeat | Self::LadderHeartbeat => (Profile::Heartbeat, 20_000, 1, 300),
            Self::Random => (Profile::Random, 5_000, 1, 300),
            Self::Tenants => (Profile::Tenants, 1_000, 1, 300),
            Self::UpdatesOne => (Profile::Updates, 10_000, 1, 150),
            Self::UpdatesThree => (Profile::Updates, 10_000, 3, 150),
            Self::Large => (Profile::Large, 5_000, 1, 300),
            Self::LadderBusy => (Profile::Busy, 2_500, 1, 300),
        };
        Plan {
            profile,
            size: args.nodes.unwrap_or(size),
            members,
            seconds: args.seconds.unwrap_or(seconds),
            chore: match self {
                Self::RollingRestart => Chore::RollingRestart,
                _ => Chore::Compaction,
            },
            lives: Lives {
                divide: args.divide,
                stretch: args.stretch,
            },
            seed: args.seed,
        }
    }
}

/// What all rows share.
struct Bench<'a> {
    args: &'a Args,
    /// etcd or the other build, and the server under test.
    programs: [Program; 2],
    samples: Samples,
    /// A space, and a sentence that describes the programs and the machine.
    conditions: String,
}

/// A row's section of the page, and what makes the command fail.
struct Report {
    text: String,
    /// Without results, the page keeps its section.
    has_results: bool,
    problems: Vec<String>,
}

/// Runs the selected rows and prints their results.
pub(crate) fn run(args: &Args) -> Result<()> {
    let rows: Vec<Row> = if args.short {
        vec![Row::One]
    } else if args.rows.is_empty() {
        let all = Row::value_variants().iter().copied();
        all.filter(|row| !row.is_ladder() && *row != Row::Large)
            .collect()
    } else {
        args.rows.clone()
    };
    ensure!(
        !args.alone || !rows.iter().any(|row| row.is_ladder()),
        "a ladder compares two stores, so it cannot run with --alone"
    );
    ensure!(
        args.section.is_none() || rows.len() == 1,
        "--section titles one row; choose it with --rows"
    );
    let bench = Bench::new(args)?;
    let mut problems = Vec::new();
    for row in rows {
        let report = if row.is_ladder() {
            ladder::run(&bench, row)
        } else {
            Ok(bench.rounds(row))
        }?;
        let title = args.section.clone().unwrap_or_else(|| row.name());
        say(&format!("\n## {title}\n\n{}", report.text));
        if report.has_results {
            page::write(args.write.as_deref(), &title, &report.text)?;
        }
        problems.extend(
            report
                .problems
                .iter()
                .map(|problem| format!("{}, {problem}", row.name())),
        );
    }
    ensure!(problems.is_empty(), "{}", problems.join("\n"));
    Ok(())
}

/// Runs one round of the first selected row. Fails if a run is void, or if the server under test
/// makes a mistake.
pub(crate) fn one_round(args: &Args) -> Result<[Results; 2]> {
    let (bench, row) = (Bench::new(args)?, args.rows[0]);
    let run = |side| {
        let Outcome { results, verdict } = bench.measure(row.plan(args), side, &row.name())?;
        let counts = verdict.void().is_none() && (side == 0 || verdict.faults.is_empty());
        ensure!(counts, "the run of {} {verdict}", bench.name(side));
        Ok(results)
    };
    Ok([run(0)?, run(1)?])
}

/// Sends three members a minute of ordinary traffic, with objects that need no kube-apiserver. The
/// run may miss its bounds.
pub(crate) fn play_ordinary_load(server: &Program) -> Result<()> {
    let plan = Plan {
        profile: Profile::Busy,
        size: 600,
        members: 3,
        seconds: 60,
        chore: Chore::Compaction,
        lives: Lives {
            divide: 10,
            stretch: 1,
        },
        seed: documents::SEED,
    };
    let outcome = measure::measure(plan, server, &[], &made_up::samples())?;
    say(&format!("    the run {}", outcome.verdict));
    Ok(())
}

impl<'a> Bench<'a> {
    fn new(args: &'a Args) -> Result<Self> {
        let ballast = Program::under_test()?;
        let other = args.other.as_deref().map(Program::other).transpose()?;
        tools::ensure(&["etcd"], &Progress::new())?;
        page_cache::prepare();
        if cfg!(debug_assertions) {
            say("This harness is not optimised: expect void runs from about 2,000 nodes on.");
        }
        // Each tenant has a connection.
        let maximum = getrlimit(Resource::Nofile).maximum;
        setrlimit(
            Resource::Nofile,
            Rlimit {
                current: maximum,
                maximum,
            },
        )?;
        let samples = tokio::runtime::Runtime::new()?.block_on(Samples::load())?;
        say(&format!(
            "Values in bytes: Lease {}, node {}, pod {}, large pod {}, Event {}",
            samples.lease.value.len(),
            samples.node.value.len(),
            samples.pod.versions[READY].value.len(),
            samples.large_pod.versions[READY].value.len(),
            samples.pod.events[1].value.len()
        ));
        let baseline = other.map_or_else(Program::etcd, Ok)?;
        let against = if baseline.is_etcd() {
            format!("etcd {}", machine::etcd_version(&baseline)?)
        } else {
            "another build".to_owned()
        };
        let setup = format!(
            "objects of kube-apiserver {}, {against} and {}",
            samples.version,
            machine::describe(&ballast, &args.flag)?
        );
        Ok(Self {
            args,
            programs: [baseline, ballast],
            samples,
            conditions: format!(" Measured with {setup}."),
        })
    }

    /// The name of the baseline (side 0) or of the server under test (side 1).
    fn name(&self, side: usize) -> &str {
        [&self.programs[0].name, "Ballast"][side]
    }

    /// Makes one run and prints its figures.
    fn measure(&self, plan: Plan, side: usize, label: &str) -> Result<Outcome> {
        let program = &self.programs[side];
        let flags = if program.is_etcd() {
            &[][..]
        } else {
            &self.args.flag
        };
        say(&format!("{label}, {}:", self.name(side)));
        let outcome = measure::measure(plan, program, flags, &self.samples)?;
        for (name, samples) in &outcome.results {
            say(&format!("    {name}: {samples}"));
        }
        say(&format!("    the run {}", outcome.verdict));
        Ok(outcome)
    }

    fn rounds(&self, row: Row) -> Report {
        let (args, plan) = (self.args, row.plan(self.args));
        let once = args.short || row == Row::Large;
        let alone = args.alone || (row == Row::Large && args.other.is_none());
        let (mut valid, mut void) = (Table::default(), Table::default());
        let (mut problems, mut attempts) = (Vec::new(), [Vec::new(), Vec::new()]);
        for round in 1..=if once { 1 } else { args.rounds.unwrap_or(3) } {
            let (mut results, mut counts) = ([Results::new(), Results::new()], true);
            for (side, results) in results.iter_mut().enumerate().skip(alone.into()) {
                let run = format!("{} in round {round}", self.name(side));
                match self.measure(plan, side, &format!("{}, round {round}", row.name())) {
                    Ok(Outcome {
                        results: figures,
                        verdict,
                    }) => {
                        *results = figures;
                        counts &= verdict.void().is_none();
                        if side == 1 && !verdict.faults.is_empty() {
                            problems.push(format!("{run} {verdict}"));
                        }
                        attempts[side].push(verdict);
                    }
                    Err(error) => {
                        counts = false;
                        attempts[side].push(Verdict {
                            faults: vec!["the run did not finish".to_owned()],
                            ..Verdict::default()
                        });
                        problems.push(format!("round {round}: {error:#}"));
                    }
                }
            }
            if counts { &mut valid } else { &mut void }
                .rounds
                .push(results);
        }
        let mut text = wrap(&format!(
            "{} for {} s.{}\n\n",
            describe(plan),
            plan.seconds,
            self.conditions
        ));
        let stores = (usize::from(alone)..2).map(|side| {
            let [passed, missed] = tally(attempts[side].iter());
            [self.name(side).to_owned(), passed, missed]
        });
        text += &render(["store", "rounds passed", "missed"], stores);
        if valid.rounds.is_empty() {
            problems.push("no round counts".to_owned());
        } else {
            text += "\n";
            text += &valid.markdown(self.name(0));
        }
        if !void.rounds.is_empty() {
            say(&format!(
                "\nRounds that do not count:\n\n{}",
                void.markdown(self.name(0))
            ));
        }
        Report {
            text,
            has_results: !valid.rounds.is_empty(),
            problems,
        }
    }
}

/// Describes a plan's store and traffic, as the beginning of a sentence.
fn describe(plan: Plan) -> String {
    let store = if plan.members == 1 {
        "One pinned member"
    } else if plan.chore == Chore::RollingRestart {
        "Three members in a rolling restart"
    } else {
        "Three members"
    };
    let size = count(plan.size);
    let traffic = match plan.profile {
        Profile::Rest => "no clients".to_owned(),
        Profile::Heartbeat => format!("`heartbeat` at {size} nodes"),
        Profile::Busy => format!("`busy` at {size} nodes"),
        Profile::Large => format!("`large` at {size} nodes"),
        Profile::Random => format!("`busy` at {size} nodes, with random values,"),
        Profile::Tenants => format!("{size} idle control planes"),
        Profile::Updates => format!("updates of {size} pods"),
    };
    format!("{store} with {traffic}{}", describe_lives(plan.lives))
}

/// Names the flags that change the lives, if any do.
fn describe_lives(Lives { divide, stretch }: Lives) -> String {
    let flags = [("divide", divide), ("stretch", stretch)];
    let set = flags.into_iter().filter(|&(_, factor)| factor > 1);
    set.map(|(flag, factor)| format!(" (`--{flag} {factor}`)"))
        .collect::<Vec<_>>()
        .concat()
}

/// Formats a whole number, with thousands separators.
fn count(number: u64) -> String {
    match number {
        ..1_000 => number.to_string(),
        _ => figure(number as f64),
    }
}
