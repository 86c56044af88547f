//! Kills the operator with SIGKILL each time it logs an action, and starts it again.
//!
//! The operator runs as a plain process for this, because the kubelet would delay the restarts.

use std::io::{BufRead as _, BufReader};
use std::process::{Command, Stdio};
use std::sync::mpsc::{self, RecvTimeoutError};
use std::time::Duration;

use anyhow::{Result, bail, ensure};
use ballast_e2e::host::paths;
use ballast_e2e::kubernetes::cluster::internal_api_url;
use ballast_e2e::kubernetes::operator;
use ballast_packaging::{OPERATOR_REPOSITORY, RELEASE};

use super::rights::operator_kubeconfig;
use super::store::Store;

/// What the operator logs after an action, before it writes the status.
const ACTION: &str = "applied step";

/// Runs `work` while a crashing operator stands in for the chart's.
pub(crate) fn during(store: &Store<'_>, work: impl FnOnce() -> Result<()> + Send) -> Result<()> {
    let mut command = Command::new("nsenter");
    command
        .arg(store.world.cluster.namespace().nsenter())
        .arg(paths::operator_binary())
        .arg("run")
        .env(
            "KUBECONFIG",
            operator_kubeconfig(store, Some(internal_api_url()))?,
        )
        .env("OPERATOR_IMAGE", format!("{OPERATOR_REPOSITORY}:{RELEASE}"))
        .env("LEADER_ELECTION", "false")
        .env("RUST_LOG", "info");
    let kubectl = |line: &str| {
        store
            .world
            .kubectl(&format!("-n {} {line}", operator::NAMESPACE), "")
    };
    kubectl("scale deployment ballast-operator --replicas=0")?;
    kubectl("delete pods --all")?;
    let result = std::thread::scope(|scope| {
        let work = scope.spawn(work);
        let mut kills = 0;
        while run_until_action(&mut command, || work.is_finished())? {
            kills += 1;
        }
        work.join().expect("steps do not panic")?;
        store.say(&format!("the operator was killed {kills} times"));
        ensure!(kills > 0, "the operator never logged {ACTION:?}");
        Ok(())
    });
    kubectl("scale deployment ballast-operator --replicas=1")?;
    result
}

/// Runs the operator until it acts (true) or `is_over` (false).
fn run_until_action(command: &mut Command, is_over: impl Fn() -> bool) -> Result<bool> {
    let (log, output) = std::io::pipe()?;
    let mut child = command.stdout(output.try_clone()?).stderr(output).spawn()?;
    // Closes this process's end of the pipe.
    command.stdout(Stdio::null()).stderr(Stdio::null());
    let (sender, lines) = mpsc::sync_channel(0);
    std::thread::spawn(move || {
        BufReader::new(log)
            .lines()
            .map_while(Result::ok)
            .try_for_each(|line| sender.send(line))
    });
    let mut last = String::new();
    while !last.contains(ACTION) && !is_over() {
        match lines.recv_timeout(Duration::from_millis(100)) {
            Ok(line) => last = line,
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => {
                bail!("the operator ended with {}: {last}", child.wait()?)
            }
        }
    }
    child.kill()?;
    child.wait()?;
    Ok(last.contains(ACTION))
}
