//! Runs Ballast's commands and simple requests for the tests of this suite.

use std::path::Path;
use std::process::Command;

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_api::mvccpb::KeyValue;
use ballast_e2e::diff::prefix_end;
use ballast_e2e::host::command::stdout;
use ballast_e2e::host::paths::server_binary;
use ballast_e2e::servers::store_server::{Client, Program, StoreServer, etcdctl};
use ballast_e2e::wait::{TIMEOUT, wait_for};
use ballast_testkit::process::ServerProcess;
use bytes::Bytes;

pub(crate) const ROOT: &str = "--user=root:secret";
/// What a cut-over prints when it begins to wait.
pub(crate) const STOP_NOW: &str = "stop all its members now";

/// A command of the binary under test. `line` is split at spaces.
pub(crate) fn ballast(line: &str) -> Command {
    let mut command = Command::new(server_binary());
    command.args(line.split_whitespace());
    command
}

/// A command that creates the data directory of `target`.
pub(crate) fn creating(target: &StoreServer, line: &str) -> Command {
    let mut command = ballast(line);
    let config = target.config();
    let members = config.initial_cluster.clone().unwrap_or(config.initial());
    command
        .arg(format!("--data-dir={}", target.data_dir().display()))
        .arg(format!("--name={}", config.name))
        .arg(format!("--initial-cluster={members}"))
        .arg(format!(
            "--initial-advertise-peer-urls={}",
            config.peer_url()
        ));
    command
}

pub(crate) fn endpoints(server: &StoreServer) -> String {
    format!("--endpoints={}", server.endpoint())
}

pub(crate) fn fails(command: &mut Command, expected: &str) -> Result<()> {
    let output = command.output()?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.code() == Some(1) && stderr.contains(expected),
        "{command:?} should fail with {expected:?}: {}: {stderr}",
        output.status
    );
    Ok(())
}

/// A Ballast member that has no data directory yet.
pub(crate) fn new_member() -> Result<StoreServer> {
    StoreServer::prepare(&Program::under_test()?, &[])
}

/// Imports, checks the directory and starts a member on it.
pub(crate) async fn import(source: &Path) -> Result<StoreServer> {
    let mut member = new_member()?;
    stdout(creating(&member, "import").arg(source))?;
    stdout(ballast("check").arg(member.data_dir()))?;
    member.restart().await?;
    Ok(member)
}

pub(crate) fn import_fails(source: &Path, expected: &str) -> Result<()> {
    let member = new_member()?;
    fails(creating(&member, "import").arg(source), expected)?;
    ensure!(
        !member.data_dir().exists(),
        "a failed import left a directory"
    );
    Ok(())
}

/// Starts a mirror, and waits for its first comparison.
pub(crate) async fn start_mirror(
    source: &StoreServer,
    target: &StoreServer,
    flags: &str,
) -> Result<ServerProcess> {
    let mut command = ballast(&format!(
        "mirror run {} {flags} --data-dir",
        endpoints(source)
    ));
    let mut mirror = ServerProcess::spawn(command.arg(target.data_dir()))?;
    mirror.wait_for_log("the mirror equals its source").await?;
    Ok(mirror)
}

/// Runs etcdctl once for each part of `script` between semicolons, and returns all output.
pub(crate) fn ctl(server: &StoreServer, flags: &str, script: &str) -> Result<String> {
    let run = |line: &str| {
        let words: Vec<_> = line
            .split_whitespace()
            .chain(flags.split_whitespace())
            .collect();
        etcdctl(server, &words, "")?.ok()
    };
    script.split(';').map(run).collect()
}

/// Enables authentication, with a user `app` that may use the prefix `app/`.
pub(crate) fn enable_auth(server: &StoreServer) -> Result<String> {
    let script =
        "user add root:secret; user grant-role root root; user add app:first; role add app;
        role grant-permission app readwrite app/ --prefix; user grant-role app app; auth enable";
    ctl(server, "", script)
}

/// Starts a member whose authentication would refuse the usual probe.
pub(crate) async fn start_with_auth(server: &mut StoreServer) -> Result<()> {
    server.spawn()?;
    let read = || async { ctl(server, ROOT, "get health").map(|_| Some(())) };
    wait_for("a read as root", TIMEOUT, read).await
}

/// Puts the keys in one transaction, and returns its revision.
pub(crate) async fn put_all(
    client: &Client,
    pairs: impl IntoIterator<Item = (String, Bytes)>,
    lease: i64,
) -> Result<i64> {
    let put = |(key, value): (String, Bytes)| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(pb::PutRequest {
            key: key.into(),
            value,
            lease,
            ..Default::default()
        })),
    };
    let success = pairs.into_iter().map(put).collect();
    let response = client
        .kv
        .clone()
        .txn(pb::TxnRequest {
            success,
            ..Default::default()
        })
        .await?;
    Ok(response.into_inner().header.unwrap_or_default().revision)
}

pub(crate) async fn grant(server: &StoreServer, id: i64, ttl: i64) -> Result<()> {
    server
        .client()?
        .lease
        .lease_grant(pb::LeaseGrantRequest { ttl, id })
        .await?;
    Ok(())
}

/// The TTL that a lease was granted with; 0 if it does not exist.
pub(crate) async fn granted_ttl(server: &StoreServer, id: i64) -> Result<i64> {
    let request = pb::LeaseTimeToLiveRequest { id, keys: false };
    Ok(server
        .client()?
        .lease
        .lease_time_to_live(request)
        .await?
        .get_ref()
        .granted_ttl)
}

pub(crate) async fn list(server: &StoreServer, prefix: &'static str) -> Result<Vec<KeyValue>> {
    let request = pb::RangeRequest {
        key: prefix.into(),
        range_end: prefix_end(prefix.as_bytes()),
        ..Default::default()
    };
    Ok(server.client()?.kv.range(request).await?.into_inner().kvs)
}
