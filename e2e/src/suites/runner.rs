//! Runs suites as processes, records their outcomes, and prints their output.
//!
//! Promises: at its timeout or at Ctrl-C, a suite is killed with its descendants, and its
//! clusters are removed. The time in which it compiles does not count against its timeout.

use std::fs;
use std::io::Write as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use ballast_testkit::process::LOG_TAILS;
use ballast_testkit::seed;
use rustix::process::{Pid, Signal, kill_process, kill_process_group};

use super::list::Suite;
use super::logs::SuiteLog;
use super::phases::Phases;
use super::processes::family_of;
use super::programs::Programs;
use super::queue::Queue;
use super::record::Record;
use super::stopwatch::Stopwatch;
use crate::host::interrupt;
use crate::kubernetes::cluster::Cluster;
use crate::kubernetes::started::StartedClusters;
use crate::progress::{last_lines, say};

/// How much of a failed suite's output is repeated at the end of the run.
const REPEATED_LINES: usize = 40;
/// How much a failed suite shows of the logs of its servers. Each log has about fifty lines.
const SERVER_LOG_LINES: usize = 2_000;
/// After so long without a result, the run says what it is waiting for.
const REMINDER_INTERVAL: Duration = Duration::from_secs(30);

/// A suite that has run to its end, or to its timeout.
#[derive(Clone, Debug)]
pub(super) struct Ended {
    pub suite: Suite,
    pub passed: bool,
    pub seed: Option<u64>,
    pub took: Duration,
    /// The part of that time in which the suite ran a compiler.
    pub compiling: Duration,
    /// The file remains only if the suite has failed.
    pub log: PathBuf,
}

pub(super) struct Runner<'a> {
    pub programs: Programs,
    pub phases: Phases,
    pub record: Option<&'a Record>,
    /// The folder of the suites' logs.
    pub logs: PathBuf,
    /// Otherwise a suite's output is shown at its end, so that two suites do not mix their lines.
    pub shows_output_at_once: bool,
}

impl Runner<'_> {
    /// Runs the queue's suites, except those for which `has_time` is false when their turn comes.
    pub(super) fn run_all(
        &self,
        mut queue: Queue,
        has_time: impl Fn(&Suite) -> bool,
    ) -> Result<Vec<Ended>> {
        let (sender, results) = mpsc::channel();
        let mut outcomes = Vec::new();
        std::thread::scope(|scope| {
            loop {
                queue.retain(|suite| has_time(suite) && !interrupt::has_come());
                while let Some(suite) = queue.start_next() {
                    let sender = sender.clone();
                    scope.spawn(move || sender.send(self.run_one(&suite)).is_ok());
                }
                if queue.is_idle() {
                    return Ok(outcomes);
                }

                let Ok(result) = results.recv_timeout(REMINDER_INTERVAL) else {
                    say(&format!("== {}", queue.describe()));
                    continue;
                };
                let outcome = result?;
                queue.finish(outcome.suite.name);
                outcomes.push(outcome);
            }
        })
    }

    fn run_one(&self, suite: &Suite) -> Result<Ended> {
        let name = suite.name;
        let log = SuiteLog::create(&self.logs, name)?;
        say(&format!("== {name} has started: {}", log.path.display()));

        let seed = match self.record {
            Some(record) => record.seed(suite)?,
            None => None,
        };
        let server_logs = tempfile::NamedTempFile::new()?;
        let mut stopwatch = Stopwatch::start();
        let result = self.phases.time(name, || {
            let mut command = self.programs.command(suite)?;
            command.env(LOG_TAILS, server_logs.path());
            command.envs(seed.map(|seed| (seed::VARIABLE, seed.to_string())));
            command.stdout(log.writer()?).stderr(log.writer()?);
            let shown = self.shows_output_at_once.then_some(&log);
            run_to_end(suite, command, &mut stopwatch, shown)
        });
        let outcome = Ended {
            suite: *suite,
            passed: result.is_ok(),
            seed,
            took: stopwatch.elapsed(),
            compiling: stopwatch.compiling(),
            log: log.path.clone(),
        };

        // An interrupted suite has shown nothing about these sources.
        if let Some(record) = self.record
            && (outcome.passed || !interrupt::has_come())
        {
            record.add(&outcome)?;
        }

        let secs = outcome.took.as_secs();
        let verdict = match &result {
            Ok(()) => "passed".to_owned(),
            Err(error) => format!("FAILED ({error:#})"),
        };
        writeln!(log.writer()?, "== {name} {verdict} in {secs} s")?;
        if outcome.passed {
            log.show_more();
            fs::remove_file(&log.path)?;
        } else {
            // The suite's own last lines are repeated at the end of the run, so these stay apart.
            let servers = end_of_log(server_logs.path(), SERVER_LOG_LINES)?;
            fs::write(log.path.with_extension("servers.log"), &servers)?;
            say(&servers);
            log.show_more();
        }
        Ok(outcome)
    }

    pub(super) fn summarize(&self, outcomes: &[Ended]) -> Result<()> {
        say(&self.phases.table());
        let mut failed = Vec::new();
        for outcome in outcomes.iter().filter(|outcome| !outcome.passed) {
            let end = end_of_log(&outcome.log, REPEATED_LINES)?;
            say(&format!("== the end of {}\n{end}", outcome.log.display()));
            failed.push(outcome.suite.name);
        }

        let passed = outcomes.len() - failed.len();
        say(&format!("suites: {passed} passed, {} failed", failed.len()));
        ensure!(failed.is_empty(), "failed: {}", failed.join(", "));
        Ok(())
    }
}

fn end_of_log(file: &Path, count: usize) -> Result<String> {
    let log = fs::read(file)?;
    Ok(last_lines(&String::from_utf8_lossy(&log), count))
}

/// Runs the suite's command, and meanwhile prints what is added to the log `shown`.
fn run_to_end(
    suite: &Suite,
    mut command: Command,
    stopwatch: &mut Stopwatch,
    shown: Option<&SuiteLog>,
) -> Result<()> {
    let clusters = StartedClusters::of(&mut command)?;
    let mut child = command.stdin(Stdio::null()).process_group(0).spawn()?;
    let result = wait_or_kill(suite, &mut child, stopwatch, shown);
    if result.is_err() {
        Cluster::down_all(&clusters)?;
    }
    result
}

fn wait_or_kill(
    suite: &Suite,
    child: &mut Child,
    stopwatch: &mut Stopwatch,
    shown: Option<&SuiteLog>,
) -> Result<()> {
    let leader = Pid::from_child(child);
    let timeout = Duration::from_secs(suite.timeout_secs);
    while !stopwatch.is_past(timeout) && !interrupt::has_come() {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "{status}");
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(100));
        stopwatch.look_at(leader);
        if let Some(log) = shown {
            log.show_more();
        }
    }

    // Go's tests and the judges of planted bugs have groups of their own.
    let family = family_of(leader);
    kill_process_group(leader, Signal::KILL)?;
    for process in family {
        // This fails if the process has ended meanwhile.
        let _ = kill_process(process.id, Signal::KILL);
    }
    child.wait()?;
    ensure!(!interrupt::has_come(), "interrupted");
    bail!("timed out")
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;
    use crate::host::packages;
    use crate::suites::list::{Start, named};
    use crate::wait::wait_for_blocking;

    #[test]
    fn every_failure_leaves_a_log_that_no_later_run_replaces() {
        for shows_output_at_once in [false, true] {
            let logs = tempfile::tempdir().unwrap();
            let runner = Runner {
                programs: Programs::new().unwrap(),
                phases: Phases::new(None),
                record: None,
                logs: logs.path().to_owned(),
                shows_output_at_once,
            };
            let run = |target| {
                let mut suite = named("lints").unwrap();
                suite.start = Start::Make(target);
                runner.run_one(&suite).unwrap()
            };

            let [first, second, pass] = ["no-such-first", "no-such-second", "help"].map(run);
            for (failure, target) in [(first, "no-such-first"), (second, "no-such-second")] {
                let log = fs::read_to_string(failure.log).unwrap();
                assert!(
                    log.contains(target) && log.contains("lints FAILED"),
                    "{log}"
                );
            }
            assert!(pass.passed && !pass.log.exists());
        }
    }

    #[test]
    fn a_killed_suite_leaves_no_child_of_another_group() {
        let mut suite = named("cases").unwrap();
        suite.timeout_secs = 2;
        // The lock is free again once every process of the script has ended.
        let lock = tempfile::NamedTempFile::new().unwrap();
        let mut script = Command::new("sh");
        script.args(["-c", "exec 9>\"$0\"; flock 9; setsid sleep 600 & wait"]);
        script.arg(lock.path());
        assert!(run_to_end(&suite, script, &mut Stopwatch::start(), None).is_err());

        let has_ended = || Ok(File::open(&lock)?.try_lock().ok());
        wait_for_blocking("the child ends", Duration::from_secs(30), has_ended).unwrap();
    }

    #[test]
    fn a_timeout_counts_a_test_but_no_compiler() {
        let mut suite = named("cases").unwrap();
        suite.timeout_secs = 2;
        let run_as = |name: &str, secs: &str| {
            let folder = tempfile::tempdir().unwrap();
            let program = folder.path().join(name);
            std::os::unix::fs::symlink(packages::program("sleep").unwrap(), &program).unwrap();
            let mut command = Command::new(program);
            command.arg0("sleep").arg(secs);
            run_to_end(&suite, command, &mut Stopwatch::start(), None)
                .map_err(|error| error.to_string())
        };

        assert_eq!(run_as("a (test)", "600"), Err("timed out".to_owned()));
        assert_eq!(run_as("rustc", "4"), Ok(()));
    }
}
