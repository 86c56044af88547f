//! Measures kube-apiserver's requests: create if absent, update by revision, watch with `prev_kv`.
//!
//! Promises: the responses are checked, so a server cannot win by doing less.
//!
//! Not here: lists (`kube.rs`).

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb::PutRequest;
use ballast_e2e::load::requests::{
    PROGRESS_INTERVAL, if_unchanged, key, put, value, watch_prefix, watch_progress,
};
use ballast_e2e::load::{closed_loop, milliseconds, quantile};
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::wait;
use bytes::Bytes;
use tokio_stream::StreamExt as _;

use crate::cost::Cost;
use crate::data_set::DataSet;
use crate::deployed;
use crate::table::{Metric, Results, Samples};

/// Describes the row `objects` on the results page.
pub(crate) const METHOD: &str = "\
Requests as kube-apiserver sends them, with random values of 1 KiB.

- `kube-create`, `kube-update`: 20,000 transactions that compare the mod revision, 256 in flight.
- `kube-watch`: 100 prefix watchers with `prev_kv` receive 1,000 puts at 200 a second, and request
  progress every 100 ms. Throughput and latency are of events; CPU is per 1,000 puts.";

const OBJECTS: u64 = 20_000;
const CONNECTIONS: usize = 8;
/// Watchers of the whole prefix, a stream each.
const WATCHERS: usize = 100;
const WATCH_CONNECTIONS: usize = 10;
const WATCH_PUT_INTERVAL: Duration = Duration::from_millis(5);
const WATCH_PUTS: u64 = 1_000;
/// How long to wait for events after the last put.
const EVENTS_TIMEOUT: Duration = Duration::from_secs(30);

/// So many objects, with random values of 1 KiB.
struct ConfigMaps(u64);

impl DataSet for ConfigMaps {
    const PREFIX: &str = "/registry/configmaps/ns/";

    fn count(&self) -> u64 {
        self.0
    }

    fn key(number: u64) -> Bytes {
        key(Self::PREFIX, number)
    }

    fn value(&self, _number: u64, _version: u64) -> Bytes {
        value()
    }
}

/// Runs the row `objects` on one server.
pub(super) async fn run(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    let objects = ConfigMaps((OBJECTS / divide).max(100));
    run_on(&objects, (WATCH_PUTS / divide).max(20), program, flags).await
}

/// Creates and updates each object, and then has the watchers receive `watched_puts`.
pub(crate) async fn run_on(
    objects: &impl DataSet,
    watched_puts: u64,
    program: &Program,
    flags: &[&str],
) -> Result<Results> {
    let server = deployed::single_member(program, flags).await?;
    let clients = (0..CONNECTIONS)
        .map(|_| server.client())
        .collect::<Result<Vec<_>>>()?;
    let count = objects.count();
    // The mod revision of each object, or 0 before it is created.
    let revisions: Vec<AtomicI64> = (0..count).map(|_| 0.into()).collect();
    let mut results: Results = Vec::new();
    for (version, name) in (0..).zip(["kube-create", "kube-update"]) {
        let before = Cost::of(server.pid()?)?;
        let started = wait::now();
        let times = closed_loop(&clients, count, |client, number| {
            write(
                client,
                objects,
                number,
                version,
                &revisions[number as usize],
            )
        })
        .await
        .context(name)?;
        let took = started.elapsed().as_secs_f64();
        let after = Cost::of(server.pid()?)?;
        let mut samples = Samples::of(Metric::Throughput, count as f64 / took);
        samples.set(Metric::P50, milliseconds(quantile(&times, 0.5)));
        samples.set(Metric::P99, milliseconds(quantile(&times, 0.99)));
        samples.set_costs(before, after, count, true);
        results.push((name, samples));
    }
    let watched = watch(&server, &clients[0], objects, watched_puts).await?;
    results.push(("kube-watch", watched));
    Ok(results)
}

/// Writes an object on the condition that its mod revision is unchanged.
async fn write<Objects: DataSet>(
    client: Client,
    objects: &Objects,
    number: u64,
    version: u64,
    seen: &AtomicI64,
) -> Result<()> {
    let change = put(Objects::key(number), objects.value(number, version));
    let request = if_unchanged(Objects::key(number), seen.load(Ordering::Relaxed), change);
    let response = client.kv.clone().txn(request).await?.into_inner();
    if !response.succeeded {
        bail!("object {number} has an unexpected mod revision");
    }
    let header = response.header.context("no response header")?;
    seen.store(header.revision, Ordering::Relaxed);
    Ok(())
}

/// The latencies of one watcher's events, and its number of progress notifications.
#[derive(Default)]
struct Received {
    latencies: Vec<Duration>,
    progress: u64,
}

/// Times the delivery of paced puts to prefix watchers that set `prev_kv` and request progress.
async fn watch<Objects: DataSet>(
    server: &StoreServer,
    writer: &Client,
    objects: &Objects,
    puts: u64,
) -> Result<Samples> {
    let clients = (0..WATCH_CONNECTIONS)
        .map(|_| server.client())
        .collect::<Result<Vec<_>>>()?;
    let epoch = wait::now();
    let created = Arc::new(tokio::sync::Barrier::new(WATCHERS + 1));
    let watchers: Vec<_> = (0..WATCHERS)
        .map(|n| {
            let client = clients[n % clients.len()].clone();
            let created = Arc::clone(&created);
            tokio::spawn(watch_one(client, Objects::PREFIX, epoch, puts, created))
        })
        .collect();
    created.wait().await;
    let before = Cost::of(server.pid()?)?;
    let started = wait::now();
    let mut writes = Vec::new();
    for n in 0..puts {
        let due = started + WATCH_PUT_INTERVAL * n as u32;
        tokio::time::sleep_until(due.into()).await;
        let mut bytes = objects.value(n % 20, n).to_vec();
        bytes[..8].copy_from_slice(&nanoseconds(epoch, due).to_be_bytes());
        let request = PutRequest {
            key: Objects::key(n % 20),
            value: bytes.into(),
            ..PutRequest::default()
        };
        let mut kv = writer.kv.clone();
        writes.push(tokio::spawn(async move { kv.put(request).await }));
    }
    for write in writes {
        write.await??;
    }
    let mut latencies = Vec::new();
    for watcher in watchers {
        let seen = tokio::time::timeout(EVENTS_TIMEOUT, watcher)
            .await
            .context("events or progress notifications are missing")???;
        latencies.extend(seen.latencies);
    }
    let elapsed = started.elapsed();
    let after = Cost::of(server.pid()?)?;
    latencies.sort_unstable();
    let mut samples = Samples::of(
        Metric::Throughput,
        latencies.len() as f64 / elapsed.as_secs_f64(),
    );
    samples.set(Metric::P50, milliseconds(quantile(&latencies, 0.5)));
    samples.set(Metric::P99, milliseconds(quantile(&latencies, 0.99)));
    samples.set_costs(before, after, puts, true);
    Ok(samples)
}

async fn watch_one(
    client: Client,
    prefix: &str,
    epoch: Instant,
    puts: u64,
    created: Arc<tokio::sync::Barrier>,
) -> Result<Received> {
    let (requests, receiver) = tokio::sync::mpsc::channel(4);
    requests.send(watch_prefix(prefix)).await?;
    let stream = tokio_stream::wrappers::ReceiverStream::new(receiver);
    let mut stream = client.watch.clone().watch(stream).await?.into_inner();
    let first = stream.next().await.context("the stream ended")??;
    if !first.created {
        bail!("the watch was not created");
    }
    created.wait().await;
    let progress_requests = tokio::spawn(async move {
        loop {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            if requests.send(watch_progress()).await.is_err() {
                return;
            }
        }
    });
    let mut seen = Received::default();
    let mut revision = 0;
    // A short run has all its events before the first progress request.
    while (seen.latencies.len() as u64) < puts || seen.progress == 0 {
        let response = stream.next().await.context("the stream ended")??;
        seen.progress += u64::from(response.events.is_empty());
        for event in response.events {
            let now = nanoseconds(epoch, wait::now());
            let kv = event.kv.context("the event has no key-value")?;
            if kv.mod_revision <= revision || event.prev_kv.is_none() {
                bail!("an event is out of order or has no prev_kv");
            }
            revision = kv.mod_revision;
            let due = kv
                .value
                .first_chunk()
                .context("the value does not start with a timestamp")?;
            let late = now.saturating_sub(u64::from_be_bytes(*due));
            seen.latencies.push(Duration::from_nanos(late));
        }
    }
    progress_requests.abort();
    Ok(seen)
}

fn nanoseconds(epoch: Instant, at: Instant) -> u64 {
    at.saturating_duration_since(epoch).as_nanos() as u64
}
