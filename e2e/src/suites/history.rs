//! Says from earlier runs which suites are due, how long they take, and where each last passed.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::list::{Suite, Tier};

/// One run of one suite.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Outcome {
    pub suite: String,
    pub passed: bool,
    pub secs: u64,
    /// The [`tree_id`](super::tree_id) of the sources that the suite ran on.
    pub tree: String,
}

/// Each suite's last pass, and its last failure if that came later. The oldest outcome is first, so
/// the order does not depend on a clock.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct History(Vec<Outcome>);

impl History {
    pub(super) fn add(&mut self, new: Outcome) {
        let is_outdated = |old: &Outcome| old.suite == new.suite && (new.passed || !old.passed);
        self.0.retain(|old| !is_outdated(old));
        self.0.push(new);
    }

    /// The position of the suite's last pass. A timeout counts too, or a suite that hangs would use
    /// up the run of every new commit.
    fn last_turn(&self, suite: &Suite) -> Option<usize> {
        self.0.iter().rposition(|outcome| {
            outcome.suite == suite.name && (outcome.passed || outcome.secs >= suite.timeout_secs)
        })
    }

    fn last_pass(&self, suite: &Suite) -> Option<&Outcome> {
        (self.0.iter()).find(|outcome| outcome.suite == suite.name && outcome.passed)
    }

    fn last_run(&self, suite: &Suite) -> Option<&Outcome> {
        self.0.iter().rfind(|outcome| outcome.suite == suite.name)
    }

    /// The suites that have yet to pass on `tree`, beginning with those that passed longest ago.
    pub(super) fn due(&self, suites: &[Suite], tree: &str) -> Vec<Suite> {
        let run_on_tree = |suite: &Suite| self.last_run(suite).filter(|run| run.tree == tree);
        let mut due = suites.to_vec();
        due.retain(|suite| run_on_tree(suite).is_none_or(|run| !run.passed));

        // A suite that has already failed on this tree comes last, or it could use up every run.
        // Of those that never passed, the long ones come first, because CI runs the others.
        due.sort_by_key(|suite| {
            let has_failed = run_on_tree(suite).is_some();
            let runs_in_ci = suite.tier == Tier::Ci;
            (has_failed, self.last_turn(suite), runs_in_ci)
        });
        due
    }

    /// The length of the suite's last pass, or its timeout if it has never passed.
    pub(super) fn expected_time(&self, suite: &Suite) -> Duration {
        let measured = self.last_pass(suite).map(|pass| pass.secs);
        Duration::from_secs(measured.unwrap_or(suite.timeout_secs))
    }

    /// A Markdown table, whose columns also line up on a terminal.
    pub(super) fn report(&self, suites: &[Suite], tree: &str) -> String {
        let row = |suite: &str, result: &str, secs: &str, commit: &str| {
            format!("| {suite:<26} | {result:<7} | {secs:>7} | {commit:<19} |\n")
        };
        let mut text = format!("# Suites on {tree}\n\n");
        text += &row("suite", "result", "seconds", "last passed at");
        text += &row("", "", "", "").replace(' ', "-");

        for suite in suites {
            let run = self.last_run(suite).filter(|run| run.tree == tree);
            let result = match run {
                Some(run) if run.passed => "passed",
                Some(_) => "failed",
                None => "not run",
            };
            let pass = self.last_pass(suite);
            let secs = run.or(pass).map(|run| run.secs.to_string());
            let commit = pass.map_or("never".to_owned(), |pass| short_name(&pass.tree));
            text += &row(suite.name, result, &secs.unwrap_or_default(), &commit);
        }
        text
    }
}

fn short_name(tree: &str) -> String {
    match tree.split_once('+') {
        Some((commit, _)) => format!("{commit:.8} with edits"),
        None => format!("{tree:.8}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::suites::list::{SUITES, named};

    fn pass(suite: &str, tree: &str) -> Outcome {
        Outcome {
            suite: suite.to_owned(),
            passed: true,
            secs: 7,
            tree: tree.to_owned(),
        }
    }

    fn failure(suite: &str, tree: &str) -> Outcome {
        Outcome {
            passed: false,
            secs: 1,
            ..pass(suite, tree)
        }
    }

    fn due(history: &History, tree: &str) -> Vec<&'static str> {
        let suites = ["cases", "diff", "soak"].map(|name| named(name).unwrap());
        let due = history.due(&suites, tree);
        due.iter().map(|suite| suite.name).collect()
    }

    #[test]
    fn runs_of_one_suite_for_each_commit_go_round_the_whole_list() {
        let mut history = History::default();
        let mut order = Vec::new();
        for commit in 0..2 * SUITES.len() {
            let tree = commit.to_string();
            let first = history.due(&SUITES, &tree)[0].name;
            history.add(pass(first, &tree));
            order.push(first);
        }

        let (first_round, second_round) = order.split_at(SUITES.len());
        assert!(SUITES.iter().all(|suite| first_round.contains(&suite.name)));
        assert_eq!(first_round, second_round);
        assert_eq!(history.0.len(), SUITES.len());
    }

    #[test]
    fn a_failed_suite_comes_last_until_the_sources_change() {
        let mut history = History::default();
        assert_eq!(due(&history, "a"), ["diff", "soak", "cases"]);

        history.add(pass("diff", "a"));
        history.add(pass("soak", "a"));
        history.add(failure("diff", "a"));
        assert_eq!(due(&history, "a"), ["cases", "diff"]);
        assert_eq!(due(&history, "b"), ["cases", "diff", "soak"]);

        history.add(failure("diff", "b"));
        assert_eq!(due(&history, "b"), ["cases", "soak", "diff"]);
    }

    #[test]
    fn a_suite_that_hangs_waits_for_the_others_on_new_sources_too() {
        let mut history = History::default();
        history.add(Outcome {
            secs: named("diff").unwrap().timeout_secs,
            ..failure("diff", "a")
        });
        assert_eq!(due(&history, "b"), ["soak", "cases", "diff"]);
    }

    #[test]
    fn a_failure_keeps_the_commit_and_the_time_of_the_last_pass() {
        let suites = ["cases", "diff", "soak"].map(|name| named(name).unwrap());
        let mut history = History::default();
        history.add(pass("diff", "0123abcdef+99"));
        history.add(failure("diff", "4567abcdef"));
        history.add(pass("cases", "4567abcdef"));

        let report = history.report(&suites, "4567abcdef");
        let words: Vec<&str> = report.split_whitespace().collect();
        let expected = "| cases | passed | 7 | 4567abcd | \
                        | diff | failed | 1 | 0123abcd with edits | \
                        | soak | not run | | never |";
        assert!(words.join(" ").ends_with(expected), "{report}");

        let times = suites.map(|suite| history.expected_time(&suite).as_secs());
        assert_eq!(times, [7, 7, suites[2].timeout_secs]);
    }
}
