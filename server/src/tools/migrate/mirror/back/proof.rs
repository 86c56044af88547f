//! Starts the user's etcd on a scratch copy of the way back, and compares the two stores' hashes.
//!
//! Promises: that etcd listens only on sockets in the scratch folder, and ends with this process.

use std::fs::{self, File};
use std::io::Write as _;
use std::os::fd::AsRawFd as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use ballast_api::ballast::v1::{WitnessRequest, WitnessResponse};
use ballast_api::error::Error as EtcdError;
use ballast_api::etcdserverpb::maintenance_client::MaintenanceClient;
use ballast_api::etcdserverpb::{AuthDisableRequest, HashKvRequest, InternalRaftRequest};
use tokio::process::Child;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::etcd_folder::{self, Point};
use super::follower;
use crate::client::{ClientError, Connection, Options, archive_client};
use crate::runtime::clock;
use crate::tools::migrate::etcd_wal::FIRST_SEGMENT;
use crate::tools::migrate::mirror::report::{self, Check};
use crate::tools::migrate::rehearsal::Server;
use crate::tools::migrate::rehearsal::child::{self, RealPaths};
use crate::tools::offline::staging;
use crate::transport::net::url::Url;

/// etcd wants a socket's name to look like a host and a port.
const CLIENT_SOCKET: &str = "client:0";
/// The time that etcd gets to start and to give its hash.
const TIME_MAX: Duration = Duration::from_mins(20);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A hash that differs is asked for again for this long. If the store has no live key, etcd's hash
/// also covers the records that a compaction has yet to delete.
const COMPACTION_WAIT: Duration = Duration::from_secs(10);
/// In HashKV, this revision stands for the current one.
const CURRENT_REVISION: i64 = 0;

/// Hashes the folder `member` as it was at `point`, and the store at the same revision. Hashes that
/// differ are no error here: the caller judges the result.
pub(super) async fn prove(
    etcd: &Path,
    source: &Connection,
    member: &Path,
    point: Point,
    scratch: &Path,
) -> Result<Check> {
    let began = clock::now();

    // A hash depends on the compact revision, so the store is asked first, and the copy then gets
    // the witness's compaction. etcd must never run on the folder itself.
    let witness = ask_witness(source, point).await?;
    let compact_revision = witness.compact_revision;
    let from = member.to_owned();
    let to = scratch.join("data/member");
    tokio::task::spawn_blocking(move || copy(&from, &to, point, compact_revision)).await??;

    // At exactly its compact revision, etcd answers with the hash from before that compaction. The
    // copy ends at `point`, so asking for its current revision avoids that.
    let revision = if point.revision == compact_revision {
        CURRENT_REVISION
    } else {
        point.revision
    };

    let log = scratch.join("etcd.log");
    let mut started = start(etcd, scratch, &log)?;
    let hashed = tokio::select! {
        in_time = timeout(TIME_MAX, ask_etcd(scratch, revision, witness.hash)) => {
            in_time.unwrap_or_else(|_| Err(anyhow!("etcd did not return a hash within {TIME_MAX:?}")))
        }
        status = started.wait() => Err(anyhow!("etcd ended with {}", status?)),
    };
    started.kill().await.context("stop etcd")?;

    // The cause is passed on only as text. As a client's error it would be taken for a failure of
    // the store's connection, and the mirror would try again for ever.
    let mirror_hash = hashed.map_err(|why| {
        let line = child::last_words(&log);
        anyhow!(
            "{} does not serve the copy: {why:#}; {line}",
            etcd.display()
        )
    })?;
    Ok(Check {
        time: report::now(),
        revision: point.revision,
        compact_revision,
        source_hash: witness.hash,
        mirror_hash,
        seconds: (clock::now() - began).as_secs_f64(),
    })
}

/// Asks the store for its hash at the revision of `point`.
async fn ask_witness(source: &Connection, point: Point) -> Result<WitnessResponse> {
    let request = WitnessRequest {
        revision: point.revision,
        compact_revision: point.compact_revision,
    };
    let call = async |channel| archive_client(channel).witness(request).await;
    match source.call(call).await {
        // A later proof can succeed, so this becomes an error that counts as transient.
        Err(error) if error.is(EtcdError::Compacted) => {
            bail!(source.error(Status::unavailable("a compaction overtook the proof")))
        }
        answer => Ok(answer?),
    }
}

/// Copies the folder as it was at `point`, and prepares the copy for a hash that can be compared.
fn copy(from: &Path, to: &Path, mut point: Point, compact_revision: i64) -> Result<()> {
    fs::create_dir_all(to)?;
    for name in ["snap", "wal"] {
        staging::copy(&from.join(name), &to.join(name))?;
    }

    // The follower may have extended the log since `point`.
    let mut log = File::options()
        .append(true)
        .open(to.join("wal").join(FIRST_SEGMENT))?;
    log.set_len(point.end.offset)?;

    // Up to two more entries give the copy the witness's compaction, and let this process ask for
    // the hash without a password.
    let compaction =
        (compact_revision > point.compact_revision).then(|| follower::compact(compact_revision));
    let disable_auth = point.auth.enabled.then(|| InternalRaftRequest {
        auth_disable: Some(AuthDisableRequest {}),
        ..InternalRaftRequest::default()
    });
    for command in compaction.into_iter().chain(disable_auth) {
        log.write_all(&etcd_folder::entry(&mut point.end, point.auth, command))?;
    }
    Ok(log.write_all(&point.end.commit())?)
}

/// Starts etcd on the copy in `scratch`, with its output in the file `log`.
fn start(etcd: &Path, scratch: &Path, log: &Path) -> Result<Child> {
    // etcd runs in the scratch folder, where a relative path would lead elsewhere. A name without a
    // slash stays as it is, and is looked up on the PATH.
    let has_folder = etcd.components().count() > 1;
    let program = if has_folder {
        std::path::absolute(etcd)?
    } else {
        etcd.to_owned()
    };

    // The environment is cleared because etcd takes settings from it. The copy is thrown away, so
    // it needs neither a quota nor syncs, and its only member can elect itself at once.
    let mut server = Server::of_program(program)?;
    server.variables = server.path_variable();
    scratch.clone_into(&mut server.working_dir);
    server.args = [
        "--data-dir=data",
        "--listen-peer-urls=unix://peer:0",
        &format!("--listen-client-urls=unix://{CLIENT_SOCKET}"),
        &format!("--advertise-client-urls=unix://{CLIENT_SOCKET}"),
        "--heartbeat-interval=10",
        "--election-timeout=100",
        "--quota-backend-bytes=-1",
        "--unsafe-no-fsync",
    ]
    .map(str::to_owned)
    .to_vec();
    child::start(&server, &RealPaths::default(), log)
}

/// Waits until the etcd in `scratch` listens, and returns its hash at `revision`.
async fn ask_etcd(scratch: &Path, revision: i64, expected: u32) -> Result<u32> {
    // The socket is reached through a descriptor of its folder, because the folder's own path may
    // be longer than a socket's can be.
    let folder = File::open(scratch)?;
    let socket = format!(
        "unix:///proc/self/fd/{}/{CLIENT_SOCKET}",
        folder.as_raw_fd()
    );
    let url = Url::parse(&socket).map_err(anyhow::Error::msg)?;
    let etcd = loop {
        match Connection::open(&url, None, &Options::default()).await {
            Err(ClientError::Unreachable(_)) => sleep(POLL_INTERVAL).await,
            opened => break opened?,
        }
    };

    // etcd compacts in the background, so a hash that differs may still become the expected one.
    let request = HashKvRequest { revision };
    let call = async |channel| MaintenanceClient::new(channel).hash_kv(request).await;
    let began = clock::now();
    let mut hash = etcd.call(call).await?.hash;
    while hash != expected && clock::now() - began < COMPACTION_WAIT {
        sleep(POLL_INTERVAL).await;
        hash = etcd.call(call).await?.hash;
    }
    Ok(hash)
}
