//! Defines the lines of a record, and works out from them where each suite stands.
//!
//! Promises: a failure stays until its own seed passes. A pass of that seed counts only if the
//! suite's sources have changed since the failure; otherwise the suite is unsteady.
//!
//! Not here: files and Git (`mod.rs`).

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};

use crate::suites::list::{Suite, Tier};

/// One line of a record. `.ci/candidate` reads the commit of the last line that is not a run.
#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "lowercase")]
pub(super) enum Event {
    /// From here on this commit is tested, and every suite is due.
    Candidate {
        commit: String,
    },
    /// From here on this commit is tested, and the listed suites are due again.
    Mend {
        commit: String,
        repeat: Vec<String>,
    },
    Run(Run),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Run {
    pub suite: String,
    pub result: Verdict,
    pub commit: String,
    pub build: String,
    /// CI's suites have none, because they keep the fixed seeds of their sources.
    pub seed: Option<u64>,
    pub secs: u64,
    /// The part of `secs` in which the suite ran a compiler.
    pub compiling_secs: u64,
    pub ended: String,
}

/// From the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(super) enum Verdict {
    Passed,
    /// The same seed has failed and then passed, on the same sources.
    Unsteady,
    Failed,
}

/// The events of a record, the oldest first.
pub(super) struct Log(pub Vec<Event>);

impl Log {
    /// The commit from which the seeds follow.
    pub(super) fn candidate(&self) -> Option<&str> {
        self.0.iter().rev().find_map(|event| match event {
            Event::Candidate { commit } => Some(commit.as_str()),
            Event::Mend { .. } | Event::Run(_) => None,
        })
    }

    /// The commit under test: the candidate, or its last mend.
    pub(super) fn commit(&self) -> Option<&str> {
        self.0.iter().rev().find_map(|event| match event {
            Event::Candidate { commit } | Event::Mend { commit, .. } => Some(commit.as_str()),
            Event::Run(_) => None,
        })
    }

    pub(super) fn runs(&self, suite: &Suite) -> impl DoubleEndedIterator<Item = &Run> {
        let name = suite.name;
        self.0.iter().filter_map(move |event| match event {
            Event::Run(run) if run.suite == name => Some(run),
            _ => None,
        })
    }

    /// The run that decides the suite's result: of each seed's last run, the worst and then latest.
    pub(super) fn deciding_run(&self, suite: &Suite) -> Option<&Run> {
        let numbered = self.runs(suite).enumerate();
        let last_of_seeds: BTreeMap<_, _> =
            numbered.map(|(at, run)| (run.seed, (at, run))).collect();
        let worst = last_of_seeds
            .into_values()
            .max_by_key(|(at, run)| (run.result, *at));
        worst.map(|(_, run)| run)
    }

    /// Whether the suite has yet to run for the candidate, or for a mend that repeats it.
    pub(super) fn is_missing(&self, suite: &Suite) -> bool {
        let (mut is_missing, mut under_test) = (true, None);
        for event in &self.0 {
            match event {
                Event::Candidate { commit } => (is_missing, under_test) = (true, Some(commit)),
                Event::Mend { commit, repeat } => {
                    is_missing |= repeat.iter().any(|name| name == suite.name);
                    under_test = Some(commit);
                }
                // A run that began before a mend and ended after it has not tested that mend.
                Event::Run(run) if run.suite == suite.name && under_test == Some(&run.commit) => {
                    is_missing = false;
                }
                Event::Run(_) => {}
            }
        }
        is_missing
    }

    pub(super) fn has_failed(&self, suite: &Suite) -> bool {
        self.deciding_run(suite)
            .is_some_and(|run| run.result == Verdict::Failed)
    }

    /// What the record says of the suite, in a word or two.
    pub(super) fn standing(&self, suite: &Suite) -> &'static str {
        match self.deciding_run(suite).map(|run| run.result) {
            Some(Verdict::Failed) => "failed",
            Some(Verdict::Unsteady) => "unsteady",
            Some(Verdict::Passed) if !self.is_missing(suite) => PASSED,
            Some(Verdict::Passed) | None => "missing",
        }
    }

    /// A seed that has yet to pass, even of an earlier candidate, or else the candidate's own.
    pub(super) fn seed(&self, suite: &Suite) -> Option<u64> {
        if let Some(run) = self.deciding_run(suite)
            && run.result != Verdict::Passed
        {
            return run.seed;
        }
        if suite.tier == Tier::Ci {
            return None;
        }

        // The parts of a suite divide one range of seeds. Like a drawn seed, this has 32 bits.
        let digest = Sha256::digest(format!("{} {}", self.candidate()?, suite.whole_name));
        let bytes = digest.first_chunk().expect("a digest has 32 bytes");
        Some(u32::from_be_bytes(*bytes).into())
    }

    /// The commit on which this seed has last failed, unless it has really passed since.
    pub(super) fn open_failure(&self, suite: &Suite, seed: Option<u64>) -> Option<&str> {
        let mut of_seed = self.runs(suite).filter(|run| run.seed == seed);
        let last = of_seed.rfind(|run| run.result != Verdict::Unsteady)?;
        (last.result == Verdict::Failed).then_some(&last.commit)
    }
}

pub(super) const PASSED: &str = "passed";
