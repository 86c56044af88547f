//! Measures what the archive costs: latency, CPU, memory, storage, and the time to restore.

use std::fs;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::load::{closed_loop, milliseconds};
use ballast_e2e::servers::archiver::{Archive, output};
use ballast_e2e::servers::members::Members;
use ballast_e2e::servers::store_server::StoreServer;
use ballast_e2e::wait::{self, Retry};
use ballast_testkit::process::ServerProcess;
use futures::{StreamExt as _, TryStreamExt as _};
use tokio_stream::wrappers::IntervalStream;

use super::writes;
use super::{Bench, Figure};
use crate::apiserver;
use crate::cost::{Cost, MIB};

/// The p99 of one round varies by more than the bound.
const OVERHEAD_ROUNDS: u64 = 11;
/// Two intervals of the archiver.
const OVERHEAD_TIME: Duration = Duration::from_secs(10);
const MEMORY_MIB: [u64; 2] = [100, 1_000];
const RESTORE_MIB: u64 = 256;
const RESTORE_REVISIONS: u64 = 200_000;
const COMMAND_TIMEOUT: Duration = Duration::from_mins(10);
const QUOTA: &str = "--quota-backend-bytes=8589934592";

/// One measurement of the puts' p99 in ms, and of the members' and the archiver's share of a core.
#[derive(Clone, Copy, Default)]
struct Turn {
    p99: f64,
    members: f64,
    archiver: f64,
}

pub(super) async fn overhead(bench: &Bench) -> Result<Vec<Figure>> {
    let mut rounds = Vec::new();
    for round in 0..bench.scaled(OVERHEAD_ROUNDS) {
        let archive = bench.bucket.archive(&format!("overhead-{round}"))?;
        let mut turns = [Turn::default(); 2];
        // Each side goes first in every other round.
        for side in [round % 2, (round + 1) % 2] {
            turns[side as usize] = overhead_turn(bench, (side == 1).then_some(&archive)).await?;
        }
        rounds.push(turns);
    }
    let figure = |what, of: fn(&[Turn; 2]) -> f64| {
        Figure::median(what, rounds.iter().map(of).collect::<Vec<_>>())
    };
    Ok(vec![
        figure("p99 of puts without the archiver, ms", |[off, _]| off.p99),
        figure("p99 of puts with it, ms", |[_, on]| on.p99),
        figure("rise of p99, %", |[off, on]| rise(off.p99, on.p99)).at_most(20.0),
        figure("members' CPU without it, % of a core", |[off, _]| {
            off.members
        }),
        figure("members' CPU with it, % of a core", |[_, on]| on.members),
        figure("rise of the members' CPU, %", |[off, on]| {
            rise(off.members, on.members)
        })
        .at_most(15.0),
        figure("the archiver's CPU, % of a core", |[_, on]| on.archiver),
    ])
}

fn rise(from: f64, to: f64) -> f64 {
    (to / from - 1.0) * 100.0
}

async fn overhead_turn(bench: &Bench, archive: Option<&Archive>) -> Result<Turn> {
    let (members, endpoints) = writes::cluster(&bench.program).await?;
    let clients = members.clients()?;
    let mut archiver = (archive.map(|it| it.start(&endpoints, &[]))).transpose()?;
    if let Some(archiver) = &mut archiver {
        archiver.wait_for_proof().await?;
    }
    // The first second opens the connections, and does not count.
    let pause = |time| async move {
        tokio::time::sleep(time).await;
        Ok(())
    };
    writes::during(&clients, bench.period(), pause(Duration::from_secs(1))).await?;

    let pid = archiver.as_ref().map(|archiver| archiver.process.id());
    let (before, started) = (cpu_seconds(&members, pid)?, wait::now());
    let ((), written) = writes::during(&clients, bench.period(), pause(OVERHEAD_TIME)).await?;
    let (after, took) = (cpu_seconds(&members, pid)?, started.elapsed());
    ensure!(written.failed() == 0, "{} puts failed", written.failed());
    if let Some(archiver) = &archiver {
        let (state, first) = (archiver.state().await?, written.responses.iter().min());
        ensure!(
            state["revision"].as_i64() > first.copied(),
            "the archiver did not keep up: {state}"
        );
    }
    let percent = |of: usize| (after[of] - before[of]) / took.as_secs_f64() * 100.0;
    Ok(Turn {
        p99: milliseconds(written.quantile(0.99)),
        members: percent(0),
        archiver: percent(1),
    })
}

/// The CPU time of all members, and of the archiver.
fn cpu_seconds(members: &Members, archiver: Option<u32>) -> Result<[f64; 2]> {
    let cpu = |pid| anyhow::Ok(Cost::of(pid)?.cpu.as_secs_f64());
    let members = members.all.iter().map(|member| cpu(member.server.pid()?));
    Ok([
        members.sum::<Result<f64>>()?,
        archiver.map_or(Ok(0.0), cpu)?,
    ])
}

pub(super) async fn memory(bench: &Bench) -> Result<Vec<Figure>> {
    let mut figures = Vec::new();
    for mib in MEMORY_MIB.map(|mib| bench.scaled(mib)) {
        let member = StoreServer::start(&bench.program, &[QUOTA]).await?;
        let client = member.client()?;
        writes::fill(&client, mib << 10).await?;
        let archive = bench.bucket.archive(&format!("memory-{}", figures.len()))?;
        let mut archiver = archive.start(&member.endpoint(), &["--no-proofs"])?;
        writes::during(std::slice::from_ref(&client), bench.period(), async {
            archiver.wait_for_revision(1).await?;
            let revision = client.current_revision().await?;
            archiver.wait_for_revision(revision).await
        })
        .await?;
        let peak = Cost::of(archiver.process.id())?.rss_peak as f64 / MIB;
        let what = format!("the archiver's peak with {mib} MiB of data, MiB");
        figures.push(Figure::new(what, peak).at_most(150.0));
    }
    Ok(figures)
}

pub(super) async fn objects(bench: &Bench) -> Result<Vec<Figure>> {
    // Starting Kubernetes blocks its thread, which the other row must not share.
    let (divide, runtime) = (bench.divide.into(), tokio::runtime::Handle::current());
    let stored = move || runtime.block_on(Box::pin(apiserver::stored_objects(divide)));
    let objects = tokio::task::spawn_blocking(stored).await??;
    let bytes: usize = objects.iter().map(|it| it.0.len() + it.1.len()).sum();

    let member = StoreServer::start(&bench.program, &[]).await?;
    let client = member.client()?;
    let directory = member.folder().join("archive");
    let archive = Archive::in_directory(&directory)?;
    let mut archiver = archive.start(&member.endpoint(), &["--no-proofs"])?;
    archiver.wait_for_revision(1).await?;
    IntervalStream::new(tokio::time::interval(bench.period()))
        .zip(futures::stream::iter(objects))
        .map(|(_, pair)| writes::put(client.clone(), pair))
        .buffer_unordered(256)
        .try_for_each(async |_| Ok(()))
        .await?;
    let revision = client.current_revision().await?;
    archiver.wait_for_revision(revision).await?;
    let ratio = segment_bytes(&directory)? as f64 / bytes as f64;
    ensure!(ratio > 0.0, "found no segment in {}", directory.display());
    Ok(vec![
        Figure::new("MiB put", bytes as f64 / MIB),
        Figure::new("bytes of segments per byte put", ratio).at_most(0.15),
    ])
}

fn segment_bytes(directory: &Path) -> Result<u64> {
    let mut sum = 0;
    for entry in fs::read_dir(directory)? {
        let path = entry?.path();
        if path.is_dir() {
            sum += segment_bytes(&path)?;
        } else if path.extension().is_some_and(|it| it == "seg") {
            sum += path.metadata()?.len();
        }
    }
    Ok(sum)
}

pub(super) async fn restore(bench: &Bench) -> Result<Vec<Figure>> {
    let (mib, revisions) = (bench.scaled(RESTORE_MIB), bench.scaled(RESTORE_REVISIONS));
    let member = StoreServer::start(&bench.program, &[QUOTA]).await?;
    let client = member.client()?;
    writes::fill(&client, mib << 10).await?;
    let archive = bench.bucket.archive("restore")?;
    let mut archiver = archive.start(&member.endpoint(), &["--no-proofs"])?;
    archiver.wait_for_revision(1).await?;
    let clients = [client.clone(), member.client()?];
    closed_loop(&clients, revisions, |client, n| async move {
        writes::put(client, writes::pair(n)).await.map(drop)
    })
    .await?;
    let revision = client.current_revision().await?;
    archiver.wait_for_revision(revision).await?;
    drop((archiver, member));
    let listed = archive.list().await?;
    let timelines = listed["timelines"].as_array().context("no timelines")?;
    ensure!(
        timelines.len() == 1 && timelines[0]["bases"] == 1,
        "a later base would spare the restore its work: {listed}"
    );

    let restored = StoreServer::prepare(&bench.program, &[])?;
    let (restore, restore_peak) = timed(archive.restore_command(&restored)).await?;
    drop(restored);
    let (proof, proof_peak) = timed(archive.command(&["archive", "verify"])).await?;
    let history = history_seconds(&archive).await?;
    let what = format!("seconds to restore {mib} MiB and {revisions} revisions");
    Ok(vec![
        Figure::new(what, restore).at_most(60.0),
        Figure::new("the restore's peak memory, MiB", restore_peak),
        Figure::new("seconds to prove them", proof).at_most(120.0),
        Figure::new("the proof's peak memory, MiB", proof_peak),
        Figure::new("seconds to print one key's history", history).at_most(15.0),
    ])
}

/// Times the history of a key that is in the base, and is written again among the revisions.
async fn history_seconds(archive: &Archive) -> Result<f64> {
    let (key, started) = (writes::pair(0).0, wait::now());
    let command = archive.command(&["history", str::from_utf8(&key)?, "--archive"]);
    let versions = output(command).await?.lines().count();
    ensure!(versions == 2, "the history has {versions} versions, not 2");
    Ok(started.elapsed().as_secs_f64())
}

/// Runs a command, and returns its seconds and the last reading of its peak memory in MiB.
pub(super) async fn timed(mut command: Command) -> Result<(f64, f64)> {
    let (started, mut peak) = (wait::now(), 0);
    let mut process = ServerProcess::spawn(&mut command)?;
    let mut retry = Retry::new("the command ends", COMMAND_TIMEOUT).without_backoff();
    loop {
        if let Some(status) = process.try_wait()? {
            ensure!(status.success(), "{status}:\n{}", process.log());
            return Ok((started.elapsed().as_secs_f64(), peak as f64 / MIB));
        }
        // A process that has just exited has no memory to read.
        let all = children(process.id()).into_iter().chain([process.id()]);
        peak = peak.max(all.flat_map(Cost::of).map(|cost| cost.rss_peak).sum());
        retry.sleep().await?;
    }
}

fn children(pid: u32) -> Vec<u32> {
    let threads = fs::read_dir(format!("/proc/{pid}/task"))
        .into_iter()
        .flatten()
        .flatten();
    let lists = threads.flat_map(|thread| fs::read_to_string(thread.path().join("children")));
    lists
        .collect::<String>()
        .split_whitespace()
        .flat_map(str::parse)
        .collect()
}
