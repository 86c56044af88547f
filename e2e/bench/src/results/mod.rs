//! Measures one build beside etcd, and writes the page of results and its charts.
//!
//! Promises: each finished round is saved, so an interrupted command resumes. Rounds of other
//! sources, another profile or another kind of machine are never mixed in. The page changes only
//! when all rounds have finished, and it shows every planned line, whichever store wins.

mod chart;
mod plan;
pub(crate) mod round;

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::{interrupt, paths, tools};
use ballast_e2e::markdown::{self, wrap};
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::store_server::Program;
use ballast_e2e::suites;
use clap::value_parser;
use sha2::{Digest as _, Sha256};

use self::chart::Bar;
use self::plan::{Line, SECTIONS, Shown};
use self::round::{Round, Runner};
use crate::machine;
use crate::table::{Metric, Spread, bold_if, figure, ratio, render};

/// Arguments of `ballast-bench results`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The Markdown page whose measured sections are replaced. The charts are written beside it.
    #[arg(long)]
    write: PathBuf,
    /// The commit from which the server was built.
    #[arg(long)]
    commit: String,
    /// Keeps finished rounds below this folder, for any machine of this kind. They are then told
    /// apart by this clone's sources, from which both programs must have been built.
    #[arg(long)]
    keep: Option<PathBuf>,
    #[arg(long, default_value_t = 3, value_parser = value_parser!(u64).range(1..))]
    rounds: u64,
    /// Divides the requests, the keys and the measured times, to try the command.
    #[arg(long, default_value_t = 1, value_parser = value_parser!(u64).range(1..=100))]
    divide: u64,
}

/// For how long each run of Kubernetes' traffic is measured.
const TRAFFIC_SECONDS: u64 = 120;
const ROLLING_SECONDS: u64 = 60;
const TRAFFIC_SECONDS_MIN: u64 = 4;

/// A line of the page, with its figures.
struct Measured {
    line: &'static Line,
    etcd: Spread,
    ballast: Spread,
}

impl Measured {
    fn of(line: &'static Line, rounds: &[Round]) -> Result<Self> {
        let [etcd, ballast] = [0, 1].map(|side| {
            let value = |round: &Round| round[side].get(line.workload)?.get(line.metric);
            rounds.iter().filter_map(value).collect::<Vec<_>>()
        });
        ensure!(
            ballast.len() == rounds.len() && (etcd.len() == rounds.len() || !line.has_etcd()),
            "a round has no figure for: {}",
            line.label
        );
        Ok(Self {
            line,
            etcd: Spread::of(&etcd),
            ballast: Spread::of(&ballast),
        })
    }

    fn ratio(&self) -> Spread {
        self.ballast.divided_by(&self.etcd)
    }

    fn is_lost(&self) -> bool {
        match self.line.metric {
            Metric::Throughput | Metric::InTime => self.ballast.median < self.etcd.median,
            _ => self.ballast.median > self.etcd.median,
        }
    }

    fn bar(&self, group: &'static str) -> Bar {
        Bar {
            group,
            name: self.line.label,
            ratio: self.ratio(),
        }
    }

    fn cells(&self) -> [String; 4] {
        [
            format!("{} ({})", self.line.label, self.line.metric.unit()),
            self.etcd.cell(figure),
            self.ballast.cell(figure),
            bold_if(self.is_lost(), self.ratio().cell(ratio)),
        ]
    }
}

pub(crate) fn run(args: &Args) -> Result<()> {
    // A mistyped path must not be found only after an hour.
    let opened = fs::File::options().append(true).open(&args.write);
    opened.with_context(|| format!("open {}", args.write.display()))?;
    tools::ensure(&["etcd"], &Progress::new())?;
    let server = Program::under_test()?;
    let setup = format!(
        "etcd {} and {}",
        machine::etcd_version(&Program::etcd()?)?,
        machine::describe(&server, &[])?
    );

    let saved = folder_of_rounds(args, &server, &setup)?;
    fs::create_dir_all(&saved)?;
    say(&format!(
        "Finished rounds are kept in {}. Delete that folder to measure them again.",
        saved.display()
    ));

    let rounds = measure_all(args, &saved)?;
    write_page(&args.write, describe_run(args, &setup), &rounds)
}

fn folder_of_rounds(args: &Args, server: &Program, setup: &str) -> Result<PathBuf> {
    let mut identity = Sha256::new().chain_update(setup);
    let parent = if let Some(parent) = &args.keep {
        // No two trainings count the same, so each machine's guided build has another checksum.
        identity.update(suites::sources_id(&paths::repository())?);
        parent.clone()
    } else {
        identity.update(fs::read(&server.path)?);
        identity.update(fs::read(std::env::current_exe()?)?);
        paths::cache()?.join("bench-results")
    };
    Ok(parent.join(hex::encode(&identity.finalize()[..8])))
}

/// Replaces the measured sections of the page as it is now, and draws the charts.
fn write_page(path: &Path, run: String, rounds: &BTreeMap<&str, Vec<Round>>) -> Result<()> {
    let mut bodies = vec![("The run", run)];
    let mut charted = Vec::new();
    for section in SECTIONS {
        let measured = |line: &'static Line| Measured::of(line, &rounds[line.command]);
        let mut lines = section
            .lines
            .iter()
            .map(measured)
            .collect::<Result<Vec<_>>>()?;
        let table = render(
            ["", "etcd", "Ballast", "ratio"],
            lines.iter().map(Measured::cells),
        );
        bodies.push((section.title, format!("{}\n\n{table}", wrap(section.text))));

        lines.retain(|measured| measured.line.shown >= Shown::Chart);
        let bar = |measured: &Measured| (measured.line.shown, measured.bar(section.title));
        charted.extend(lines.iter().map(bar));
    }

    let all = chart::draw(charted.iter().map(|(_, bar)| bar));
    markdown::update(&path.with_extension("svg"), |_| all.clone())?;
    let overview = chart::draw(overview(&charted));
    markdown::update(&path.with_file_name("overview.svg"), |_| overview.clone())?;
    markdown::update(path, |page| {
        bodies.iter().fold(page.to_owned(), |page, (title, body)| {
            markdown::with_section(&page, title, body)
        })
    })
}

/// The bars that are planned for the README, and the worst of the others. So the worst of all is
/// always among them.
fn overview(charted: &[(Shown, Bar)]) -> impl Iterator<Item = &Bar> {
    let others = charted.iter().filter(|(shown, _)| *shown == Shown::Chart);
    let worst = others
        .map(|(_, bar)| bar)
        .max_by(|one, other| one.ratio.median.total_cmp(&other.ratio.median));

    charted.iter().filter_map(move |(shown, bar)| {
        let is_worst = worst.is_some_and(|worst| worst.name == bar.name);
        (*shown == Shown::Overview || is_worst).then_some(bar)
    })
}

fn describe_run(args: &Args, setup: &str) -> String {
    let scale = match args.divide {
        1 => String::new(),
        divide => format!(" All sizes and times were divided by {divide}."),
    };
    wrap(&format!(
        "These figures are of commit {}, with {setup}. Rounds: {}.{scale} A ratio is bold where \
         etcd is ahead.\n",
        args.commit, args.rounds
    ))
}

/// The rounds of each command. A failure does not keep the other rounds from running.
fn measure_all(args: &Args, saved: &Path) -> Result<BTreeMap<&'static str, Vec<Round>>> {
    let runner = Runner::new()?;
    let mut all: BTreeMap<_, _> = plan::lines()
        .map(|line| (line.command, Vec::new()))
        .collect();

    // A command's rounds lie far apart, so that a slow spell of the machine spoils only one.
    let mut failures = Vec::new();
    for number in 1..=args.rounds {
        for (planned, rounds) in &mut all {
            let command = scaled(planned, args.divide);
            let title = format!("Round {number} of {}: {command}", args.rounds);
            let file = saved.join(format!("{}.{number}.json", command.replace(' ', "_")));
            if let Ok(round) = load(&file, planned) {
                say(&format!("{title} (measured earlier)"));
                rounds.push(round);
                continue;
            }

            say(&title);
            match runner
                .measure(&command, &file)
                .and_then(|()| load(&file, planned))
            {
                Ok(round) => rounds.push(round),
                Err(error) => failures.push(format!("{title}: {error:#}")),
            }
            ensure!(
                !interrupt::has_come(),
                "the run was interrupted; the same command resumes it"
            );
        }
    }

    ensure!(
        failures.is_empty(),
        "these rounds failed, and the next run repeats only them:\n{}",
        failures.join("\n")
    );
    Ok(all)
}

fn scaled(command: &str, divide: u64) -> String {
    if command.starts_with("bench-nodes") {
        let whole = match command {
            plan::ROLLING => ROLLING_SECONDS,
            _ => TRAFFIC_SECONDS,
        };
        let seconds = (whole / divide).max(TRAFFIC_SECONDS_MIN);
        return format!("{command} --divide {divide} --seconds {seconds}");
    }
    format!("{command} --divide {divide}")
}

/// Reads a saved round of the `planned` command. Fails if it was cut short or lacks a figure.
fn load(file: &Path, planned: &str) -> Result<Round> {
    let round = serde_json::from_slice(&fs::read(file)?)?;
    for line in plan::lines().filter(|line| line.command == planned) {
        Measured::of(line, std::slice::from_ref(&round))?;
    }
    Ok(round)
}

#[cfg(test)]
mod tests {
    use super::plan::lines;
    use super::round::parse;
    use super::*;
    use crate::table::Samples;

    fn round(line: &Line, values: [f64; 2]) -> Round {
        values.map(|value| [(line.workload.to_owned(), Samples::of(line.metric, value))].into())
    }

    #[test]
    fn every_planned_command_parses_at_any_scale() {
        for (line, divide) in lines().flat_map(|line| [(line, 1), (line, 100)]) {
            assert!(
                parse(&scaled(line.command, divide)).is_ok(),
                "{}",
                line.command
            );
        }
    }

    #[test]
    fn a_higher_figure_is_a_loss_unless_it_is_a_throughput() {
        for (metric, expected) in [
            (Metric::Seconds, "**2.00 (0.75 - 5.00)**"),
            (Metric::Throughput, "2.00 (0.75 - 5.00)"),
        ] {
            let line = lines().find(|line| line.metric == metric).unwrap();
            let rounds = [[1.0, 4.0], [2.0, 3.0], [4.0, 5.0]].map(|values| round(line, values));
            assert_eq!(Measured::of(line, &rounds).unwrap().cells()[3], expected);
            assert!(Measured::of(line, &[Round::default()]).is_err());
        }
    }

    #[test]
    fn the_overview_has_eight_bars_and_the_worst_among_them() {
        let charted = || lines().filter(|line| line.shown >= Shown::Chart);
        for worst in charted() {
            let bar = |line: &'static Line| {
                let cost = if line.label == worst.label { 3.0 } else { 1.0 };
                let measured = Measured::of(line, &[round(line, [2.0, cost])]).unwrap();
                (line.shown, measured.bar(""))
            };
            let bars: Vec<_> = charted().map(bar).collect();
            let names: Vec<_> = overview(&bars).map(|bar| bar.name).collect();
            assert!(
                names.len() == 8 && names.contains(&worst.label),
                "{names:?}"
            );
        }
    }

    #[test]
    fn only_a_round_that_was_saved_whole_is_not_measured_again() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let line = lines()
            .find(|line| line.workload == "watch-latency")
            .unwrap();
        let is_kept = |bytes: &[u8]| {
            fs::write(&file, bytes).unwrap();
            load(file.path(), line.command).is_ok()
        };

        let whole = serde_json::to_vec(&round(line, [1.0, 7.0])).unwrap();
        assert!(is_kept(&whole));
        assert!(!is_kept(&whole[..whole.len() - 1]));

        for side in [0, 1] {
            let mut partial = round(line, [1.0, 7.0]);
            partial[side].clear();
            assert!(!is_kept(&serde_json::to_vec(&partial).unwrap()));
        }
    }
}
