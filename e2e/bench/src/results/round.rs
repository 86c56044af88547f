//! Measures one round in a process of its own, and removes what that process leaves behind.
//!
//! Promises: at Ctrl-C or SIGTERM, the round's servers and their data are removed. If only the
//! parent is killed, the round finishes by itself, and the next run waits for it.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{self, ExitStatus};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use ballast_e2e::host::{interrupt, paths};
use ballast_e2e::kubernetes::cluster::Cluster;
use ballast_e2e::kubernetes::started::StartedClusters;
use ballast_e2e::progress::say;
use clap::Parser as _;
use rustix::process::{Pid, Signal, kill_process_group};
use tempfile::TempDir;
use tokio::runtime::Runtime;

use crate::table::Samples;
use crate::{Command, compare, nodes};

const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// etcd's samples and Ballast's, by workload.
pub(super) type Round = [BTreeMap<String, Samples>; 2];

/// Arguments of `ballast-bench round`.
#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The arguments of another command, with spaces between them.
    command: String,
    /// Where the samples are saved.
    file: PathBuf,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let json = serde_json::to_vec(&measure(&args.command)?)?;
    fs::write(&args.file, json).with_context(|| format!("write {}", args.file.display()))
}

pub(super) fn parse(command: &str) -> Result<Command> {
    let words = std::iter::once("ballast-bench").chain(command.split(' '));
    Ok(Command::try_parse_from(words)?)
}

fn measure(command: &str) -> Result<Round> {
    let sides = match parse(command)? {
        Command::Bench(args) => Runtime::new()?.block_on(compare::one_round(&args))?,
        Command::BenchNodes(args) => nodes::one_round(&args)?,
        _ => bail!("the command does not run in rounds"),
    };
    let owned = |(workload, samples): (&str, Samples)| (workload.to_owned(), samples);
    Ok(sides.map(|results| results.into_iter().map(owned).collect()))
}

/// Starts rounds. Only one runner exists at a time, because two would spoil each other's figures.
pub(super) struct Runner {
    lock: File,
}

impl Runner {
    pub(super) fn new() -> Result<Self> {
        let path = paths::cache()?.join("bench-results.lock");
        let lock = File::create(&path).with_context(|| format!("create {}", path.display()))?;
        if lock.try_lock().is_err() {
            say("Another run is still measuring. This one waits for it.");
            lock.lock()?;
        }

        interrupt::catch()?;
        Ok(Self { lock })
    }

    /// Measures one round of `command`, and saves it in `file`.
    pub(super) fn measure(&self, command: &str, file: &Path) -> Result<()> {
        // This is still the same program if a build has replaced its file.
        let mut child = process::Command::new("/proc/self/exe");
        child
            .arg0("ballast-bench")
            .args(["round", command])
            .arg(file);
        // The child shares the lock, and so keeps it if this process is killed.
        child.stdin(self.lock.try_clone()?);

        let clusters = StartedClusters::of(&mut child)?;
        let status = run_and_clean_up(child, interrupt::has_come)?;
        if !status.success() {
            Cluster::down_all(&clusters)?;
        }
        ensure!(status.success(), "{status}; its output is above");
        Ok(())
    }
}

/// Runs a program until it ends or must stop. Then removes its children and its temporary files.
fn run_and_clean_up(
    mut command: process::Command,
    must_stop: impl Fn() -> bool,
) -> Result<ExitStatus> {
    let folder = TempDir::with_prefix("ballast-round-")?;
    let mut child = command
        .env("TMPDIR", folder.path())
        .process_group(0)
        .spawn()?;
    while child.try_wait()?.is_none() && !must_stop() {
        std::thread::sleep(POLL_INTERVAL);
    }

    // This fails if the whole group has ended already.
    let _ = kill_process_group(Pid::from_child(&child), Signal::KILL);
    Ok(child.wait()?)
}

#[cfg(test)]
mod tests {
    use ballast_e2e::wait::wait_for_blocking;

    use super::*;

    #[test]
    fn a_round_that_is_stopped_or_dies_leaves_no_server_and_no_data() {
        for (end, is_stopped) in [("wait", true), ("kill -9 $$", false)] {
            let folder = tempfile::tempdir().unwrap();
            let (server, data) = (folder.path().join("server"), folder.path().join("data"));

            // The lock is free again once every process of the script has ended.
            let script =
                format!("exec 9>server; flock 9; sleep 600 & ln -s \"$(mktemp)\" data; {end}");
            let mut round = process::Command::new("sh");
            round.args(["-c", &script]).current_dir(&folder);
            let status = run_and_clean_up(round, || is_stopped && data.exists()).unwrap();

            assert!(!status.success());
            assert!(data.is_symlink() && !data.exists());
            let has_ended = || Ok(File::open(&server)?.try_lock().ok());
            wait_for_blocking("the server ends", Duration::from_secs(30), has_ended).unwrap();
        }
    }
}
