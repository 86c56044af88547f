//! Defines what a run asks of the place that keeps the suites' results.
//!
//! There are two such places: this machine's history (`history_file.rs`), and the record of a
//! candidate (`record/mod.rs`).

use std::ffi::OsString;
use std::time::Duration;

use anyhow::Result;

use super::list::Suite;

/// The variables of ours that describe the machine or the build, or only make a suite stricter.
const HARMLESS_VARIABLES: [&str; 8] = [
    "BALLAST_ASSERT_ALL",
    "BALLAST_BIN",
    "BALLAST_CACHE",
    "BALLAST_NO_RESUME",
    "BALLAST_NO_SKIPS",
    "BALLAST_SEED",
    "BALLAST_STATE",
    "BALLAST_TOOLS",
];

/// A suite that has run to its end, or to its timeout.
#[derive(Clone, Copy, Debug)]
pub(super) struct Ended {
    pub suite: Suite,
    pub passed: bool,
    pub seed: Option<u64>,
    pub took: Duration,
    /// The part of that time in which the suite ran a compiler.
    pub compiling: Duration,
}

pub(super) trait Results: Sync {
    /// Those of the suites that have yet to pass, in the order in which they should run.
    fn due(&self, suites: &[Suite]) -> Result<Vec<Suite>>;

    /// The length of the suite's last pass, or its timeout if it has never passed.
    fn expected_time(&self, suite: &Suite) -> Result<Duration>;

    /// The seed that the suite must be given, if it may not choose one.
    fn seed(&self, suite: &Suite) -> Result<Option<u64>>;

    fn add(&self, ended: &Ended) -> Result<()>;

    /// A Markdown table, whose columns also line up on a terminal.
    fn report(&self, suites: &[Suite]) -> Result<String>;
}

/// The first of these variables that could make a suite run only in part, or on something else.
///
/// A variable counts unless it is known to be harmless, so a new one cannot be forgotten.
pub(super) fn narrowing_variable(
    variables: impl IntoIterator<Item = (OsString, OsString)>,
) -> Option<String> {
    let set = variables.into_iter().filter(|(_, value)| !value.is_empty());
    set.filter_map(|(name, _)| name.into_string().ok())
        .find(|name| name.starts_with("BALLAST_") && !HARMLESS_VARIABLES.contains(&name.as_str()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_variable_of_ours_that_is_set_and_not_harmless_narrows_a_run() {
        let narrows = |name: &str, value: &str| {
            narrowing_variable([(name.into(), value.into())]).is_some_and(|found| found == name)
        };

        for name in ["MOVE_SEEDS", "STEPS", "PART", "STORE", "NOT_YET_INVENTED"] {
            assert!(narrows(&format!("BALLAST_{name}"), "7"), "{name}");
        }
        assert!(!narrows("BALLAST_STEPS", ""));
        assert!(!narrows("BALLAST_CACHE", "/cache"));
        assert!(!narrows("PATH", "/bin"));
    }
}
