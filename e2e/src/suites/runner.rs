//! Runs suites as processes, records their outcomes, and prints their output.
//!
//! Promises: at its timeout or at Ctrl-C, a suite is killed with its descendants, and its
//! clusters are removed. The time in which it compiles does not count against its timeout.

use std::fs::{self, File};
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
use super::phases::Phases;
use super::processes::family_of;
use super::programs::Programs;
use super::queue::Queue;
use super::results::{Ended, Results};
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

pub(super) struct Runner<'a> {
    pub programs: Programs,
    pub phases: Phases,
    pub results: &'a dyn Results,
    /// Where output is held until its suite ends, so that two suites do not mix their lines.
    pub logs: Option<PathBuf>,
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

    fn log_of(&self, suite: &str) -> Option<PathBuf> {
        Some(self.logs.as_ref()?.join(format!("{suite}.log")))
    }

    fn run_one(&self, suite: &Suite) -> Result<Ended> {
        let (name, log) = (suite.name, self.log_of(suite.name));
        let output = log.as_ref().map(File::create).transpose()?;
        match &log {
            Some(path) => say(&format!("== {name} has started: {}", path.display())),
            None => say(&format!("== {name}")),
        }

        let seed = self.results.seed(suite)?;
        let server_logs = tempfile::NamedTempFile::new()?;
        let mut stopwatch = Stopwatch::start();
        let result = self.phases.time(name, || {
            let mut command = self.programs.command(suite)?;
            command.env(LOG_TAILS, server_logs.path());
            command.envs(seed.map(|seed| (seed::VARIABLE, seed.to_string())));
            if let Some(file) = output {
                command.stdout(file.try_clone()?).stderr(file);
            }
            run_to_end(suite, command, &mut stopwatch)
        });
        let outcome = Ended {
            suite: *suite,
            passed: result.is_ok(),
            seed,
            took: stopwatch.elapsed(),
            compiling: stopwatch.compiling(),
        };

        if result.is_err() {
            say(&end_of_log(server_logs.path(), SERVER_LOG_LINES)?);
        }
        let verdict = match &result {
            Ok(()) => "passed".to_owned(),
            Err(error) => format!("FAILED ({error:#})"),
        };
        let output = log.map(fs::read).transpose()?.unwrap_or_default();
        let output = String::from_utf8_lossy(&output);
        let secs = outcome.took.as_secs();
        say(&format!("{output}== {name} {verdict} in {secs} s"));

        // An interrupted suite has shown nothing about these sources.
        if outcome.passed || !interrupt::has_come() {
            self.results.add(&outcome)?;
        }
        Ok(outcome)
    }

    pub(super) fn summarize(&self, outcomes: &[Ended]) -> Result<()> {
        let failed = outcomes.iter().filter(|outcome| !outcome.passed);
        let failed: Vec<&str> = failed.map(|outcome| outcome.suite.name).collect();
        say(&self.phases.table());
        for path in failed.iter().filter_map(|name| self.log_of(name)) {
            let end = end_of_log(&path, REPEATED_LINES)?;
            say(&format!("== the end of {}\n{end}", path.display()));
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

fn run_to_end(suite: &Suite, mut command: Command, stopwatch: &mut Stopwatch) -> Result<()> {
    let clusters = StartedClusters::of(&mut command)?;
    let mut child = command.stdin(Stdio::null()).process_group(0).spawn()?;
    let result = wait_or_kill(suite, &mut child, stopwatch);
    if result.is_err() {
        Cluster::down_all(&clusters)?;
    }
    result
}

fn wait_or_kill(suite: &Suite, child: &mut Child, stopwatch: &mut Stopwatch) -> Result<()> {
    let leader = Pid::from_child(child);
    let timeout = Duration::from_secs(suite.timeout_secs);
    while !stopwatch.is_past(timeout) && !interrupt::has_come() {
        if let Some(status) = child.try_wait()? {
            ensure!(status.success(), "{status}");
            return Ok(());
        }
        std::thread::sleep(Duration::from_millis(100));
        stopwatch.look_at(leader);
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
    use super::*;
    use crate::host::packages;
    use crate::suites::list::named;
    use crate::wait::wait_for_blocking;

    #[test]
    fn a_killed_suite_leaves_no_child_of_another_group() {
        let suite = Suite {
            timeout_secs: 2,
            ..named("cases").unwrap()
        };
        // The lock is free again once every process of the script has ended.
        let lock = tempfile::NamedTempFile::new().unwrap();
        let mut script = Command::new("sh");
        script.args(["-c", "exec 9>\"$0\"; flock 9; setsid sleep 600 & wait"]);
        script.arg(lock.path());
        assert!(run_to_end(&suite, script, &mut Stopwatch::start()).is_err());

        let has_ended = || Ok(File::open(&lock)?.try_lock().ok());
        wait_for_blocking("the child ends", Duration::from_secs(30), has_ended).unwrap();
    }

    #[test]
    fn a_timeout_counts_a_test_but_no_compiler() {
        let suite = Suite {
            timeout_secs: 2,
            ..named("cases").unwrap()
        };
        let run_as = |name: &str, secs: &str| {
            let folder = tempfile::tempdir().unwrap();
            let program = folder.path().join(name);
            std::os::unix::fs::symlink(packages::program("sleep").unwrap(), &program).unwrap();
            let mut command = Command::new(program);
            command.arg0("sleep").arg(secs);
            run_to_end(&suite, command, &mut Stopwatch::start()).map_err(|error| error.to_string())
        };

        assert_eq!(run_as("a (test)", "600"), Err("timed out".to_owned()));
        assert_eq!(run_as("rustc", "4"), Ok(()));
    }
}
