//! The benchmark's rows on a very large store: does the cost of small work grow with the size?
//!
//! Promises: values are random, so no compression makes the store smaller; the log has moved past the fill, and the disk is at rest,
//! before anything is measured; compactions count until their records are gone from the database.

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{CompactionRequest, PutRequest, RangeRequest};

use crate::bench::{MIB, Rows};
use crate::bench_disk::{database_mib, random_bytes, settle, write_all};
use crate::bench_kube::{compact, head, snapshot};
use crate::bench_objects::closed_loop;
use crate::bench_process::Cost;
use crate::bench_table::Bound::Ratio;
use crate::bench_table::{Bounds, Metric, Samples};
use crate::diff::prefix_end;
use crate::load::key;
use crate::store_server::{Client, Program, StoreServer};
use crate::up::say;
use crate::wait;

const PREFIX: &str = "/registry/large/ns/";
/// More than both stores keep in their logs by default: 10,000 entries between snapshots and 5,000 behind.
const LOG_ENTRIES: u64 = 16_000;
/// A minute of 20 puts a second.
const TRICKLE_PUTS: u64 = 1_200;
const TRICKLE_PERIOD: Duration = Duration::from_millis(50);
const SMALL_VALUE_BYTES: usize = 256;
/// The row, its compactions, and the records that each removes.
const COMPACTIONS: [(&str, u64, u64); 3] = [
    ("size-compact-10000", 1, 10_000),
    ("size-compact-100000", 1, 100_000),
    ("size-compact-5x10000", 5, 10_000),
];
const STEP_DEADLINE: Duration = Duration::from_mins(30);
const NO_SLOWER: Bounds = &[(Metric::Seconds, Ratio(1.0, 1.0))];

/// How large the store of the rows `size` is.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Size {
    /// MiB of values in the rows `size`; the disk needs twice as much.
    #[arg(long = "size-mib", default_value_t = 8_192)]
    pub mib: u64,
    /// Keys in the rows `size`.
    #[arg(long = "size-keys", default_value_t = 5_000_000, value_parser = clap::value_parser!(u64).range(1..))]
    pub keys: u64,
    /// In how many of the rounds the rows `size` take part.
    #[arg(id = "size-rounds", long, default_value_t = 1)]
    pub rounds: usize,
}

/// All rows on one server.
pub async fn run(program: &Program, flags: &[&str], size: Size, divide: u64) -> Result<Rows> {
    let quota = format!("--quota-backend-bytes={}", (4 * size.mib + 2_048) << 20);
    let server = StoreServer::start(program, &[flags, &[&quota]].concat()).await?;
    let mut store = Large {
        client: server.client()?,
        server,
        keys: size.keys.div_ceil(divide),
        value_bytes: ((size.mib << 20) / size.keys) as usize,
        divide,
    };
    let mut rows = Rows::new();
    let file: Bounds = &[(Metric::File, Ratio(1.0, 1.0))];
    step(&mut rows, "size-fill", file, store.fill()).await?;
    let written: Bounds = &[(Metric::Written, Ratio(1.5, 1.5))];
    step(&mut rows, "size-put-20/s", written, store.trickle()).await?;
    step(&mut rows, "size-memory", &[], async { store.memory() }).await?;
    for (name, times, records) in COMPACTIONS {
        step(
            &mut rows,
            name,
            NO_SLOWER,
            store.compactions(times, records),
        )
        .await?;
    }
    step(&mut rows, "size-snapshot", NO_SLOWER, store.snapshot()).await?;
    step(&mut rows, "size-restart", NO_SLOWER, store.restart()).await?;
    Ok(rows)
}

/// Prints each result at once: the next one may take minutes, or fail.
async fn step(
    rows: &mut Rows,
    name: &'static str,
    bounds: Bounds,
    work: impl Future<Output = Result<Samples>>,
) -> Result<()> {
    let samples = tokio::time::timeout(STEP_DEADLINE, work)
        .await
        .context(name)?
        .context(name)?;
    say(&format!("  {name}: {samples}"));
    rows.push((name, bounds, samples));
    Ok(())
}

struct Large {
    server: StoreServer,
    client: Client,
    keys: u64,
    value_bytes: usize,
    divide: u64,
}

impl Large {
    async fn write(&self, numbers: impl Iterator<Item = u64>) -> Result<()> {
        let pairs = numbers.map(|n| (key(PREFIX, n), random_bytes(self.value_bytes)));
        write_all(&self.client, pairs).await
    }

    /// Replaces the large entries at the end of the log by small ones, as in a store that grew slowly. Both stores keep these
    /// entries in memory or read them at a restart.
    async fn age_log(&self) -> Result<()> {
        let clients = std::slice::from_ref(&self.client);
        closed_loop(clients, LOG_ENTRIES / self.divide, |client, _| {
            put_small(client)
        })
        .await?;
        settle(&self.server).await
    }

    async fn fill(&self) -> Result<Samples> {
        let begun = wait::now();
        self.write(0..self.keys).await?;
        let mut samples = Samples::of(Metric::Seconds, begun.elapsed().as_secs_f64());
        self.age_log().await?;
        samples.set(Metric::File, database_mib(&self.server)?);
        Ok(samples)
    }

    async fn trickle(&self) -> Result<Samples> {
        let puts = (TRICKLE_PUTS / self.divide).max(40);
        let before = Cost::of(self.server.pid()?)?;
        let mut ticks = tokio::time::interval(TRICKLE_PERIOD);
        for _ in 0..puts {
            ticks.tick().await;
            put_small(self.client.clone()).await?;
        }
        settle(&self.server).await?;
        let mut samples = Samples::default();
        samples.costs(before, Cost::of(self.server.pid()?)?, puts, true);
        Ok(samples)
    }

    fn memory(&self) -> Result<Samples> {
        let cost = Cost::of(self.server.pid()?)?;
        let mut samples = Samples::of(Metric::Rss, cost.rss as f64 / MIB);
        samples.set(Metric::Anonymous, cost.anonymous as f64 / MIB);
        samples.set(Metric::PeakRss, cost.rss_peak as f64 / MIB);
        Ok(samples)
    }

    /// Orders compactions without a pause, and waits for the last. Their garbage is spread over the whole database.
    async fn compactions(&self, times: u64, records: u64) -> Result<Samples> {
        let records = (records / self.divide).clamp(1, self.keys);
        let stride = self.keys / records;
        let mut revisions = Vec::new();
        for _ in 0..times {
            self.write((0..records).map(|n| n * stride + rand::random_range(0..stride)))
                .await?;
            revisions.push(head(&self.client).await?);
        }
        settle(&self.server).await?;
        let last = revisions.pop().context("no compaction")?;
        let (before, begun) = (Cost::of(self.server.pid()?)?, wait::now());
        for revision in revisions {
            let request = CompactionRequest {
                revision,
                physical: false,
            };
            self.client.kv.clone().compact(request).await?;
        }
        compact(self.client.clone(), last).await?;
        let mut samples = Samples::of(Metric::Seconds, begun.elapsed().as_secs_f64());
        samples.costs(
            before,
            Cost::of(self.server.pid()?)?,
            times * records,
            false,
        );
        Ok(samples)
    }

    async fn snapshot(&self) -> Result<Samples> {
        let begun = wait::now();
        let bytes = snapshot(&self.client).await?;
        let mut samples = self.memory()?;
        samples.set(Metric::Seconds, begun.elapsed().as_secs_f64());
        samples.set(Metric::File, bytes as f64 / MIB);
        ensure!(
            bytes > self.keys * self.value_bytes as u64,
            "{bytes} bytes cannot hold the values"
        );
        Ok(samples)
    }

    /// From a kill to the first linearizable read.
    async fn restart(&mut self) -> Result<Samples> {
        self.age_log().await?;
        self.server.kill()?;
        let begun = wait::now();
        self.server.spawn()?;
        self.server.wait_ready(STEP_DEADLINE).await?;
        let mut samples = self.memory()?;
        samples.set(Metric::Seconds, begun.elapsed().as_secs_f64());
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
