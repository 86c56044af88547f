//! Runs the manual's commands for a dead Ballast, as the page has them, with authentication on.
//!
//! The long run also tries etcd 3.5 and 3.6.

use std::fs;
use std::os::unix::fs::symlink;
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::{paths, tools};
use ballast_e2e::servers::store_server::{Program, StoreServer};
use ballast_e2e::suites::is_long;
use ballast_e2e::wait::{TIMEOUT, wait_for_blocking};
use ballast_testkit::process::ServerProcess;
use serde_json::Value;

use super::support::{ROOT, ballast, creating, ctl, enable_auth, endpoints, start_with_auth};

/// The page's commands, with the directories and the member of this test.
fn recipe(standby: &StoreServer, new: &StoreServer) -> Result<String> {
    let page = fs::read_to_string(paths::repository().join("docs/server/migration.md"))?;
    let (_, section) = page
        .split_once("**If Ballast is dead**")
        .context("the page has no such section")?;
    let block = section.split("```").nth(1).context("it has no commands")?;

    let dir_of = |server: &StoreServer| server.data_dir().display().to_string();
    Ok(block
        .trim_start_matches("sh")
        .replace("m1", &new.config().name)
        .replace("http://10.0.0.1:2380", &new.config().peer_url())
        .replace("/var/lib/etcd-standby", &dir_of(standby))
        .replace("/var/lib/etcd-new", &dir_of(new)))
}

/// Leaves a way back in the directory of `standby`, whose only key is in its log.
async fn follow_until_killed(standby: &StoreServer) -> Result<()> {
    let ours = StoreServer::start(&Program::under_test()?, &["--bcrypt-cost=4"]).await?;
    enable_auth(&ours)?;
    let line = format!("mirror back {} {ROOT}", endpoints(&ours));
    let mut mirror = ServerProcess::spawn(&mut creating(standby, &line))?;
    mirror.wait_for_log("the way back has a new base").await?;

    ctl(&ours, ROOT, "put greeting hello")?;
    wait_for_blocking("the put is mirrored", TIMEOUT, || {
        let report = stdout(ballast("mirror report --json --data-dir").arg(standby.data_dir()))?;
        let report: Value = serde_json::from_str(&report)?;
        Ok((report["revision"] == 2).then_some(()))
    })?;
    mirror.kill()?;
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn the_recipe_for_a_dead_store_needs_no_credentials_and_keeps_the_log() -> Result<()> {
    let mut programs = vec![Program::etcd()?];
    if is_long() {
        programs.extend([Program::earlier_etcd("3.5")?, Program::earlier_etcd("3.6")?]);
    }

    for program in &programs {
        let standby = StoreServer::prepare(program, &[])?;
        follow_until_killed(&standby).await?;

        let mut new = StoreServer::prepare(program, &[])?;
        let folder = tempfile::tempdir()?;
        symlink(&program.path, folder.path().join("etcd"))?;
        symlink(tools::path("etcdutl")?, folder.path().join("etcdutl"))?;
        let search = format!("{}:{}", folder.path().display(), std::env::var("PATH")?);
        let mut shell = Command::new("timeout");
        shell.args(["60", "sh", "-c", &recipe(&standby, &new)?]);
        stdout(shell.current_dir(&folder).env("PATH", search))?;

        start_with_auth(&mut new).await?;
        let found: Value = serde_json::from_str(&ctl(&new, ROOT, "get greeting -w json")?)?;
        let is_raised = found["header"]["revision"].as_i64() > Some(1_000_000_000);
        ensure!(found["count"] == 1 && is_raised, "{found}");
    }
    Ok(())
}
