//! Defines the lines of a record, and works out from them where each suite stands.
//!
//! Promises: a failure stays until its own seed passes. A pass of that seed counts only if the
//! seed has never failed on the same sources; otherwise the suite is unsteady. The lines hold only
//! facts, so these rules also hold after a merge has put two clones' lines in any order.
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
    /// Into how many parts the whole suite was divided.
    pub parts: usize,
    pub passed: bool,
    pub commit: String,
    /// A hash of the commit's sources, and of the suite's guides.
    pub sources: String,
    pub build: String,
    /// CI's suites have none, because they keep the fixed seeds of their sources.
    pub seed: Option<u64>,
    pub secs: u64,
    /// The part of `secs` in which the suite ran a compiler.
    pub compiling_secs: u64,
    pub ended: String,
}

/// From the best to the worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Verdict {
    Passed,
    /// The same seed has both failed and passed, on the same sources.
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

    /// The runs of all suites. A pass is left out unless its commit was under test when it ended:
    /// a run that began before a mend has not tested that mend.
    pub(super) fn all_runs(&self) -> Vec<&Run> {
        let (mut runs, mut under_test) = (Vec::new(), None);
        for event in &self.0 {
            match event {
                Event::Candidate { commit } | Event::Mend { commit, .. } => {
                    under_test = Some(commit);
                }
                Event::Run(run) if !run.passed || under_test == Some(&run.commit) => runs.push(run),
                Event::Run(_) => {}
            }
        }
        runs
    }

    pub(super) fn runs(&self, suite: &Suite) -> Vec<&Run> {
        let mut runs = self.all_runs();
        runs.retain(|run| run.suite == suite.name);
        runs
    }

    /// The suite's verdict, and the run that decides it: of each seed's last run, the worst and
    /// then the latest.
    pub(super) fn verdict(&self, suite: &Suite) -> Option<(Verdict, &Run)> {
        let runs = self.runs(suite);
        let judge = |run: &Run| {
            let has_failed_alike = runs.iter().any(|other| {
                !other.passed && other.seed == run.seed && other.sources == run.sources
            });
            match (run.passed, has_failed_alike) {
                (false, _) => Verdict::Failed,
                (true, true) => Verdict::Unsteady,
                (true, false) => Verdict::Passed,
            }
        };

        let numbered = runs.iter().enumerate();
        let last_of_seeds: BTreeMap<_, _> = numbered.map(|(at, run)| (run.seed, at)).collect();
        let judged = last_of_seeds.into_values().map(|at| (judge(runs[at]), at));
        judged.max().map(|(verdict, at)| (verdict, runs[at]))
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
                // With another number of parts, the same name stands for other tests.
                Event::Run(run) if run.suite == suite.name && run.parts == suite.part.count => {
                    is_missing &= under_test != Some(&run.commit);
                }
                Event::Run(_) => {}
            }
        }
        is_missing
    }

    pub(super) fn has_failed(&self, suite: &Suite) -> bool {
        matches!(self.verdict(suite), Some((Verdict::Failed, _)))
    }

    /// Whether a run on these sources could change the suite's verdict: a mend may have cured it,
    /// or may have been taken back.
    pub(super) fn has_new_prospect(&self, suite: &Suite, sources: &str) -> bool {
        let Some((verdict, run)) = self.verdict(suite) else {
            return false;
        };
        let has_failed_on_them = |run: &&Run| !run.passed && run.sources == sources;
        run.sources != sources
            && (verdict != Verdict::Passed || self.runs(suite).iter().any(has_failed_on_them))
    }

    /// What the record says of the suite, in a word or two.
    pub(super) fn standing(&self, suite: &Suite) -> &'static str {
        match self.verdict(suite).map(|(verdict, _)| verdict) {
            Some(Verdict::Failed) => "failed",
            Some(Verdict::Unsteady) => "unsteady",
            Some(Verdict::Passed) if !self.is_missing(suite) => PASSED,
            Some(Verdict::Passed) | None => "missing",
        }
    }

    /// A seed that has yet to pass, even of an earlier candidate, or else the candidate's own.
    pub(super) fn seed(&self, suite: &Suite) -> Option<u64> {
        if let Some((verdict, run)) = self.verdict(suite)
            && verdict != Verdict::Passed
        {
            return run.seed;
        }
        if suite.tier != Tier::Long {
            return None;
        }

        // The parts of a suite divide one range of seeds. Like a drawn seed, this has 32 bits.
        let digest = Sha256::digest(format!("{} {}", self.candidate()?, suite.whole_name));
        let bytes = digest.first_chunk().expect("a digest has 32 bytes");
        Some(u32::from_be_bytes(*bytes).into())
    }
}

pub(super) const PASSED: &str = "passed";
