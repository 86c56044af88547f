//! Keeps the results of a release candidate in a file that is committed, with one event a line.
//!
//! Promises: the file only grows. It takes only whole suites, which have run on the shipped build
//! of a clean checkout of the recorded commit. A clone that has the file needs nothing else to go
//! on.
//!
//! Not here: the checkout (`.ci/candidate`), and the rules for failures and seeds (`log.rs`).

pub mod commands;
mod guides;
mod log;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{ErrorKind, Write as _};
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use k8s_openapi::jiff::Timestamp;

use self::log::{Event, Log, PASSED, Run};
use super::list::Suite;
use super::runner::Ended;
use super::sources::{self, is_source, tree_id};

pub(super) struct Record {
    path: PathBuf,
    /// The clone whose commits the record names.
    root: PathBuf,
    /// The commit that this clone has checked out.
    head: String,
}

impl Record {
    pub(super) fn open(path: &Path, root: &Path) -> Result<Self> {
        Ok(Self {
            path: path.to_owned(),
            root: root.to_owned(),
            head: sources::head(root)?,
        })
    }

    /// Checks that the clone is what the record wants tested. A new record takes it as its
    /// candidate.
    pub(super) fn begin_run(&self) -> Result<()> {
        let head = &self.head;
        ensure!(
            tree_id(&self.root)? == *head,
            "a record takes only a clean checkout, but the files differ from commit {head}"
        );

        let log = self.read()?;
        let Some(commit) = log.commit() else {
            let commit = head.clone();
            return self.append(&Event::Candidate { commit });
        };
        ensure!(
            commit == head,
            "the record tests commit {commit}, but the checkout has {head}"
        );
        Ok(())
    }

    /// Fails if one of these suites has run, and does not count as passed.
    pub(super) fn ensure_no_doubt(&self, suites: &[Suite]) -> Result<()> {
        let log = self.read()?;
        let has_run = suites.iter().filter(|suite| !log.is_missing(suite));
        let doubts = doubts(&log, has_run);
        ensure!(
            doubts.is_empty(),
            "in the record, {}; finish the pass, commit the mends, and run `make record-mend`",
            doubts.join(", ")
        );
        Ok(())
    }

    fn read(&self) -> Result<Log> {
        let path = self.path.display();
        let text = match fs::read_to_string(&self.path) {
            Ok(text) => text,
            Err(error) if error.kind() == ErrorKind::NotFound => String::new(),
            Err(error) => return Err(error).with_context(|| format!("read {path}")),
        };

        let mut events = Vec::new();
        for (number, line) in (1..).zip(text.trim_start_matches('\u{feff}').lines()) {
            if !line.trim().is_empty() {
                let event = serde_json::from_str(line);
                events.push(event.with_context(|| format!("line {number} of {path} is damaged"))?);
            }
        }
        Ok(Log(events))
    }

    fn append(&self, event: &Event) -> Result<()> {
        // An editor may have dropped the last line break.
        let text = fs::read(&self.path).unwrap_or_default();
        let is_mid_line = text.last().is_some_and(|last| *last != b'\n');
        let line_break = if is_mid_line { "\n" } else { "" };
        let line = format!("{line_break}{}\n", serde_json::to_string(event)?);

        // A single write keeps the lines of concurrent suites apart.
        File::options()
            .create(true)
            .append(true)
            .open(&self.path)
            .and_then(|mut file| file.write_all(line.as_bytes()))
            .with_context(|| format!("write {}", self.path.display()))
    }

    /// The files that differ between `commit` and the clone's head.
    fn changes_since(&self, commit: &str) -> Result<Changes> {
        Ok(self.without_record(sources::changed_files(&self.root, commit, &self.head)?))
    }

    /// A hash of all that can change the suite's result at the clone's head.
    fn sources_of(&self, suite: &Suite) -> Result<String> {
        sources::hash_of_files(&self.root, &self.head, |file| {
            is_source(file) && !self.is_record(file) || guides::follows(suite, file)
        })
    }

    fn without_record(&self, mut files: Vec<String>) -> Changes {
        files.retain(|file| !self.is_record(file));
        Changes(files)
    }

    /// The record may lie in another clone than the one under test, so only its name is known.
    fn is_record(&self, file: &str) -> bool {
        Path::new(file).file_name() == self.path.file_name()
    }
}

struct Changes(Vec<String>);

impl Changes {
    fn first_source(&self) -> Option<&str> {
        let mut files = self.0.iter().map(String::as_str);
        files.find(|file| is_source(file))
    }

    fn has_guide_of(&self, suite: &Suite) -> bool {
        self.0.iter().any(|file| guides::follows(suite, file))
    }

    /// The lists of patches, scenarios and Kubernetes' tests are in the harness.
    fn can_shift_parts(&self) -> bool {
        let is_of_harness = |file: &String| file.starts_with("e2e/") && is_source(file);
        self.0.iter().any(is_of_harness)
    }
}

/// Says of each suite that does not count as passed what it is instead.
fn doubts<'a>(log: &Log, suites: impl Iterator<Item = &'a Suite>) -> Vec<String> {
    let doubt = |suite: &Suite| match log.standing(suite) {
        PASSED => None,
        standing => Some(format!("{} counts as {standing}", suite.name)),
    };
    suites.filter_map(doubt).collect()
}

/// What a run asks of the record.
impl Record {
    /// Those of the suites that have yet to pass, in the order in which they should run.
    pub(super) fn due(&self, suites: &[Suite]) -> Result<Vec<Suite>> {
        let log = self.read()?;
        let mut due = suites.to_vec();
        due.retain(|suite| log.is_missing(suite) || log.has_failed(suite));

        // A second try of a failed suite comes last, or it could use up every run.
        due.sort_by_key(|suite| !log.is_missing(suite));
        Ok(due)
    }

    /// For each suite the length of its last pass, or its timeout if it has never passed.
    pub(super) fn expected_times(&self, suites: &[Suite]) -> Result<BTreeMap<&str, Duration>> {
        let log = self.read()?;
        let with_time = |suite: &Suite| {
            let last_pass = log.runs(suite).into_iter().rfind(|run| run.passed);
            let secs = last_pass.map_or(suite.timeout_secs, |run| run.secs);
            (suite.name, Duration::from_secs(secs))
        };
        Ok(suites.iter().map(with_time).collect())
    }

    /// The seed that the suite must be given, unless it keeps the fixed seeds of its sources.
    pub(super) fn seed(&self, suite: &Suite) -> Result<Option<u64>> {
        Ok(self.read()?.seed(suite))
    }

    pub(super) fn add(&self, ended: &Ended) -> Result<()> {
        let suite = &ended.suite;
        self.append(&Event::Run(Run {
            suite: suite.name.to_owned(),
            parts: suite.part.count,
            passed: ended.passed,
            commit: self.head.clone(),
            sources: self.sources_of(suite)?,
            build: suite.build().to_owned(),
            seed: ended.seed,
            secs: ended.took.as_secs(),
            compiling_secs: ended.compiling.as_secs(),
            ended: format!("{:.0}", Timestamp::now()),
        }))
    }

    /// A Markdown table, whose columns also line up on a terminal.
    pub(super) fn report(&self, suites: &[Suite]) -> Result<String> {
        let row = |[suite, result, commit, build, seed, secs]: [&str; 6]| {
            format!(
                "| {suite:<26} | {result:<8} | {commit:<8.8} | {build:<7} | {seed:>10} | {secs:>7} |\n"
            )
        };
        let row_of_run = |run: &Run, result: &str| {
            let seed = run.seed.map_or("fixed".to_owned(), |seed| seed.to_string());
            let secs = run.secs.to_string();
            row([&run.suite, result, &run.commit, &run.build, &seed, &secs])
        };
        let titles = row(["suite", "result", "commit", "build", "seed", "seconds"]);
        let head = titles + &row([""; 6]).replace(' ', "-");

        let log = self.read()?;
        let commit = log.commit().unwrap_or("no candidate");
        let mut text = format!("# Suites on {commit}\n\n{head}");
        for suite in suites {
            let (name, standing) = (suite.name, log.standing(suite));
            let Some((_, run)) = log.verdict(suite) else {
                text += &row([name, standing, "", "", "", ""]);
                continue;
            };
            text += &row_of_run(run, standing);
        }

        // An unrelated mend can come between a failure and a lucky pass, so these stay in view.
        let mut failures = log.all_runs();
        failures.retain(|run| !run.passed);
        if !failures.is_empty() {
            text += &format!("\n## Every failed run\n\n{head}");
            text.extend(failures.iter().map(|run| row_of_run(run, "failed")));
        }
        Ok(text)
    }
}
