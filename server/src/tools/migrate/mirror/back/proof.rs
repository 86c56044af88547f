//! Starts the user's etcd on a scratch copy of the way back, and compares the two stores' hashes.
//!
//! Promises: that etcd listens only on sockets in the scratch folder, and ends with this process.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use ballast_api::ballast::v1::WitnessRequest;
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::etcdserverpb::{AuthDisableRequest, HashKvRequest, InternalRaftRequest};
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::follower;
use super::standby::{self, Point};
use crate::consensus::client::{ClientError, Connection, Options};
use crate::runtime::clock;
use crate::tools::migrate::etcd_wal::FIRST_SEGMENT;
use crate::tools::migrate::mirror::report::{self, Check};
use crate::tools::offline::staging;
use crate::transport::net::url::Url;

/// etcd wants a socket's name to look like a host and a port.
const CLIENT_SOCKET: &str = "client:0";
/// For etcd's start and its hash.
const TIME_MAX: Duration = Duration::from_mins(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Without a live key, etcd also hashes the records that a compaction has yet to delete.
const COMPACTION_WAIT: Duration = Duration::from_secs(10);

pub(super) async fn prove(
    etcd: &Path,
    source: &Connection,
    member: &Path,
    point: Point,
    scratch: &Path,
) -> Result<Check> {
    let began = clock::now();
    let request = WitnessRequest {
        revision: point.revision,
        compact_revision: point.compact_revision,
    };
    let call = async |channel| follower::client(channel).witness(request).await;
    let witness = match source.call(call).await {
        Err(error) if error.is(EtcdError::Compacted) => {
            bail!(source.error(Status::unavailable("a compaction overtook the proof")))
        }
        answer => answer?,
    };
    let (from, to) = (member.to_owned(), scratch.join("data/member"));
    let compact_revision = witness.compact_revision;
    tokio::task::spawn_blocking(move || copy(&from, &to, point, compact_revision)).await??;

    let log = scratch.join("etcd.log");
    let mut child = start(etcd, scratch, &log)?;
    // At exactly its compact revision, etcd answers with the hash from before that compaction.
    let revision = Some(point.revision).filter(|it| *it != compact_revision);
    let hashed = tokio::select! {
        hash = timeout(TIME_MAX, hash(scratch, revision.unwrap_or(0), witness.hash)) => {
            hash.unwrap_or_else(|_| Err(anyhow!("it gave no hash within {TIME_MAX:?}")))
        }
        status = child.wait() => Err(anyhow!("it ended with {}", status?)),
    };
    child.kill().await.context("stop etcd")?;
    // Only as text, so that it is not taken for a failure of the store's connection.
    let hash = hashed.map_err(|why| {
        let log = fs::read_to_string(&log).unwrap_or_default();
        let mut lines = log.lines().rev();
        let fatal = lines
            .clone()
            .find(|it| it.contains("\"fatal\"") || it.contains("panic"));
        let last = fatal.or(lines.next()).unwrap_or_default();
        anyhow!(
            "{} does not serve the copy: {why:#}; {last:.500}",
            etcd.display()
        )
    })?;
    Ok(Check {
        time: report::now(),
        revision: point.revision,
        compact_revision,
        source_hash: witness.hash,
        mirror_hash: hash,
        seconds: (clock::now() - began).as_secs_f64(),
    })
}

/// Copies the folder as it was at `point`. Two more entries give it the witness's compaction, and
/// then let this process ask for the hash without a password.
fn copy(from: &Path, to: &Path, mut point: Point, compact_revision: i64) -> Result<()> {
    fs::create_dir_all(to)?;
    for name in ["snap", "wal"] {
        staging::copy(&from.join(name), &to.join(name))?;
    }
    let mut log = File::options()
        .append(true)
        .open(to.join("wal").join(FIRST_SEGMENT))?;
    log.set_len(point.end.offset)?;
    let compact =
        (compact_revision > point.compact_revision).then(|| follower::compact(compact_revision));
    let open = point.auth.enabled.then(|| InternalRaftRequest {
        auth_disable: Some(AuthDisableRequest {}),
        ..InternalRaftRequest::default()
    });
    for command in compact.into_iter().chain(open) {
        log.write_all(&standby::entry(&mut point.end, point.auth, command))?;
    }
    Ok(log.write_all(&point.end.commit())?)
}

fn start(etcd: &Path, scratch: &Path, log: &Path) -> Result<Child> {
    let log = File::create(log)?;
    let client = format!("unix://{CLIENT_SOCKET}");
    // A name without a slash is looked up on the PATH.
    let has_folder = etcd.components().count() > 1;
    let program = if has_folder {
        std::path::absolute(etcd)?
    } else {
        etcd.to_owned()
    };
    let started = Command::new("/proc/self/exe")
        .args(["mirror", "child", "--"])
        .arg(program)
        .args(["--data-dir=data", "--listen-peer-urls=unix://peer:0"])
        .arg(format!("--listen-client-urls={client}"))
        .arg(format!("--advertise-client-urls={client}"))
        .args(["--heartbeat-interval=10", "--election-timeout=100"])
        .args(["--quota-backend-bytes=-1", "--unsafe-no-fsync"])
        .env_clear()
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)))
        .current_dir(scratch)
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log)
        .kill_on_drop(true)
        .spawn();
    started.with_context(|| format!("start {}", etcd.display()))
}

async fn hash(scratch: &Path, revision: i64, expected: u32) -> Result<u32> {
    // The folder's own path may be longer than a socket's can be.
    let folder = File::open(scratch)?;
    let url = format!(
        "unix:///proc/self/fd/{}/{CLIENT_SOCKET}",
        folder.as_raw_fd()
    );
    let url = Url::parse(&url).map_err(anyhow::Error::msg)?;
    let etcd = loop {
        match Connection::open(&url, None, &Options::default()).await {
            Err(ClientError::Unreachable(_)) => sleep(POLL_INTERVAL).await,
            opened => break opened?,
        }
    };
    let request = HashKvRequest { revision };
    let call = async |channel| MaintenanceClient::new(channel).hash_kv(request).await;
    let (began, mut hash) = (clock::now(), etcd.call(call).await?.hash);
    while hash != expected && clock::now() - began < COMPACTION_WAIT {
        sleep(POLL_INTERVAL).await;
        hash = etcd.call(call).await?.hash;
    }
    Ok(hash)
}
