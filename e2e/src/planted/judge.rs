//! Builds a copy of the sources, runs one suite on it, and reads where that suite has failed.

use std::fmt;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Result, bail};
use serde::{Deserialize, Serialize};

use crate::progress::say;
use crate::{suites, wait};

/// The number of random scripts that `diff` runs, and their length.
const DIFF_SEEDS: &str = "10";
const DIFF_OPS: &str = "1000";
/// The archive's seeded test must catch a bug within this many seeds.
const ARCHIVE_SEEDS: &str = "20";
/// The administrator must catch a bug within this many histories, of which three restore in place.
const ADMIN_HISTORIES: &str = "8";
/// The simulations of faults and of slow members must catch a bug within this many seeds.
const SIMULATED_SEEDS: &str = "24";
/// The simulated administrator must catch a bug within this many histories, or five minutes.
const SIMULATED_ADMIN_SEEDS: &str = "64";
/// The operator's simulation must catch a bug within this many histories, as CI plays them.
const HISTORIES: &str = "10000";
/// A suite that runs longer is killed, and the bug counts as missed.
const SUITE_TIMEOUT: Duration = Duration::from_mins(20);
/// Without a bug, all rounds of `fault_overload_long` would not end within that time.
const OVERLOAD_ROUNDS: &str = "60";
/// The nemesis must catch a bug within this time.
const NEMESIS_MINUTES: &str = "10";
/// How much is shown from each end of a failed suite's output.
const SHOWN_BYTES_MAX: usize = 4_000;

/// For each check that ran, its name and where it failed, if it did.
pub(super) type Found = Vec<(String, Option<String>)>;

/// A suite that a patch names, as it runs for that patch.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(super) struct Judge {
    pub suite: String,
    /// The nemesis's `--fault` list.
    pub faults: Option<String>,
}

impl fmt::Display for Judge {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.faults {
            Some(faults) => write!(formatter, "{} with {faults}", self.suite),
            None => formatter.write_str(&self.suite),
        }
    }
}

impl Judge {
    /// Tests the sources in `tree`, which it builds into `target`.
    pub(super) fn run(&self, tree: &Path, target: &Path) -> Result<Found> {
        let seeded = |selection| by_seeded_test(tree, target, selection);
        let server = || build_server(tree, target);
        let place = match self.suite.as_str() {
            // Only the random histories: a scripted scenario knows where to look.
            "operator-sim" => seeded(["--test=sim", "random_histories", "history "])?,
            "faults-sim" => seeded(["--test=sim", "the_cluster_stays_", "SEED="])?,
            "slow-sim" => seeded(["--test=sim", "a_slow_majority", "SEED="])?,
            "archive-seeds" => seeded(["--lib", "archive::tests::", "seed "])?,
            "administrator" => seeded(["--test=cluster", "administrator::a_few", "SEED="])?,
            "administrator-sim" => seeded(["--test=sim", "an_administrators_", "SEED="])?,
            "watch-seeds" => seeded(["--lib", "watch::tests::resumed::", "seed "])?,
            "diff" => return by_diff(&server()?),
            "nemesis" => by_nemesis(&server()?, self.faults.as_deref())?,
            suite => by_suite(suite, &server()?)?,
        };
        Ok(vec![(self.suite.clone(), place)])
    }
}

fn build_server(tree: &Path, target: &Path) -> Result<PathBuf> {
    let mut build = Command::new("cargo");
    build
        // `--workspace` selects the same dependency features as every other build.
        .args(["build", "--workspace", "--locked", "--bin", "ballast"])
        .current_dir(tree)
        .env("CARGO_TARGET_DIR", target);
    run_checked(build, "the server does not compile")?;
    Ok(target.join("debug/ballast"))
}

fn by_suite(name: &str, server: &Path) -> Result<Option<String>> {
    let mut suite = suites::command(name)?;
    if name == "fault_overload_long" {
        suite.env(suites::ROUNDS_VARIABLE, OVERLOAD_ROUNDS);
    }
    failure_place(suite, server, "round ")
}

fn by_nemesis(server: &Path, faults: Option<&str>) -> Result<Option<String>> {
    let mut nemesis = Command::new(std::env::current_exe()?);
    nemesis.args(["nemesis", "--minutes", NEMESIS_MINUTES]);
    if let Some(faults) = faults {
        nemesis.args(["--fault", faults]);
    }

    let started = wait::now();
    let window = failure_place(nemesis, server, "window ")?;
    Ok(window.map(|window| format!("{window}, {} s", started.elapsed().as_secs())))
}

/// `tests` selects a cargo target and tests in it. Their failures name a number after `unit`.
fn by_seeded_test(
    tree: &Path,
    target: &Path,
    [tests, filter, unit]: [&str; 3],
) -> Result<Option<String>> {
    let sim_seeds = match filter {
        "an_administrators_" => SIMULATED_ADMIN_SEEDS,
        _ => SIMULATED_SEEDS,
    };
    let cargo_test = |argument: &str| {
        let mut command = Command::new("cargo");
        command
            .args(["test", "--workspace", "--locked", tests, argument])
            .current_dir(tree)
            .env("CARGO_TARGET_DIR", target)
            .env("BALLAST_HISTORIES", HISTORIES)
            .env("BALLAST_ADMIN_HISTORIES", ADMIN_HISTORIES)
            .env("BALLAST_SIM_SEEDS", sim_seeds)
            .env("BALLAST_ARCHIVE_SEEDS", ARCHIVE_SEEDS);
        command
    };
    run_checked(cargo_test("--no-run"), "the tests do not compile")?;
    failure_place(cargo_test(filter), &target.join("debug/ballast"), unit)
}

fn by_diff(server: &Path) -> Result<Found> {
    let diff = |arguments: &[&str]| -> Result<Option<String>> {
        let mut suite = Command::new(std::env::current_exe()?);
        suite
            .args(["diff", "--fail-fast", "--jobs=1", "--seed=1"])
            .args(arguments);
        failure_place(suite, server, "operation ")
    };
    Ok(vec![
        ("edges".to_owned(), diff(&["--seeds=0"])?),
        (
            "random".to_owned(),
            diff(&["--without-edges", "--seeds", DIFF_SEEDS, "--ops", DIFF_OPS])?,
        ),
    ])
}

/// Runs a suite and returns where it failed, or `None` if it passed. The suite's output names the
/// place as `unit` and a number.
fn failure_place(mut suite: Command, server: &Path, unit: &str) -> Result<Option<String>> {
    let (reader, writer) = std::io::pipe()?;
    let mut child = suite
        .env("BALLAST_BIN", server)
        // The suite must find the bug, and not the server's own assertions.
        .env(ballast_testkit::process::ASSERT_ALL, "0")
        // With its fixed seeds, a suite makes the same choices with and without the patch.
        .env_remove(ballast_testkit::seed::VARIABLE)
        .stdin(Stdio::null())
        .stdout(writer.try_clone()?)
        .stderr(writer)
        .process_group(0)
        .spawn()?;
    // The command holds write ends of the pipe, which would keep it open.
    drop(suite);
    let reading = std::thread::spawn(move || std::io::read_to_string(reader));
    let end = wait::now() + SUITE_TIMEOUT;
    let group = rustix::process::Pid::from_child(&child);
    let status = loop {
        if let Some(status) = child.try_wait()? {
            break status;
        }
        if wait::now() >= end {
            rustix::process::kill_process_group(group, rustix::process::Signal::KILL)?;
            child.wait()?;
            bail!("the suite did not end within {SUITE_TIMEOUT:?}");
        }
        std::thread::sleep(Duration::from_millis(50));
    };
    let output = reading
        .join()
        .map_err(|_| anyhow::anyhow!("reading the suite's output failed"))??;
    if status.success() {
        return Ok(None);
    }
    say(&both_ends(&output));
    let found = output.lines().rev().find_map(|line| place(line, unit));
    match found {
        Some(place) => Ok(Some(place)),
        None if output.contains("panicked at") => Ok(Some("yes".to_owned())),
        None => bail!("the suite failed before it compared anything"),
    }
}

/// Leaves out the middle of a long output. Some suites name the failure first, and others last.
fn both_ends(output: &str) -> String {
    if output.len() <= 2 * SHOWN_BYTES_MAX {
        return output.to_owned();
    }
    let start = &output[..output.floor_char_boundary(SHOWN_BYTES_MAX)];
    let end = &output[output.ceil_char_boundary(output.len() - SHOWN_BYTES_MAX)..];
    format!("{start}\n[...]\n{end}")
}

/// Extracts a place such as "seed 3, operation 71" from a line of output.
fn place(line: &str, unit: &str) -> Option<String> {
    for phrase in ["at the end", "after a restart"] {
        if line.contains(phrase) && (line.contains("seed ") || line.contains("edges")) {
            return Some(phrase.to_owned());
        }
    }
    let number = |unit: &str| -> Option<String> {
        let rest = line.split_once(unit)?.1;
        let digits: String = rest.chars().take_while(char::is_ascii_digit).collect();
        (!digits.is_empty()).then(|| format!("{unit}{digits}"))
    };
    let found = number(unit)?;
    Some(match number("seed ") {
        Some(seed) => format!("{seed}, {found}"),
        None => found,
    })
}

pub(super) fn run_checked(mut command: Command, what: &str) -> Result<()> {
    let output = command.stdin(Stdio::null()).output()?;
    if !output.status.success() {
        bail!("{what}:\n{}", String::from_utf8_lossy(&output.stderr));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_output_is_shown_with_its_last_error() {
        let output = format!("seed 1\n{}\nError: window 18", "\u{b5}".repeat(100_000));
        let shown = both_ends(&output);
        assert!(shown.starts_with("seed 1") && shown.ends_with("Error: window 18"));
        assert!(shown.len() < 3 * SHOWN_BYTES_MAX);
    }

    #[test]
    fn a_place_is_read_from_a_report() {
        let line = "seed 3: operation 71 at revision 40: Put(..)";
        assert_eq!(
            place(line, "operation "),
            Some("seed 3, operation 71".to_owned())
        );
        assert_eq!(
            place("round 12: lost", "round "),
            Some("round 12".to_owned())
        );
        assert_eq!(
            place("seed 4: at the end: x", "operation "),
            Some("at the end".to_owned())
        );
        assert_eq!(place("nothing", "operation "), None);
    }
}
