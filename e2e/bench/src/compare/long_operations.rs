//! Times what an administrator waits for, on a member that has nothing else to do.
//!
//! Promises: each result is checked, so a server cannot win by doing less.
//!
//! Not here: what these operations cost other clients (`kube.rs`, `learner.rs`, `latency.rs`).

use std::fs::File;
use std::ops::Range;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{self as pb, watch_request::RequestUnion};
use ballast_e2e::diff::prefix_end;
use ballast_e2e::host::{command, tools};
use ballast_e2e::load::closed_loop;
use ballast_e2e::load::requests::{compact, defragment, snapshot};
use ballast_e2e::servers::members::Members;
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::wait;
use bytes::Bytes;
use tokio_stream::StreamExt as _;

use super::Steps;
use crate::cost::{Cost, MIB, database_mib, settle};
use crate::data_set::DataSet;
use crate::pods::Pods;
use crate::table::{Metric, Results, Samples};
use crate::{deployed, page_cache};

pub(crate) const ROW: &str = "long-operations";

/// Describes the row on the results page.
pub(crate) const METHOD: &str = "\
One member holds 100,000 pods of 4 KB, and does one thing at a time.

- `long-fill`: every pod is written three times, in an order that is not that of the keys.
- `long-restart`: from SIGKILL until the server is ready.
- `long-list-500`: all pods in pages of 500, right after the restart. `long-list-10000` follows it.
- `long-list-stream`: all pods by one RangeStream.
- `long-list-keys`: the keys without their values, at a revision since which all were replaced.
- `long-history`: `ballast history` of one pod. etcd has no such command.
- `long-watch`: a watcher gets the last third of the history, with `prev_kv`.
- `long-compaction`: a physical compaction removes two thirds of the records.
- `long-defragment`, `long-hash`, `long-snapshot`: Defragment, HashKV and Snapshot, after that.
- `long-restore`: `snapshot restore` of that snapshot, until a new member serves all pods.
- `long-learner`: a new learner starts, beside one put a second, until it serves all pods. etcd's
  may wait 7 s for a request to time out, which makes the ratio better than the transfer is.";

pub(crate) const MILLION_ROW: &str = "million-pods";

/// Describes that row on the results page.
pub(crate) const MILLION_METHOD: &str = "\
The row `long-operations` with a million pods, up to the snapshot. It leaves out the small pages and
the watch, which are slow on etcd.";

const PODS: u64 = 100_000;
pub(super) const WRITES_PER_OBJECT: u64 = 3;
/// A prime, so that its multiples visit every object once.
const STRIDE: u64 = 104_729;
const CONNECTIONS: usize = 8;
pub(super) const QUOTA: &str = "--quota-backend-bytes=8589934592";
pub(super) const STEP_TIMEOUT: Duration = Duration::from_mins(5);
/// The leader is idle for most of the time between two puts.
const PUT_INTERVAL: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Runs the row.
pub(super) async fn run(
    program: &Program,
    flags: &[&str],
    steps: Steps,
    divide: u64,
) -> Result<Results> {
    let pods = Pods::new((PODS / divide).max(1_000));
    let lists = [("long-list-500", 500), ("long-list-10000", 10_000)];
    Box::pin(run_on(&pods, &lists, program, flags, steps)).await
}

pub(super) async fn run_million(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    let pods = Pods::new((10 * PODS / divide).max(1_000));
    let lists = [("long-list-10000", 10_000)];
    Box::pin(run_on(&pods, &lists, program, flags, Steps::Million)).await
}

/// Runs the steps on one member. Each of `lists` has a name, and the number of keys in a page.
pub(crate) async fn run_on<Objects: DataSet>(
    objects: &Objects,
    lists: &[(&'static str, i64)],
    program: &Program,
    flags: &[&str],
    steps: Steps,
) -> Result<Results> {
    let mut members = Members::start(deployed::setup(program, flags), 1).await?;
    let stored = Stored::of(objects);
    let mut results = Results::new();

    let server = &mut members.all[0].server;
    let fill_timeout = STEP_TIMEOUT * objects.count().div_ceil(PODS) as u32;
    let mut filled = timed_within(fill_timeout, server, fill(server, objects)).await?;
    settle(server).await?;
    let anonymous = Cost::of(server.pid()?)?.anonymous;
    filled.set(Metric::Anonymous, anonymous as f64 / MIB);
    filled.set(Metric::File, database_mib(server)?);
    results.push(("long-fill", filled));

    let cached = page_cache::lock(&[server.data_dir()]).await;
    results.push(("long-restart", restart(server).await?));

    let client = server.client()?;
    let revision = client.current_revision().await?;
    if steps != Steps::Maintenance {
        for &(name, limit) in lists {
            results.push((name, timed(server, list(&client, stored, limit)).await?));
        }
        let streamed = timed(server, list_by_stream(&client, stored)).await?;
        results.push(("long-list-stream", streamed));

        let replaced = revision - i64::try_from(stored.count)?;
        let keys = timed(server, list_keys(&client, stored, replaced)).await?;
        results.push(("long-list-keys", keys));
    }
    if steps == Steps::Lists {
        return Ok(results);
    }

    if steps == Steps::All {
        if !program.is_etcd() {
            let read = timed(server, history(server, Objects::key(0))).await?;
            results.push(("long-history", read));
        }
        let watched = timed(server, watch(&client, stored, revision)).await?;
        results.push(("long-watch", watched));
    }

    settle(server).await?;
    let compacted = timed(server, compact(client.clone(), revision)).await?;
    results.push(("long-compaction", compacted));

    // A defragmentation replaces the file, and the lock would hold on to the old one.
    settle(server).await?;
    drop(cached);
    let mut defragmented = timed(server, defragment(client.clone())).await?;
    defragmented.set(Metric::File, database_mib(server)?);
    results.push(("long-defragment", defragmented));
    if steps == Steps::Maintenance {
        return Ok(results);
    }

    let _cached = page_cache::lock(&[server.data_dir()]).await;
    results.push(("long-hash", timed(server, hash(&client)).await?));
    results.push(("long-snapshot", download(server, &client).await?));
    if steps == Steps::Million {
        return Ok(results);
    }

    results.push(("long-restore", restore(server, stored).await?));
    results.push(("long-learner", add_learner(&mut members, stored).await?));
    Ok(results)
}

/// What a member holds after a [`fill`].
#[derive(Clone, Copy)]
pub(super) struct Stored {
    prefix: &'static str,
    count: u64,
}

impl Stored {
    pub(super) fn of<Objects: DataSet>(objects: &Objects) -> Self {
        Self {
            prefix: Objects::PREFIX,
            count: objects.count(),
        }
    }

    fn range(self) -> pb::RangeRequest {
        pb::RangeRequest {
            key: self.prefix.into(),
            range_end: prefix_end(self.prefix.as_bytes()),
            ..Default::default()
        }
    }

    fn check_listed(self, listed: u64) -> Result<()> {
        let count = self.count;
        ensure!(
            listed == count,
            "the list holds {listed} objects of {count}"
        );
        Ok(())
    }
}

/// The time that `work` takes, and the CPU time of the server meanwhile.
pub(super) async fn timed(
    server: &StoreServer,
    work: impl Future<Output = Result<()>>,
) -> Result<Samples> {
    timed_within(STEP_TIMEOUT, server, work).await
}

async fn timed_within(
    timeout: Duration,
    server: &StoreServer,
    work: impl Future<Output = Result<()>>,
) -> Result<Samples> {
    let (before, started) = (Cost::of(server.pid()?)?, wait::now());
    tokio::time::timeout(timeout, work).await??;

    let mut samples = Samples::of(Metric::Seconds, started.elapsed().as_secs_f64());
    let cpu = Cost::of(server.pid()?)?.cpu.saturating_sub(before.cpu);
    samples.set(Metric::CpuTotal, cpu.as_secs_f64());
    Ok(samples)
}

/// Writes each object three times.
pub(super) async fn fill(server: &StoreServer, objects: &impl DataSet) -> Result<()> {
    let writes = WRITES_PER_OBJECT * objects.count();
    write_objects(&connect(server)?, objects, 0..writes).await
}

pub(super) fn connect(server: &StoreServer) -> Result<Vec<Client>> {
    (0..CONNECTIONS).map(|_| server.client()).collect()
}

/// Sends the writes of a fill that have these numbers.
pub(super) async fn write_objects<Objects: DataSet>(
    clients: &[Client],
    objects: &Objects,
    writes: Range<u64>,
) -> Result<()> {
    let count = objects.count();
    let write = |mut client: Client, offset: u64| {
        let write = writes.start + offset;
        let number = write * STRIDE % count;
        let request = pb::PutRequest {
            key: Objects::key(number),
            value: objects.value(number, write / count),
            ..Default::default()
        };
        async move { Ok(client.kv.put(request).await.map(drop)?) }
    };
    closed_loop(clients, writes.end - writes.start, write).await?;
    Ok(())
}

async fn restart(server: &mut StoreServer) -> Result<Samples> {
    server.kill()?;
    let started = wait::now();
    server.spawn()?;
    server.wait_ready(STEP_TIMEOUT).await?;
    Ok(Samples::of(
        Metric::Seconds,
        started.elapsed().as_secs_f64(),
    ))
}

/// Lists as kube-apiserver does: each page is at the revision of the first.
async fn list(client: &Client, stored: Stored, limit: i64) -> Result<()> {
    let mut request = pb::RangeRequest {
        limit,
        ..stored.range()
    };
    let mut listed = 0;
    loop {
        let page = client.kv.clone().range(request.clone()).await?.into_inner();
        listed += page.kvs.len() as u64;
        if !page.more {
            return stored.check_listed(listed);
        }

        let last = page.kvs.last().context("a page is empty")?;
        request.key = [&last.key[..], b"\0"].concat().into();
        request.revision = page.header.context("no response header")?.revision;
    }
}

async fn list_by_stream(client: &Client, stored: Stored) -> Result<()> {
    let mut parts = client
        .kv
        .clone()
        .range_stream(stored.range())
        .await?
        .into_inner();
    let mut listed = 0;
    while let Some(part) = parts.message().await? {
        listed += part.range_response.context("a part is empty")?.kvs.len() as u64;
    }
    stored.check_listed(listed)
}

async fn list_keys(client: &Client, stored: Stored, revision: i64) -> Result<()> {
    let request = pb::RangeRequest {
        keys_only: true,
        revision,
        ..stored.range()
    };
    let listed = client.kv.clone().range(request).await?.into_inner();
    stored.check_listed(listed.kvs.len() as u64)
}

async fn history(server: &StoreServer, key: Bytes) -> Result<()> {
    let mut reading = Command::new(&server.program().path);
    reading.args(["history", str::from_utf8(&key)?]);
    reading.arg(format!("--endpoints={}", server.endpoint()));
    let printed = tokio::task::spawn_blocking(move || command::stdout(&mut reading)).await??;

    let versions = printed.lines().count() as u64;
    ensure!(
        versions == WRITES_PER_OBJECT,
        "the history has {versions} versions"
    );
    Ok(())
}

/// Receives the last event of each object. Those end at `revision`.
async fn watch(client: &Client, stored: Stored, revision: i64) -> Result<()> {
    let mut next = revision - i64::try_from(stored.count)? + 1;
    let pb::RangeRequest { key, range_end, .. } = stored.range();
    let create = pb::WatchCreateRequest {
        key,
        range_end,
        start_revision: next,
        prev_kv: true,
        ..Default::default()
    };
    let request = pb::WatchRequest {
        request_union: Some(RequestUnion::CreateRequest(create)),
    };
    let requests = tokio_stream::once(request).chain(tokio_stream::pending());
    let mut responses = client.watch.clone().watch(requests).await?.into_inner();

    while next <= revision {
        let response = responses.next().await.context("the watch has ended")??;
        for event in response.events {
            let is_next = event.kv.is_some_and(|kv| kv.mod_revision == next);
            ensure!(
                is_next && event.prev_kv.is_some(),
                "the event of revision {next} is missing, or has no prev_kv"
            );
            next += 1;
        }
    }
    Ok(())
}

async fn hash(client: &Client) -> Result<()> {
    let request = pb::HashKvRequest::default();
    client.maintenance.clone().hash_kv(request).await?;
    Ok(())
}

pub(super) async fn download(server: &StoreServer, client: &Client) -> Result<Samples> {
    let mut bytes = 0;
    let downloading = async {
        bytes = snapshot(client, std::io::sink()).await?;
        Ok(())
    };
    let mut samples = timed(server, downloading).await?;
    samples.set(Metric::File, bytes as f64 / MIB);
    Ok(samples)
}

async fn restore(server: &StoreServer, stored: Stored) -> Result<Samples> {
    let (program, path) = (server.program(), server.folder().join("snapshot.db"));
    let file = File::create(&path)?;
    snapshot(&server.client()?, &file).await?;
    file.sync_all()?;

    let restored = StoreServer::prepare(program, &[QUOTA])?;
    let tool = if program.is_etcd() {
        tools::path("etcdutl")?
    } else {
        program.path.clone()
    };
    let mut restoring = Command::new(tool);
    restoring
        .args(["snapshot", "restore"])
        .arg(path)
        .args(restored.restore_flags());
    restore_and_start(restoring, restored, stored).await
}

/// The time for `restoring` to create the data of `member`, and for that to serve all objects.
pub(super) async fn restore_and_start(
    mut restoring: Command,
    mut member: StoreServer,
    stored: Stored,
) -> Result<Samples> {
    let started = wait::now();
    tokio::task::spawn_blocking(move || command::stdout(&mut restoring)).await??;
    member.spawn()?;
    member.wait_ready(STEP_TIMEOUT).await?;
    let served = tokio::time::timeout(STEP_TIMEOUT, wait_for_all(member.client()?, stored));
    served.await.context("the restored member lacks objects")?;
    Ok(Samples::of(
        Metric::Seconds,
        started.elapsed().as_secs_f64(),
    ))
}

async fn add_learner(members: &mut Members, stored: Stored) -> Result<Samples> {
    let index = members.add_unstarted(true).await?;
    let started = wait::now();
    members.all[index].server.spawn()?;

    let (leader, learner) = (members.client(0)?, members.client(index)?);
    let caught_up = tokio::time::timeout(STEP_TIMEOUT, wait_for_all(learner, stored));
    tokio::select! {
        failed = keep_writing(leader) => failed?,
        in_time = caught_up => in_time.context("the learner does not catch up")?,
    }
    Ok(Samples::of(
        Metric::Seconds,
        started.elapsed().as_secs_f64(),
    ))
}

/// Returns only with an error. After a snapshot, etcd's learner refuses to publish itself, and so
/// does not serve, until it has applied a further entry.
async fn keep_writing(mut leader: Client) -> Result<()> {
    let request = pb::PutRequest {
        key: "tick".into(),
        ..Default::default()
    };
    loop {
        leader.kv.put(request.clone()).await?;
        tokio::time::sleep(PUT_INTERVAL).await;
    }
}

async fn wait_for_all(mut member: Client, stored: Stored) {
    let counting = pb::RangeRequest {
        serializable: true,
        count_only: true,
        ..stored.range()
    };
    // The count alone is not enough, because the first third of the history has all keys too.
    let has_all = |response: pb::RangeResponse| {
        let revision = response.header.unwrap_or_default().revision;
        response.count as u64 == stored.count && revision as u64 > WRITES_PER_OBJECT * stored.count
    };

    loop {
        let response = member.kv.range(counting.clone()).await;
        if response.is_ok_and(|response| has_all(response.into_inner())) {
            return;
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
