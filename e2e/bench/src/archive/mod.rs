//! Measures the archive: what a disaster loses, what archiving costs, and how long a restore takes.
//!
//! ```text
//! outage                 | memory  | overhead | restore | week    one column runs side by side
//! loss, then standby     | objects |          |         |
//! ```
//!
//! Promises: every archive is encrypted, and every value but a Kubernetes object is random. A
//! figure over its bound is a miss. A row that cannot finish, or finds wrong data, fails the run;
//! the other rows still print their figures.

mod costs;
mod disasters;
pub(crate) mod far_bucket;
mod week;
mod writes;

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_e2e::host::tools;
use ballast_e2e::markdown::wrap;
use ballast_e2e::progress::{Progress, say};
use ballast_e2e::servers::buckets::BucketServer;
use ballast_e2e::servers::store_server::Program;
use ballast_e2e::wait;

use crate::table::{Spread, bold_if, figure, render, rounds_passed};
use crate::{machine, page};

/// Arguments of `ballast-bench bench-archive`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Run only these rows.
    #[arg(long, value_delimiter = ',')]
    rows: Vec<Row>,
    /// Divide sizes, rounds, the outage and the rate of puts by this, to try the command.
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    divide: u32,
    /// Write the results to this Markdown page, unless a row fails.
    #[arg(long, conflicts_with_all = ["rows", "divide"])]
    write: Option<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
enum Row {
    Loss,
    Standby,
    Outage,
    Overhead,
    Memory,
    Objects,
    Restore,
    Week,
}

impl Row {
    fn name(self) -> String {
        format!("{self:?}").to_lowercase()
    }
}

/// The stages run one after the other. The two lists of a stage run side by side.
const STAGES: [[&[Row]; 2]; 5] = [
    [&[Row::Outage], &[Row::Loss, Row::Standby]],
    [&[Row::Memory], &[Row::Objects]],
    [&[Row::Overhead], &[]],
    [&[Row::Restore], &[]],
    [&[Row::Week], &[]],
];

/// What the rows share.
struct Bench {
    program: Program,
    minio: PathBuf,
    bucket: BucketServer,
    divide: u32,
}

impl Bench {
    fn scaled(&self, count: u64) -> u64 {
        count.div_ceil(self.divide.into())
    }

    /// The time between two puts: 500 a second.
    fn period(&self) -> Duration {
        Duration::from_millis(2) * self.divide
    }
}

const HEADER: [&str; 6] = [
    "row",
    "figure",
    "result",
    "range",
    "at most",
    "rounds passed",
];
type Line = [String; HEADER.len()];

/// One line of the results.
#[derive(Debug)]
struct Figure {
    what: String,
    /// The figure that counts, and those of the single rounds.
    value: f64,
    rounds: Vec<f64>,
    bound: Option<f64>,
}

impl Figure {
    fn new(what: impl Into<String>, value: f64) -> Self {
        Self {
            what: what.into(),
            value,
            rounds: vec![value],
            bound: None,
        }
    }

    fn worst(what: impl Into<String>, rounds: Vec<f64>) -> Self {
        let figure = Self::new(what, Spread::of(&rounds).max);
        Self { rounds, ..figure }
    }

    fn median(what: impl Into<String>, rounds: Vec<f64>) -> Self {
        let figure = Self::new(what, Spread::of(&rounds).median);
        Self { rounds, ..figure }
    }

    fn at_most(self, bound: f64) -> Self {
        let bound = Some(bound);
        Self { bound, ..self }
    }

    fn line(&self, row: Row) -> Line {
        let Spread { min, max, .. } = Spread::of(&self.rounds);
        let range = (self.rounds.len() > 1).then(|| format!("{} to {}", number(min), number(max)));
        let met = self.bound.is_none_or(|bound| self.value <= bound);
        let [bound, passed] = self.bound.map_or_else(Default::default, |bound| {
            let rounds = self.rounds.iter().map(|&round| round <= bound);
            [bound.to_string(), rounds_passed(rounds)]
        });
        [
            row.name(),
            self.what.clone(),
            bold_if(!met, number(self.value)),
            range.unwrap_or_default(),
            bound,
            passed,
        ]
    }
}

/// Counts get no decimals.
fn number(value: f64) -> String {
    if value.fract() == 0.0 && value.abs() < 100.0 {
        format!("{value:.0}")
    } else {
        figure(value)
    }
}

pub(crate) async fn run(args: &Args) -> Result<()> {
    let program = Program::under_test()?;
    let setup = machine::describe(&program, &[])?;
    let minio = tools::prebuilt::minio(&Progress::new())?;
    let is_chosen = |row: &Row| args.rows.is_empty() || args.rows.contains(row);
    if is_chosen(&Row::Objects) || is_chosen(&Row::Week) {
        // Later, a build would hold up the row beside it.
        tools::ensure(&["etcd", "etcdctl", "kubernetes"], &Progress::new())?;
    }
    let bench = Bench {
        program,
        bucket: BucketServer::s3(&minio)?,
        minio,
        divide: args.divide,
    };
    let in_turn = async |rows: &[Row]| {
        let mut results = Vec::new();
        for &row in rows.iter().filter(|row| is_chosen(row)) {
            results.push((row, Box::pin(measure(&bench, row)).await));
        }
        results
    };
    let mut results = Vec::new();
    for [left, right] in STAGES {
        let (left, right) = tokio::join!(in_turn(left), in_turn(right));
        results.extend(left.into_iter().chain(right));
    }
    results.sort();

    let mut text = wrap(&format!("Measured with {setup}.\n\n"));
    let lines = results.iter().filter_map(|(_, lines)| lines.clone());
    text += &render(HEADER, lines.flatten());
    say(&text);
    let failed = results.iter().filter(|(_, lines)| lines.is_none());
    let failed: Vec<String> = failed.map(|(row, _)| row.name()).collect();
    ensure!(failed.is_empty(), "failed rows: {}", failed.join(", "));
    page::write(args.write.as_deref(), "Results", &text)
}

/// Runs a row, and prints its lines or why it failed.
async fn measure(bench: &Bench, row: Row) -> Option<Vec<Line>> {
    let started = wait::now();
    let figures = match row {
        Row::Loss => disasters::loss(bench).await,
        Row::Standby => disasters::standby(bench).await,
        Row::Outage => disasters::outage(bench).await,
        Row::Overhead => costs::overhead(bench).await,
        Row::Memory => costs::memory(bench).await,
        Row::Objects => costs::objects(bench).await,
        Row::Restore => costs::restore(bench).await,
        Row::Week => Box::pin(week::week(bench)).await,
    };
    let took = format!("{} took {} s", row.name(), started.elapsed().as_secs());
    match figures {
        Ok(figures) => {
            let lines: Vec<Line> = figures.iter().map(|figure| figure.line(row)).collect();
            say(&format!("{took}\n{}", render(HEADER, lines.clone())));
            Some(lines)
        }
        Err(error) => {
            say(&format!("{took} and failed: {error:#}\n"));
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use clap::ValueEnum as _;

    use super::*;

    #[test]
    fn every_row_runs_in_one_stage() {
        let mut staged = STAGES.as_flattened().concat();
        staged.sort();
        assert_eq!(staged, Row::value_variants());
    }

    #[test]
    fn the_worst_round_or_the_median_is_held_against_the_bound() {
        let rounds = vec![7.5, 1.0, 2.0, 3.0];
        assert_eq!(
            (Figure::worst("s", rounds.clone()).at_most(7.0)).line(Row::Loss),
            ["loss", "s", "**7.50**", "1 to 7.50", "7", "**3 of 4**"]
        );
        assert_eq!(
            Figure::median("s", rounds).at_most(2.5).line(Row::Loss),
            ["loss", "s", "2.50", "1 to 7.50", "2.5", "**2 of 4**"]
        );
    }
}
