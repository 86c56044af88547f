//! Names a record's candidate and its mends, and checks that the record allows a release.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};

use super::log::{Event, Log};
use super::{Record, doubts, guides};
use crate::host::paths;
use crate::progress::say;
use crate::suites::list::{Suite, gate};
use crate::suites::sources::{self, is_source};

/// Arguments of `ballast-e2e record`.
#[derive(Debug, clap::Args)]
pub struct Args {
    /// The record.
    file: PathBuf,
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, clap::Subcommand)]
enum Action {
    /// Make the last commit the candidate. Every suite is then due.
    Candidate,
    /// Go on with the last commit. Failed and unsteady suites, and those of changed guides, are
    /// then due.
    Mend {
        /// Also repeat the suites whose names contain this, or one of these with commas between.
        #[arg(long, value_delimiter = ',')]
        repeat: Vec<String>,
    },
    /// Print the results, and fail unless all suites have passed on the last commit's sources.
    Check,
}

pub fn run(args: &Args) -> Result<()> {
    let record = Record::open(&args.file, &paths::repository())?;
    let suites = gate();
    match &args.action {
        Action::Candidate => {
            record.name_candidate()?;
            say(&format!("The candidate is now {}.", record.head));
        }
        Action::Mend { repeat } => {
            let repeated = record.mend(&suites, repeat)?.join(", ");
            say(&format!("These are due on {}: {repeated}.", record.head));
        }
        Action::Check => {
            say(&record.report(&suites)?);
            record.check(&suites)?;
            say("Every suite has passed, and no source has changed since the last mend.");
        }
    }
    Ok(())
}

impl Record {
    pub(super) fn name_candidate(&self) -> Result<()> {
        // This also keeps the line out of a file that is no record.
        self.read()?;
        self.ensure_committed()?;
        let commit = self.head.clone();
        self.append(&Event::Candidate { commit })
    }

    /// Moves the record to the clone's head, and returns the suites that must run again.
    pub(super) fn mend(&self, suites: &[Suite], named: &[String]) -> Result<Vec<String>> {
        for name in named {
            let exists = !name.is_empty() && suites.iter().any(|suite| suite.name.contains(name));
            ensure!(exists, "no suite's name contains {name:?}");
        }
        self.ensure_committed()?;
        let log = self.read()?;
        let changes = self.changes_since(self.commit_in(&log)?)?;
        if let Some(source) = changes.first_source() {
            ensure!(
                !named.is_empty(),
                "{source} has changed, so REPEAT must name the suites that this can affect; \
                 see \"When to run a long suite\" in docs/internals/testing.md"
            );
        }

        let mut due = Vec::new();
        for suite in suites {
            if named.iter().any(|name| suite.name.contains(name))
                || changes.has_guide_of(suite)
                || log.has_new_prospect(suite, &self.sources_of(suite)?)
            {
                due.push(suite);
            }
        }

        // Otherwise the test that has failed could move into a part that is not repeated.
        let goes_with = |suite: &Suite, other: &Suite| {
            other.name == suite.name
                || other.whole_name == suite.whole_name && changes.can_shift_parts()
        };
        let is_repeated = |suite: &&Suite| due.iter().any(|other| goes_with(suite, other));
        let repeated = suites.iter().filter(is_repeated);
        let repeated: Vec<String> = repeated.map(|suite| suite.name.to_owned()).collect();
        ensure!(
            !repeated.is_empty(),
            "no committed source or guide has changed, so there is no mend to record"
        );

        self.append(&Event::Mend {
            commit: self.head.clone(),
            repeat: repeated.clone(),
        })?;
        Ok(repeated)
    }

    pub(super) fn check(&self, suites: &[Suite]) -> Result<()> {
        let log = self.read()?;
        let commit = self.commit_in(&log)?;
        let mut problems = doubts(&log, suites.iter());

        let changes = self.changes_since(commit)?;
        if let Some(source) = changes.first_source() {
            problems.push(format!("{source} has changed since {commit:.8}"));
        }
        for suite in suites.iter().filter(|suite| changes.has_guide_of(suite)) {
            let name = suite.name;
            problems.push(format!("a guide of {name} has changed since {commit:.8}"));
        }

        for file in sources::uncommitted_files(&self.root)? {
            let is_guide = suites.iter().any(|suite| guides::follows(suite, &file));
            if is_source(&file) || self.is_record(&file) || is_guide {
                problems.push(format!("{file} has changes that are not committed"));
            }
        }

        if !problems.is_empty() {
            let problems = problems.join("\n  ");
            bail!("the record does not allow a release:\n  {problems}");
        }
        Ok(())
    }

    fn ensure_committed(&self) -> Result<()> {
        let uncommitted = self.without_record(sources::uncommitted_files(&self.root)?);
        match uncommitted.first_source() {
            Some(source) => bail!("a record takes only commits, so commit {source} first"),
            None => Ok(()),
        }
    }

    /// The commit under test. Other clones lack one that a rebase or a squash has replaced.
    fn commit_in<'a>(&self, log: &'a Log) -> Result<&'a str> {
        let path = self.path.display();
        let commit = log.commit().with_context(|| {
            format!("{path} names no candidate: run `make test-full RECORD={path}`")
        })?;
        ensure!(
            sources::is_in_history(&self.root, commit),
            "the record tests {commit}, which is not in this branch: fetch the whole history, \
             check out the branch that has it, or run `make record-candidate`"
        );
        Ok(commit)
    }
}
