//! Reproduces public bug reports that need a paused server, a stalled client or much data.
//!
//! It also checks the flags for log retention, and compares `--help` with etcd's. The other reports
//! are in `cluster_reports.rs` and `server/tests/wire`.

use std::collections::BTreeMap;
use std::os::unix::fs::MetadataExt as _;
use std::path::PathBuf;
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::puts::{put, put_many};
use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::checks::slow_reader::SlowReader;
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::wait;
use pb::request_op::Request;
use pb::watch_request::RequestUnion;
use rand::RngExt as _;
use rustix::process::{Pid, Signal, kill_process};
use tonic::{Code, Streaming};

fn signal(server: &StoreServer, signal: Signal) -> Result<()> {
    let pid = i32::try_from(server.pid()?)?;
    let pid = Pid::from_raw(pid).context("invalid process id")?;
    Ok(kill_process(pid, signal)?)
}

/// Writes 50,000 keys in transactions of 100.
async fn fill(client: &Client) -> Result<()> {
    let mut writers = Vec::new();
    for writer in 0..10 {
        let mut kv = client.kv.clone();
        writers.push(tokio::spawn(async move {
            for txn in 0..50 {
                let puts = (0..100).map(|n| pb::RequestOp {
                    request: Some(Request::RequestPut(put(
                        format!("all/{writer}-{txn:02}-{n:02}"),
                        "v",
                    ))),
                });
                let success = puts.collect();
                kv.txn(pb::TxnRequest {
                    success,
                    ..pb::TxnRequest::default()
                })
                .await?;
            }
            anyhow::Ok(())
        }));
    }
    for writer in writers {
        writer.await??;
    }
    Ok(())
}

/// Stops and continues a process at short random intervals until `over` is set.
async fn pause_repeatedly(pid: Pid, done: Arc<AtomicBool>) -> Result<()> {
    while !done.load(Ordering::Acquire) {
        let (running, stopped) = {
            let mut random = rand::rng();
            (random.random_range(5..60), random.random_range(1..20))
        };
        tokio::time::sleep(Duration::from_millis(running)).await;
        kill_process(pid, Signal::STOP)?;
        tokio::time::sleep(Duration::from_millis(stopped)).await;
        kill_process(pid, Signal::CONT)?;
    }
    Ok(())
}

/// etcd-io/etcd#14110: reads that were canceled midway crashed the process.
async fn cancelled_reads() -> Result<()> {
    const READS: usize = 500;
    let mut server = StoreServer::start(&Program::under_test()?, &[]).await?;
    let client = server.client()?;
    fill(&client).await?;
    let all = || pb::RequestOp {
        request: Some(Request::RequestRange(pb::RangeRequest {
            key: "all/".into(),
            range_end: "all0".into(),
            serializable: true,
            ..pb::RangeRequest::default()
        })),
    };
    let large_read = || pb::TxnRequest {
        success: vec![all(), all()],
        ..pb::TxnRequest::default()
    };

    // Reads that have begun may run to their end, so a slow machine gets the time of one round.
    let started = wait::now();
    client.kv.clone().txn(large_read()).await?;
    let wait_max = Duration::from_secs(5).max(10 * started.elapsed());

    let mut codes: BTreeMap<String, usize> = BTreeMap::new();
    let pid = Pid::from_raw(i32::try_from(server.pid()?)?).context("invalid process id")?;
    let done = Arc::new(AtomicBool::new(false));
    let pausing = tokio::spawn(pause_repeatedly(pid, Arc::clone(&done)));
    for round in 0..READS / 10 {
        let mut reading = Vec::new();
        for _ in 0..10 {
            let mut kv = client.kv.clone();
            let deadline = Duration::from_millis(rand::rng().random_range(1..=5));
            let mut request = tonic::Request::new(large_read());
            request.set_timeout(deadline);
            reading.push(tokio::spawn(async move { kv.txn(request).await.map(drop) }));
        }
        for read in reading {
            let code = match read.await? {
                Ok(()) => "Ok".to_owned(),
                Err(status) => {
                    ensure!(
                        matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled),
                        "round {round}: {status:?}"
                    );
                    format!("{:?}", status.code())
                }
            };
            *codes.entry(code).or_default() += 1;
        }
    }
    done.store(true, Ordering::Release);
    pausing.await??;
    ensure!(server.alive()?, "the server exited:\n{}", server.log());
    let started = wait::now();
    let counted = client
        .kv
        .clone()
        .range(pb::RangeRequest {
            key: "all/".into(),
            range_end: "all0".into(),
            count_only: true,
            ..pb::RangeRequest::default()
        })
        .await?
        .into_inner();
    ensure!(counted.count == 50_000, "{}", counted.count);
    // The next read must not queue behind the canceled ones.
    let waited = started.elapsed();
    ensure!(waited < wait_max, "the next read took {waited:?}");
    say(&format!("p06: {codes:?}; the next read took {waited:?}"));
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn canceled_reads_neither_crash_nor_delay_the_server() {
    if let Err(error) = cancelled_reads().await {
        panic!("{error:#}");
    }
}

/// An open watch stream.
struct WatchStream {
    requests: tokio::sync::mpsc::UnboundedSender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl WatchStream {
    async fn open(client: &Client) -> Result<Self> {
        let (requests, sent) = tokio::sync::mpsc::unbounded_channel();
        let sent = tokio_stream::wrappers::UnboundedReceiverStream::new(sent);
        let responses = client.watch.clone().watch(sent).await?.into_inner();
        Ok(Self {
            requests,
            responses,
        })
    }

    fn create(&self, start_revision: i64) -> Result<()> {
        let request = pb::WatchCreateRequest {
            key: "s/".into(),
            range_end: "s0".into(),
            start_revision,
            prev_kv: true,
            ..pb::WatchCreateRequest::default()
        };
        let request_union = Some(RequestUnion::CreateRequest(request));
        Ok(self.requests.send(pb::WatchRequest { request_union })?)
    }

    async fn next(&mut self) -> Result<pb::WatchResponse> {
        let next = tokio::time::timeout(Duration::from_secs(30), self.responses.message());
        next.await
            .context("no watch response in time")??
            .context("the stream ended")
    }
}

fn resident_mib(server: &StoreServer) -> Result<u64> {
    let status = std::fs::read_to_string(format!("/proc/{}/status", server.pid()?))?;
    let line = status.lines().find(|line| line.starts_with("VmRSS:"));
    let kib: u64 = line
        .and_then(|line| line.split_whitespace().nth(1))
        .context("no VmRSS in the process status")?
        .parse()?;
    Ok(kib / 1024)
}

/// etcd-io/etcd#17529: the watchers of a client that stopped reading skipped events.
async fn slow_reader() -> Result<()> {
    const WATCHERS: usize = 200;
    const REVISIONS: usize = 8_000;
    const VALUE_BYTES: usize = 4096;
    /// Room for the caches, pending writes and one stream's buffer. A copy of the events for each
    /// watcher would take 12 GiB.
    const GROWTH_MIB_MAX: u64 = 320;
    let flags = ["--value-cache-bytes=67108864"];
    let mut server = StoreServer::start(&Program::under_test()?, &flags).await?;
    let client = server.client()?;
    let mut slow = WatchStream::open(&server.client()?).await?;
    for _ in 0..WATCHERS {
        slow.create(0)?;
    }
    for _ in 0..WATCHERS {
        ensure!(slow.next().await?.created);
    }
    // A client that keeps reading must not be delayed.
    let mut quick = WatchStream::open(&server.client()?).await?;
    quick.create(0)?;
    ensure!(quick.next().await?.created);
    let reading = tokio::spawn(async move {
        let mut seen = 1;
        while seen < 1 + REVISIONS as i64 {
            for event in quick.next().await?.events {
                let revision = event.kv.context("the event has no key-value")?.mod_revision;
                ensure!(revision == seen + 1, "{revision} after {seen}");
                seen = revision;
            }
        }
        anyhow::Ok(())
    });
    let before = resident_mib(&server)?;
    let started = wait::now();
    put_many(std::slice::from_ref(&client), REVISIONS, |n| {
        put(format!("s/{:02}", n % 50), vec![b'x'; VALUE_BYTES])
    })
    .await?;
    let wrote = started.elapsed();
    reading.await??;
    let grown = resident_mib(&server)?.saturating_sub(before);
    ensure!(grown <= GROWTH_MIB_MAX, "the server grew by {grown} MiB");
    let head = 1 + REVISIONS as i64;
    let compacted = head - 5;
    let compaction = pb::CompactionRequest {
        revision: compacted,
        physical: false,
    };
    client.kv.clone().compact(compaction).await?;

    let mut reader = SlowReader::new(WATCHERS, head);
    while !reader.is_done() {
        reader.observe(slow.next().await?)?;
    }
    let (canceled, events) = (reader.canceled, reader.events);
    ensure!(canceled > 0, "the client was too quick for this test");
    // A canceled watcher can resume at the compact revision.
    slow.create(compacted)?;
    let mut last = compacted - 1;
    while last < head {
        for event in slow.next().await?.events {
            last = event.kv.context("the event has no key-value")?.mod_revision;
        }
    }
    say(&format!(
        "p08: {REVISIONS} puts in {wrote:?}, grown by {grown} MiB; \
         {canceled} of {WATCHERS} watchers canceled, after {events} events"
    ));
    ensure!(server.alive()?);
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_slow_reader_misses_no_event_and_delays_no_other_client() {
    if let Err(error) = slow_reader().await {
        panic!("{error:#}");
    }
}

/// The TTLs in keepalive responses before and after the pause, and the final state of the store.
#[derive(Debug)]
struct LeaseSeen {
    before: Vec<i64>,
    after: Vec<i64>,
    key: bool,
    revision: i64,
}

/// Renews a lease every second while the server is stopped for `pause`.
async fn paused(program: Program, ttl: i64, pause: Duration) -> Result<LeaseSeen> {
    let server = StoreServer::start(&program, &[]).await?;
    let mut client = server.client()?;
    let grant = pb::LeaseGrantRequest { ttl, id: 15 };
    client.lease.lease_grant(grant).await?;
    let leased = pb::PutRequest {
        lease: 15,
        ..put("st/1", "v")
    };
    client.kv.put(leased).await?;
    let keepalives = futures::stream::unfold((), |()| async {
        tokio::time::sleep(Duration::from_secs(1)).await;
        Some((pb::LeaseKeepAliveRequest { id: 15 }, ()))
    });
    let mut answers = client
        .lease
        .lease_keep_alive(keepalives)
        .await?
        .into_inner();
    let mut seen = LeaseSeen {
        before: Vec::new(),
        after: Vec::new(),
        key: false,
        revision: 0,
    };
    for _ in 0..2 {
        seen.before
            .push(answers.message().await?.context("no response")?.ttl);
    }
    signal(&server, Signal::STOP)?;
    tokio::time::sleep(pause).await;
    signal(&server, Signal::CONT)?;
    // Read the responses to all keepalives sent during the pause, and two more.
    let awaited = 2 + pause.as_secs();
    for _ in 0..awaited {
        let answer = tokio::time::timeout(Duration::from_secs(20), answers.message()).await;
        let answer = answer.context("no answer to a keepalive")??;
        seen.after.push(answer.context("no response")?.ttl);
    }
    let read = pb::RangeRequest {
        key: "st/1".into(),
        ..pb::RangeRequest::default()
    };
    let answer = client.kv.range(read).await?.into_inner();
    seen.key = answer.count == 1;
    seen.revision = answer.header.context("no header")?.revision;
    Ok(seen)
}

/// The single-member half of etcd-io/etcd#15247. After a pause, the leader neither renews a lease
/// that expired meanwhile nor deletes the key of one that did not. No other member could have
/// renewed the lease, so a pause longer than its TTL expires it, as on etcd.
async fn paused_leader() -> Result<()> {
    let start = |program: Result<Program>, ttl, secs| -> Result<_> {
        let program = program?;
        Ok(tokio::spawn(paused(
            program,
            ttl,
            Duration::from_secs(secs),
        )))
    };
    let short = start(Program::under_test(), 20, 3)?;
    let long = start(Program::under_test(), 6, 10)?;
    let on_etcd = start(Program::etcd(), 6, 10)?;
    let (short, long, on_etcd) = (short.await??, long.await??, on_etcd.await??);
    say(&format!(
        "p15: {short:?}\np15: {long:?}\np15, etcd: {on_etcd:?}"
    ));
    ensure!(
        short.key && short.revision == 2 && short.after.iter().all(|ttl| *ttl == 20),
        "a pause shorter than the lease: {short:?}"
    );
    for seen in [&long, &on_etcd] {
        ensure!(
            !seen.key && seen.revision == 3 && seen.after.iter().all(|ttl| *ttl == 0),
            "a pause longer than the lease: {seen:?}"
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_paused_leader_renews_no_expired_lease() {
    if let Err(error) = paused_leader().await {
        panic!("{error:#}");
    }
}

/// The log's files, and the bytes allocated to each.
fn segments(server: &StoreServer) -> Result<Vec<(PathBuf, u64)>> {
    let mut found = Vec::new();
    for entry in std::fs::read_dir(server.data_dir().join("member/wal"))? {
        let path = entry?.path();
        if path.extension().is_some_and(|extension| extension == "wal") {
            match std::fs::metadata(&path) {
                // Purged since the folder was listed.
                Err(error) if error.kind() == std::io::ErrorKind::NotFound => {}
                metadata => found.push((path, metadata?.blocks() * 512)),
            }
        }
    }
    found.sort();
    Ok(found)
}

/// Checks `--max-wals`, `--snapshot-count` and `--snapshot-catchup-entries`.
async fn log_retention() -> Result<()> {
    const SEGMENT_BYTES: u64 = 64 << 20;
    const LARGE: i64 = 135;
    const SMALL: i64 = 60;
    let program = Program::under_test()?;
    let mut kept = StoreServer::start(&program, &["--max-wals=0", "--snapshot-count=20"]).await?;
    let few = [
        "--max-wals=1",
        "--snapshot-count=20",
        "--snapshot-catchup-entries=10",
    ];
    let mut purged = StoreServer::start(&program, &few).await?;
    let lagging = [
        "--max-wals=1",
        "--snapshot-count=20",
        "--snapshot-catchup-entries=1000",
    ];
    let mut held = StoreServer::start(&program, &lagging).await?;
    for server in [&kept, &purged, &held] {
        let mut kv = server.client()?.kv;
        // Fill a little more than two segments, then add enough entries to allow their purge.
        for n in 0..LARGE {
            kv.put(put(format!("w/{}", n % 5), vec![b'x'; 1_048_576]))
                .await?;
        }
        for _ in 0..SMALL {
            kv.put(put("w/0", "v")).await?;
        }
        for (path, allocated) in segments(server)? {
            ensure!(
                allocated >= SEGMENT_BYTES,
                "{} has {allocated} bytes",
                path.display()
            );
        }
    }
    let count = |server: &StoreServer| anyhow::Ok(segments(server)?.len());
    ensure!(count(&kept)? == 3, "{:?}", segments(&kept)?);
    ensure!(count(&held)? == 3, "{:?}", segments(&held)?);
    wait::wait_for_blocking("the log is purged", Duration::from_mins(1), || {
        ensure!(count(&purged)? <= 1, "{:?}", segments(&purged)?);
        Ok(Some(()))
    })?;
    for server in [&mut kept, &mut purged, &mut held] {
        server.kill()?;
        server.restart().await?;
        let read = pb::RangeRequest {
            key: "w/".into(),
            range_end: "w0".into(),
            ..pb::RangeRequest::default()
        };
        let answer = server.client()?.kv.range(read).await?.into_inner();
        ensure!(
            answer.count == 5 && answer.header.context("no header")?.revision == 1 + LARGE + SMALL
        );
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn log_retention_follows_the_flags() {
    if let Err(error) = log_retention().await {
        panic!("{error:#}");
    }
}

/// Flags and their defaults as `--help` shows them.
fn help_flags(program: &Program) -> Result<BTreeMap<String, String>> {
    let output = Command::new(&program.path).arg("--help").output()?;
    let text = String::from_utf8(output.stdout)?;
    let mut flags = BTreeMap::new();
    for line in text.lines() {
        let Some((name, rest)) = line
            .trim_start()
            .strip_prefix("--")
            .map(|line| line.split_once(' ').unwrap_or((line, "")))
        else {
            continue;
        };
        let default = rest
            .trim()
            .strip_prefix('\'')
            .and_then(|rest| rest.split_once('\''));
        flags.insert(
            name.to_owned(),
            default
                .map_or(rest.trim(), |(default, _)| default)
                .to_owned(),
        );
    }
    Ok(flags)
}

/// Checks that every flag in etcd's `--help` exists, with the same default, except that `--cors`
/// allows no origin.
fn compare_flags() -> Result<()> {
    /// etcd's help lists these, but they are not flags.
    const NOT_FLAGS: [&str; 2] = ["discovery", "discovery-proxy"];
    /// The two help texts describe these defaults differently.
    const REWORDED: [&str; 6] = [
        "data-dir",
        "max-concurrent-streams",
        "backend-batch-interval",
        "compaction-batch-limit",
        "watch-progress-notify-interval",
        "v2-deprecation",
    ];
    let (on_etcd, ours) = (
        help_flags(&Program::etcd()?)?,
        help_flags(&Program::under_test()?)?,
    );
    let mut differences = Vec::new();
    for (name, default) in &on_etcd {
        if NOT_FLAGS.contains(&name.as_str()) {
            continue;
        }
        match ours.get(name) {
            None => differences.push(format!("--{name} is not known")),
            Some(own) if name == "cors" => ensure!(own.is_empty(), "--cors allows {own:?}"),
            // etcd lists some flags without a default.
            Some(own) if own == default || default.is_empty() => {}
            Some(_) if REWORDED.contains(&name.as_str()) => {}
            Some(own) => differences.push(format!("--{name} is {own:?} and not {default:?}")),
        }
    }
    ensure!(
        on_etcd.len() > 100,
        "etcd's help lists only {} flags",
        on_etcd.len()
    );
    ensure!(differences.is_empty(), "{}", differences.join("\n"));
    Ok(())
}

#[test]
fn every_etcd_flag_exists_with_the_same_default() {
    if let Err(error) = compare_flags() {
        panic!("{error:#}");
    }
}
