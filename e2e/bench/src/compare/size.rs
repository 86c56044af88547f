//! Measures whether small operations cost more on a very large store.
//!
//! Promises: values are random, so they do not compress. Measurements start when the log has moved
//! past the fill and the server has stopped writing. A compaction is timed until its records are
//! removed from the database.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};
use ballast_e2e::diff::prefix_end;
use ballast_e2e::load::closed_loop;
use ballast_e2e::load::requests::{compact, key, random_bytes, snapshot, write_all};
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::{Client, Program, StoreServer};
use ballast_e2e::wait;

use crate::cost::{Cost, MIB, database_mib, device_writes, settle};
use crate::page_cache;
use crate::table::{Metric, Results, Samples};

/// Describes the row `size` on the results page.
pub(crate) const METHOD: &str = "\
- `size-fill`: every key is written once. The database is then locked into the page cache.
- `size-put-20/s`: a minute of 20 small puts a second. `size-memory` is read after it.
- `size-compact-N`: a compaction removes N scattered records; `5x` is five in a row.
- `size-snapshot`: a client downloads a snapshot.
- `size-restart`: from SIGKILL to the first linearizable read.

`written` counts the page cache that a process has made dirty. Linux counts a whole folio, of up to
2 MiB, for a write of a few KiB into it, and writes back only the changed blocks. So for a
compaction's scattered writes, read `sent to the disk`: the block device's own counter.";

const PREFIX: &str = "/registry/large/ns/";
/// More than both stores keep in their logs by default: 10,000 entries between snapshots and 5,000
/// behind.
const LOG_ENTRIES: u64 = 16_000;
/// A minute of 20 puts a second.
const TRICKLE_PUTS: u64 = 1_200;
const TRICKLE_INTERVAL: Duration = Duration::from_millis(50);
const SMALL_VALUE_BYTES: usize = 256;
/// Each workload's name, its number of compactions, and the records that each removes.
const COMPACTIONS: [(&str, u64, u64); 3] = [
    ("size-compact-10000", 1, 10_000),
    ("size-compact-100000", 1, 100_000),
    ("size-compact-5x10000", 5, 10_000),
];
const STEP_TIMEOUT: Duration = Duration::from_mins(30);

/// Arguments of the row `size`.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct Size {
    /// MiB of values in the row `size`; needs twice as much free disk.
    #[arg(long = "size-mib", default_value_t = 8_192)]
    pub mib: u64,
    /// Keys in the row `size`.
    #[arg(long = "size-keys", default_value_t = 5_000_000)]
    #[arg(value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: u64,
    /// Run the row `size` in at most this many rounds.
    #[arg(id = "size-rounds", long, default_value_t = 1)]
    pub rounds: usize,
}

/// Runs the row `size` on one server.
pub(crate) async fn run(
    program: &Program,
    flags: &[&str],
    size: Size,
    divide: u64,
) -> Result<Results> {
    let quota = format!("--quota-backend-bytes={}", (4 * size.mib + 2_048) << 20);
    let server = StoreServer::start(program, &[flags, &[&quota]].concat()).await?;
    let mut store = LargeStore {
        client: server.client()?,
        server,
        keys: size.keys.div_ceil(divide),
        value_bytes: ((size.mib << 20) / size.keys) as usize,
        divide,
    };
    let mut results = Results::new();
    step(&mut results, "size-fill", store.fill()).await?;
    let _cached = page_cache::lock(&[store.server.data_dir()]).await;
    step(&mut results, "size-put-20/s", store.trickle()).await?;
    step(&mut results, "size-memory", async { store.memory() }).await?;
    for (name, times, records) in COMPACTIONS {
        step(&mut results, name, store.compactions(times, records)).await?;
    }
    step(&mut results, "size-snapshot", store.snapshot()).await?;
    step(&mut results, "size-restart", store.restart()).await?;
    Ok(results)
}

/// Prints each result at once: the next one may take minutes, or fail.
async fn step(
    results: &mut Results,
    name: &'static str,
    work: impl Future<Output = Result<Samples>>,
) -> Result<()> {
    let samples = tokio::time::timeout(STEP_TIMEOUT, work)
        .await
        .context(name)?
        .context(name)?;
    say(&format!("  {name}: {samples}"));
    results.push((name, samples));
    Ok(())
}

struct LargeStore {
    server: StoreServer,
    client: Client,
    keys: u64,
    value_bytes: usize,
    divide: u64,
}

impl LargeStore {
    async fn write(&self, numbers: impl Iterator<Item = u64>) -> Result<()> {
        let pairs = numbers.map(|n| (key(PREFIX, n), random_bytes(self.value_bytes)));
        write_all(&self.client, pairs).await
    }

    /// Replaces the large entries at the end of the log by small ones, as in a store that grew
    /// slowly. Both stores keep these entries in memory or read them at a restart.
    async fn age_log(&self) -> Result<()> {
        let clients = std::slice::from_ref(&self.client);
        closed_loop(clients, LOG_ENTRIES / self.divide, |client, _| {
            put_small(client)
        })
        .await?;
        settle(&self.server).await
    }

    async fn fill(&self) -> Result<Samples> {
        let started = wait::now();
        self.write(0..self.keys).await?;
        let mut samples = Samples::of(Metric::Seconds, started.elapsed().as_secs_f64());
        self.age_log().await?;
        samples.set(Metric::File, database_mib(&self.server)?);
        Ok(samples)
    }

    async fn trickle(&self) -> Result<Samples> {
        let puts = (TRICKLE_PUTS / self.divide).max(40);
        let before = Cost::of(self.server.pid()?)?;
        let mut ticks = tokio::time::interval(TRICKLE_INTERVAL);
        for _ in 0..puts {
            ticks.tick().await;
            put_small(self.client.clone()).await?;
        }
        settle(&self.server).await?;
        let mut samples = Samples::default();
        samples.set_costs(before, Cost::of(self.server.pid()?)?, puts, true);
        Ok(samples)
    }

    fn memory(&self) -> Result<Samples> {
        let cost = Cost::of(self.server.pid()?)?;
        let mut samples = Samples::of(Metric::Rss, cost.rss as f64 / MIB);
        samples.set(Metric::Anonymous, cost.anonymous as f64 / MIB);
        samples.set(Metric::PeakRss, cost.rss_peak as f64 / MIB);
        Ok(samples)
    }

    /// Requests compactions back to back and waits for the last. The records that they remove are
    /// spread over the whole database.
    async fn compactions(&self, times: u64, records: u64) -> Result<Samples> {
        let records = (records / self.divide).clamp(1, self.keys);
        let stride = self.keys / records;
        let mut revisions = Vec::new();
        for _ in 0..times {
            self.write((0..records).map(|n| n * stride + rand::random_range(0..stride)))
                .await?;
            revisions.push(self.client.current_revision().await?);
        }
        settle(&self.server).await?;
        let last = revisions.pop().context("no compaction")?;
        let sent_before = device_writes(&self.server.data_dir())?;
        let (before, started) = (Cost::of(self.server.pid()?)?, wait::now());
        for revision in revisions {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            self.client.kv.clone().compact(request).await?;
        }
        compact(self.client.clone(), last).await?;
        let mut samples = Samples::of(Metric::Seconds, started.elapsed().as_secs_f64());
        samples.set_costs(
            before,
            Cost::of(self.server.pid()?)?,
            times * records,
            false,
        );
        if let Some((before, after)) = sent_before.zip(device_writes(&self.server.data_dir())?) {
            let kib = (after - before) as f64 / 1_024.0;
            samples.set(Metric::DiskWrites, kib / (times * records) as f64);
        }
        Ok(samples)
    }

    async fn snapshot(&self) -> Result<Samples> {
        let started = wait::now();
        let bytes = snapshot(&self.client, std::io::sink()).await?;
        let mut samples = self.memory()?;
        samples.set(Metric::Seconds, started.elapsed().as_secs_f64());
        samples.set(Metric::File, bytes as f64 / MIB);
        ensure!(
            bytes > self.keys * self.value_bytes as u64,
            "a snapshot of {bytes} bytes is too small for the values"
        );
        Ok(samples)
    }

    /// Measures the time from a kill to the first linearizable read.
    async fn restart(&mut self) -> Result<Samples> {
        self.age_log().await?;
        self.server.kill()?;
        let started = wait::now();
        self.server.spawn()?;
        self.server.wait_ready(STEP_TIMEOUT).await?;
        let mut samples = self.memory()?;
        samples.set(Metric::Seconds, started.elapsed().as_secs_f64());
        let request = RangeRequest {
            key: PREFIX.into(),
            range_end: prefix_end(PREFIX.as_bytes()),
            count_only: true,
            ..RangeRequest::default()
        };
        let count = self
            .server
            .client()?
            .kv
            .range(request)
            .await?
            .into_inner()
            .count;
        ensure!(
            count as u64 == self.keys,
            "{count} keys of {} are left",
            self.keys
        );
        Ok(samples)
    }
}

/// Puts a new key, which leaves nothing for a compaction.
async fn put_small(mut client: Client) -> Result<()> {
    let request = PutRequest {
        key: key("/registry/events/ns/", rand::random()),
        value: random_bytes(SMALL_VALUE_BYTES),
        ..PutRequest::default()
    };
    client.kv.put(request).await?;
    Ok(())
}
