//! Searches for the most nodes that one member of each store carries.
//!
//! The size doubles until etcd fails, and is then bisected twice. Ballast runs at the highest size
//! that etcd passed, at twice that and at four times that, until it fails.
//!
//! Promises: each step is saved at once, under its program's checksum and its settings. Running the
//! ladder again makes only the missing and the void steps, so a new Ballast keeps etcd's.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use ballast_e2e::host::paths;
use ballast_e2e::markdown::wrap;
use ballast_e2e::progress::say;
use sha2::{Digest as _, Sha256};

use super::measure::Plan;
use super::verdict::{P99_MAX, SLOWEST_MAX, Verdict, tally};
use super::{Bench, Report, Row, chart, count, describe_lives};
use crate::table::{figure, render};

const BISECTIONS: usize = 2;
/// If the first size fails, it is halved at most this often.
const HALVINGS: usize = 3;
const FACTORS: [u64; 3] = [1, 2, 4];
/// The stricter bound on p99 that is reported too, in milliseconds.
const P99_STRICT: f64 = 25.0;

/// One store's runs, by nodes.
pub(super) type Steps = BTreeMap<u64, Verdict>;

/// Runs the baseline's steps, and returns the highest size that passed. `passes` returns `None`
/// for a run that shows nothing, which ends the search.
fn search(first: u64, mut passes: impl FnMut(u64) -> Option<bool>) -> Option<u64> {
    let (mut passed, mut failed) = (None, None);
    let (mut size, mut halvings, mut bisections) = (first, 0, 0);
    while let Some(pass) = passes(size) {
        *if pass { &mut passed } else { &mut failed } = Some(size);
        size = match (passed, failed) {
            (Some(low), None) => 2 * low,
            (None, Some(high)) if halvings < HALVINGS && high > 1 => {
                halvings += 1;
                high / 2
            }
            (Some(low), Some(high)) if bisections < BISECTIONS && high - low > 1 => {
                bisections += 1;
                low.midpoint(high)
            }
            _ => break,
        };
    }
    passed
}

/// One store's ladder.
struct Climb<'a> {
    bench: &'a Bench<'a>,
    plan: Plan,
    side: usize,
    file: PathBuf,
    saved: Steps,
    /// The steps of this ladder; one that began at another size may have saved others.
    steps: Steps,
    /// Why a step showed nothing.
    stopped: Option<String>,
}

impl<'a> Climb<'a> {
    fn open(bench: &'a Bench<'a>, row: Row, side: usize, folder: &Path) -> Result<Self> {
        let (plan, program) = (row.plan(bench.args), &bench.programs[side]);
        let flags = if program.is_etcd() {
            &[][..]
        } else {
            &bench.args.flag
        };
        let checksum = crc32c::crc32c(&std::fs::read(&program.path)?);
        let settings = (checksum, flags, plan.seconds, plan.lives, plan.seed);
        let hash = hex::encode(&Sha256::digest(format!("{settings:?}"))[..8]);
        let file = folder.join(format!("{}-{}-{hash}.json", row.name(), program.name));
        let saved = if file.exists() {
            serde_json::from_slice(&std::fs::read(&file)?)
                .with_context(|| format!("{} is damaged; delete it", file.display()))?
        } else {
            Steps::new()
        };
        Ok(Self {
            bench,
            plan,
            side,
            file,
            saved,
            steps: Steps::new(),
            stopped: None,
        })
    }

    fn passes(&mut self, size: u64) -> Option<bool> {
        match self.step(size) {
            Ok(verdict) => {
                let passes = verdict.passes(P99_MAX);
                self.steps.insert(size, verdict);
                Some(passes)
            }
            Err(error) => {
                self.stopped = Some(format!("{} nodes show nothing: {error:#}", count(size)));
                None
            }
        }
    }

    fn step(&mut self, size: u64) -> Result<Verdict> {
        let mut earlier = Vec::new();
        if let Some(mut last) = self.saved.get(&size).cloned() {
            if last.void().is_none() {
                return Ok(last);
            }
            earlier = std::mem::take(&mut last.earlier);
            earlier.push(last);
        }
        let (plan, label) = (Plan { size, ..self.plan }, format!("{size} nodes"));
        let verdict = Verdict {
            earlier,
            ..self.bench.measure(plan, self.side, &label)?.verdict
        };
        self.saved.insert(size, verdict.clone());
        let new = self.file.with_extension("new");
        std::fs::write(&new, serde_json::to_vec_pretty(&self.saved)?)?;
        std::fs::rename(new, &self.file)?;
        if let Some(reason) = verdict.void() {
            anyhow::bail!(reason);
        }
        Ok(verdict)
    }

    /// A line of the summary: the highest sizes at both bounds, and what ended the ladder.
    fn summary(&self) -> [String; 4] {
        let [loose, strict] = [P99_MAX, P99_STRICT].map(|bound| {
            let highest = self
                .steps
                .iter()
                .rfind(|(_, verdict)| verdict.passes(bound));
            highest.map_or_else(|| "none".to_owned(), |(&size, _)| count(size))
        });
        let failure = self
            .steps
            .iter()
            .find(|(_, verdict)| !verdict.passes(P99_MAX));
        let end = match (&self.stopped, failure) {
            (Some(reason), _) => reason.clone(),
            (None, Some((&size, _))) => format!("a miss at {} nodes", count(size)),
            (None, None) if self.steps.is_empty() => "it has not run".to_owned(),
            (None, None) => "its last step".to_owned(),
        };
        [self.bench.name(self.side).to_owned(), loose, strict, end]
    }

    /// A line for each step.
    fn lines(&self) -> impl Iterator<Item = [String; 8]> {
        self.steps.iter().map(|(&size, verdict)| {
            let [writes, reads, events] = verdict.p99.map(figure);
            let [passed, missed] = tally(verdict.earlier.iter().chain([verdict]));
            let slowest = (verdict.slowest > SLOWEST_MAX).then(|| figure(verdict.slowest));
            [
                self.bench.name(self.side).to_owned(),
                count(size),
                writes,
                reads,
                events,
                slowest.unwrap_or_default(),
                passed,
                missed,
            ]
        })
    }
}

/// Makes the missing steps of a ladder, and draws it.
pub(super) fn run(bench: &Bench<'_>, row: Row) -> Result<Report> {
    let folder = match &bench.args.state {
        Some(folder) => folder.clone(),
        None => paths::cache()?.join("bench-nodes"),
    };
    std::fs::create_dir_all(&folder)?;
    let mut theirs = Climb::open(bench, row, 0, &folder)?;
    let mut ours = Climb::open(bench, row, 1, &folder)?;
    let plan = theirs.plan;
    let mut problems = Vec::new();
    if let Some(highest) = search(plan.size, |size| theirs.passes(size)) {
        for factor in FACTORS {
            if ours.passes(factor * highest) != Some(true) {
                break;
            }
        }
    } else {
        problems.push(format!(
            "{} passed no size; begin lower, with --nodes",
            bench.name(0)
        ));
    }
    let image = format!("nodes-{}.svg", row.name());
    let mut text = wrap(&format!(
        "One pinned member for {} s at each size{}.{}\n\n",
        plan.seconds,
        describe_lives(plan.lives),
        bench.conditions
    ));
    let summary = [
        "store",
        "most nodes at 100 ms",
        "at 25 ms",
        "what ended the ladder",
    ];
    let steps = [
        "store",
        "nodes",
        "p99 of writes (ms)",
        "of reads",
        "of events",
        "slowest, if over 1 s",
        "rounds passed",
        "missed",
    ];
    text += &format!(
        "![The highest p99 against the number of nodes]({image})\n\n{}\n{}",
        render(summary, [theirs.summary(), ours.summary()]),
        render(steps, theirs.lines().chain(ours.lines()))
    );
    let lines = [&theirs, &ours].map(|climb| (bench.name(climb.side), &climb.steps));
    if problems.is_empty() {
        let beside_page = bench
            .args
            .write
            .as_ref()
            .map(|page| page.with_file_name(&image));
        let path = beside_page.unwrap_or_else(|| folder.join(&image));
        let title = format!("One member, {}", row.name().trim_start_matches("ladder-"));
        std::fs::write(&path, chart::draw(&title, lines))?;
        say(&format!("The chart is {}", path.display()));
    }
    Ok(Report {
        text,
        has_results: problems.is_empty(),
        problems,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The sizes tried and the result, for a store that carries `limit` nodes and a generator that
    /// plays `playable`.
    fn climb(first: u64, limit: u64, playable: u64) -> (Vec<u64>, Option<u64>) {
        let mut tried = Vec::new();
        let highest = search(first, |size| {
            tried.push(size);
            (size <= playable).then_some(size <= limit)
        });
        (tried, highest)
    }

    #[test]
    fn the_size_doubles_until_it_fails_and_is_bisected_twice() {
        let tried = vec![1_000, 2_000, 4_000, 8_000, 6_000, 5_000];
        assert_eq!(climb(1_000, 5_500, u64::MAX), (tried, Some(5_000)));
    }

    #[test]
    fn a_first_size_that_fails_is_halved_but_not_for_ever() {
        let tried = vec![1_000, 500, 250, 375, 312];
        assert_eq!(climb(1_000, 300, u64::MAX), (tried, Some(250)));
        assert_eq!(
            climb(1_000, 0, u64::MAX),
            (vec![1_000, 500, 250, 125], None)
        );
    }

    #[test]
    fn a_void_run_ends_the_search_and_is_no_failure() {
        assert_eq!(
            climb(1_000, 9_000, 3_000),
            (vec![1_000, 2_000, 4_000], Some(2_000))
        );
    }
}
