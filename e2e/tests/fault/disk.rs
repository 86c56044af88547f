//! Runs a member on a disk whose syncs fail or are slow, or which is full.
//!
//! No acknowledged write may be lost. An I/O error must stop the member, with the operation and the
//! file in its log. A full disk must be an error response for as long as possible.

use std::io::Read as _;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{DefragmentRequest, PutRequest, RangeRequest};
use ballast_api::supervision::exit;
use ballast_e2e::faults::power_cut_fs::{Names, PowerCutFs};
use ballast_e2e::progress::say;
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::suites::is_long;
use ballast_e2e::wait;
use ballast_testkit::http;
use tonic::Code;

const REDB: &str = "--storage-engine=redb";
const SLED: &str = "--storage-engine=sled";

const TIMEOUT: Duration = Duration::from_secs(30);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

/// Starts a member on a disk whose faults the test controls.
async fn start(flags: &[&str]) -> Result<(PowerCutFs, StoreServer)> {
    let disk = PowerCutFs::start(Names::Journal)?;
    let mut server = StoreServer::prepare(&Program::under_test()?, flags)?;
    server.set_data_dir(disk.path().join("data"));
    server.restart().await?;
    Ok((disk, server))
}

async fn put(client: &Client, key: &str, value: &[u8]) -> Result<(), tonic::Status> {
    let request = PutRequest {
        key: key.to_owned().into(),
        value: value.to_vec().into(),
        ..PutRequest::default()
    };
    let mut kv = client.kv.clone();
    match tokio::time::timeout(REQUEST_TIMEOUT, kv.put(request)).await {
        Ok(answer) => answer.map(drop),
        Err(_) => Err(tonic::Status::deadline_exceeded("no answer")),
    }
}

async fn get(client: &Client, key: &str) -> Result<Option<Vec<u8>>> {
    let request = RangeRequest {
        key: key.to_owned().into(),
        ..RangeRequest::default()
    };
    let answer = client.kv.clone().range(request).await?.into_inner();
    Ok(answer.kvs.first().map(|kv| kv.value.to_vec()))
}

/// Waits for the member to exit with a failure, and for one log line to contain all `words`.
fn ensure_exits_with(server: &mut StoreServer, words: &[&str]) -> Result<()> {
    let status = wait::wait_for_blocking("the member exits", TIMEOUT, || server.ended())?;
    ensure!(!status.success(), "the member exited with {status}");
    ensure_logged(server, words)
}

fn ensure_logged(server: &StoreServer, words: &[&str]) -> Result<()> {
    let log = server.log();
    let found = log
        .lines()
        .any(|line| words.iter().all(|word| line.contains(word)));
    ensure!(found, "no line of the log has {words:?}:\n{log}");
    Ok(())
}

type Acknowledged = Vec<(String, Vec<u8>)>;

async fn check(client: &Client, acknowledged: &[(String, Vec<u8>)]) -> Result<()> {
    for (key, value) in acknowledged {
        let found = get(client, key).await?;
        ensure!(
            found.as_ref() == Some(value),
            "{key}: {:?} bytes instead of {}",
            found.map(|found| found.len()),
            value.len()
        );
    }
    Ok(())
}

/// The event that follows the member's exit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Afterwards {
    PowerCut,
    /// The member first restarts and serves for a while. It then reads data from the page cache
    /// that never reached the disk.
    RestartAndPowerCut,
}

/// Fails `times` syncs of `file`. As on Linux, later syncs succeed without writing the lost data.
async fn a_sync_fails(
    engine: &str,
    file: &str,
    times: u64,
    words: &[&str],
    then: Afterwards,
) -> Result<()> {
    let (disk, mut server) = start(&[engine]).await?;
    let client = server.client()?;
    let mut acknowledged = Acknowledged::new();
    for number in 0.. {
        let (key, value) = (format!("k{number}"), format!("v{number}").into_bytes());
        if put(&client, &key, &value).await.is_err() {
            break;
        }
        acknowledged.push((key, value));
        ensure!(number < 5_000, "the member still accepts writes");
        if number == 20 {
            disk.ask(&format!("fail-sync {file} {times}"))?;
        }
    }
    ensure_exits_with(&mut server, words)?;
    ensure!(disk.stats()?.failed_syncs >= 1, "no sync failed");
    disk.ask("fail-sync none 0")?;
    if then == Afterwards::RestartAndPowerCut {
        server.restart().await?;
        let client = server.client()?;
        check(&client, &acknowledged).await?;
        for number in 0..50 {
            let (key, value) = (format!("after{number}"), b"v".to_vec());
            put(&client, &key, &value).await?;
            acknowledged.push((key, value));
        }
        disk.ask("off")?;
        server.kill()?;
    } else {
        disk.ask("off")?;
    }
    disk.cut(1)?;
    server.restart().await?;
    check(&server.client()?, &acknowledged).await?;
    say(&format!(
        "{engine}, {times} failed syncs of {file}, {then:?}: stopped, kept all {} writes",
        acknowledged.len()
    ));
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_sync_that_fails_stops_the_member_and_nothing_acknowledged_is_lost() -> Result<()> {
    let wal: &[&str] = &["sync", ".wal", "Input/output error"];
    let redb: &[&str] = &["commit", ".redb", "Input/output error"];
    // sled also syncs by itself, so either a write or a flush may be the first to fail.
    let sled: &[&str] = &[".sled", "Input/output error"];
    for (times, then) in [
        (1, Afterwards::PowerCut),
        (u64::MAX, Afterwards::PowerCut),
        (1, Afterwards::RestartAndPowerCut),
    ] {
        a_sync_fails(REDB, ".wal", times, wal, then).await?;
        a_sync_fails(REDB, ".redb", times, redb, then).await?;
        // sled names its file `db`.
        a_sync_fails(SLED, "db", times, sled, then).await?;
    }
    Ok(())
}

/// An engine writes while it opens. If that sync fails, the next start finds the data in the page
/// cache and must not assume that it is durable.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_failed_sync_during_startup_loses_no_write() -> Result<()> {
    // Purge the log, so that its replay cannot hide a loss in the database.
    let short_log = [
        "--snapshot-count=50",
        "--snapshot-catchup-entries=5",
        "--max-wals=1",
    ];
    for (engine, file) in [(REDB, ".redb"), (SLED, "db")] {
        let (disk, mut server) = start(&[&short_log[..], &[engine]].concat()).await?;
        let mut acknowledged = Acknowledged::new();
        for (round, puts) in [30, 200].into_iter().enumerate() {
            if round > 0 {
                server.kill()?;
                disk.ask(&format!("fail-sync {file} 1"))?;
                server.spawn()?;
                ensure_exits_with(&mut server, &["Input/output error"])?;
                disk.ask("fail-sync none 0")?;
                server.restart().await?;
            }
            let client = server.client()?;
            for number in 0..puts {
                let (key, value) = (format!("k{round}-{number}"), b"v".to_vec());
                put(&client, &key, &value).await?;
                acknowledged.push((key, value));
            }
        }
        disk.ask("off")?;
        server.kill()?;
        disk.cut(3)?;
        server.restart().await?;
        check(&server.client()?, &acknowledged).await?;
    }
    Ok(())
}

async fn metrics(server: &StoreServer) -> Result<String> {
    let (_, body) = http::get(&format!("http://{}/metrics", server.endpoint())).await?;
    Ok(body)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_put_waits_for_a_slow_sync() -> Result<()> {
    const SLOW: Duration = Duration::from_millis(300);
    let (disk, mut server) = start(&[]).await?;
    let client = server.client()?;
    put(&client, "before", b"1").await?;
    let sum = || async {
        let text = metrics(&server).await?;
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix("etcd_disk_wal_fsync_duration_seconds_sum "));
        anyhow::Ok(
            line.context("the WAL fsync histogram is missing")?
                .parse::<f64>()?,
        )
    };
    let before = sum().await?;
    disk.ask(&format!("slow-sync {}", SLOW.as_millis()))?;
    for number in 0..5 {
        let started = wait::now();
        put(&client, &format!("k{number}"), b"v").await?;
        ensure!(started.elapsed() >= SLOW, "answered before the sync");
    }
    let waited = sum().await? - before;
    ensure!(waited >= 1.5, "the histogram grew by {waited} s only");
    disk.ask("off")?;
    server.kill()?;
    disk.ask("slow-sync 0")?;
    disk.cut(2)?;
    server.restart().await?;
    let acknowledged: Acknowledged = (0..5).map(|n| (format!("k{n}"), b"v".to_vec())).collect();
    check(&server.client()?, &acknowledged).await
}

const VALUE_BYTES: usize = 128 << 10;

/// Returns a value that does not compress. The kernel generates it faster than a debug build.
fn large_value() -> Result<Vec<u8>> {
    let mut value = vec![0; VALUE_BYTES];
    std::fs::File::open("/dev/urandom")?.read_exact(&mut value)?;
    Ok(value)
}

/// Puts until the disk is this full, or until a put is refused.
async fn fill(
    (disk, client): (&PowerCutFs, &Client),
    used_bytes: u64,
    acknowledged: &mut Acknowledged,
) -> Result<Option<tonic::Status>> {
    while disk.stats()?.used_bytes < used_bytes {
        let number = acknowledged.len();
        let (key, value) = (format!("k{number}"), large_value()?);
        if let Err(refusal) = put(client, &key, &value).await {
            return Ok(Some(refusal));
        }
        acknowledged.push((key, value));
    }
    Ok(None)
}

/// Returns true if the member still serves reads, and false if it has exited.
async fn still_serves(server: &mut StoreServer, client: &Client) -> Result<bool> {
    wait::wait_for("the member serves a read or exits", TIMEOUT, || {
        let ended = server.ended();
        async move {
            if ended?.is_some() {
                return Ok(Some(false));
            }
            get(client, "k0").await?;
            Ok(Some(true))
        }
    })
    .await
}

/// There is space for the engine but not for the log's next segment, so the member keeps running.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_disk_without_space_for_the_log_refuses_writes_until_there_is_some() -> Result<()> {
    /// Less than a segment of the log, more than the engine takes at a time.
    const FREE_BYTES: u64 = 60 << 20;
    let (disk, mut server) = start(&[]).await?;
    let client = server.client()?;
    let mut acknowledged = Acknowledged::new();
    let refusal = loop {
        let used = disk.stats()?.used_bytes;
        disk.ask(&format!("full {}", used + FREE_BYTES))?;
        let refusal = fill((&disk, &client), used + (4 << 20), &mut acknowledged).await?;
        if let Some(refusal) = refusal {
            break refusal;
        }
        ensure!(
            acknowledged.len() < 5_000,
            "the member still accepts writes"
        );
    };
    ensure!(
        (refusal.code(), refusal.message())
            == (
                Code::ResourceExhausted,
                "etcdserver: mvcc: database space exceeded"
            ),
        "{refusal}"
    );
    ensure!(
        still_serves(&mut server, &client).await?,
        "the member exited"
    );
    check(&client, &acknowledged).await?;
    disk.ask("full max")?;
    wait::wait_for("writes succeed again", TIMEOUT, || async {
        Ok(put(&client, "again", b"1").await.ok())
    })
    .await?;
    server.kill()?;
    server.restart().await?;
    acknowledged.push(("again".to_owned(), b"1".to_vec()));
    check(&server.client()?, &acknowledged).await
}

/// A member refuses a snapshot that would take the space its log and database need.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_without_space_for_the_snapshot_waits_for_some() -> Result<()> {
    const STORED_BYTES: usize = 160 << 20;
    /// Room for one log segment, but not for the snapshot as well.
    const DISK_BYTES: u64 = 200 << 20;
    const LEFT_BYTES: u64 = 24 << 20;
    /// Sender and receiver throttle a snapshot on a loaded machine.
    const TRANSFER_TIMEOUT: Duration = Duration::from_mins(2);
    let flags = [
        "--snapshot-count=100",
        "--snapshot-catchup-entries=10",
        "--max-wals=1",
    ];
    let mut members = Members::start(Setup::new(Program::under_test()?, &flags), 1).await?;
    let client = members.client(0)?;
    for number in 0..STORED_BYTES / VALUE_BYTES {
        let value = large_value()?;
        put(&client, &format!("k{number}"), &value).await?;
    }
    let learner = members.add_unstarted(true).await?;
    let disk = PowerCutFs::start(Names::Journal)?;
    disk.ask(&format!("full {DISK_BYTES}"))?;
    let server = &mut members.all[learner].server;
    server.set_data_dir(disk.path().join("data"));
    server.spawn()?;
    let mut used_max = 0;
    wait::wait_for_blocking("the snapshot is refused", TRANSFER_TIMEOUT, || {
        used_max = used_max.max(disk.stats()?.used_bytes);
        let log = members.all[0].server.log();
        Ok(log.contains("bytes are free on its disk").then_some(()))
    })?;
    ensure!(
        used_max <= DISK_BYTES - LEFT_BYTES,
        "the learner used {used_max} of {DISK_BYTES} bytes"
    );
    ensure!(members.all[learner].server.alive()?, "the learner exited");
    disk.ask("full max")?;
    members.promote(learner).await?;
    let same = get(&members.client(learner)?, "k7").await?;
    ensure!(same.is_some_and(|value| value.len() == VALUE_BYTES));
    // Kill the learner before its disk is unmounted.
    members.all[learner].kill()
}

/// Reported in etcd-io/etcd#18810, cberner/redb#620, spacejam/sled#1533.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_loses_no_acknowledged_write() -> Result<()> {
    a_full_disk(REDB).await?;
    // sled writes each record several times, which is too slow for the short run.
    if is_long() {
        a_full_disk(SLED).await?;
    }
    Ok(())
}

async fn a_full_disk(engine: &str) -> Result<()> {
    let flags = [
        engine,
        "--detailed-exit-status",
        "--snapshot-count=200",
        "--snapshot-catchup-entries=10",
        "--max-wals=1",
    ];
    let (disk, mut server) = start(&flags).await?;
    let disk_bytes = if is_long() { 512 << 20 } else { 256 << 20 };
    disk.ask(&format!("full {disk_bytes}"))?;
    let client = server.client()?;
    let mut acknowledged = Acknowledged::new();
    let refusal = fill((&disk, &client), disk_bytes * 7 / 10, &mut acknowledged).await?;
    ensure!(refusal.is_none(), "refused at 70 %: {refusal:?}");

    // The copy does not fit beside the original.
    let used = disk.stats()?.used_bytes;
    let defragmentation = client
        .maintenance
        .clone()
        .defragment(DefragmentRequest {})
        .await;
    let refusal = defragmentation.expect_err("the disk has no space for it");
    say(&format!("defragmentation at 70 %: {refusal}"));
    wait::wait_for_blocking("the failed copy is gone", TIMEOUT, || {
        Ok((disk.stats()?.used_bytes <= used + (80 << 20)).then_some(()))
    })?;
    put(&client, "after the defragmentation", b"1").await?;
    acknowledged.push(("after the defragmentation".to_owned(), b"1".to_vec()));

    let refusal = fill((&disk, &client), u64::MAX, &mut acknowledged)
        .await?
        .context("no write was refused")?;
    say(&format!(
        "full after {} writes of {VALUE_BYTES} bytes: {:?}, {}",
        acknowledged.len(),
        refusal.code(),
        refusal.message()
    ));
    // If the log ran out of space, the member refuses writes and keeps running. If the engine did,
    // the member exits, and may serve reads until then.
    let is_refused = refusal.code() == Code::ResourceExhausted;
    if is_refused && still_serves(&mut server, &client).await? {
        check(&client, &acknowledged[..1]).await?;
        server.stop().await?;
    } else {
        let ended = || std::future::ready(server.ended());
        let status = wait::wait_for("the member exits", TIMEOUT, ended).await?;
        ensure!(status.code() == Some(exit::DISK_FULL.into()), "{status}");
        ensure_logged(&server, &["No space left on device"])?;
    }
    disk.ask("full max")?;
    server.restart().await?;
    let client = server.client()?;
    check(&client, &acknowledged).await?;
    put(&client, "with space again", b"1").await?;
    Ok(())
}
