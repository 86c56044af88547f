//! Measures whether compactions keep up with a steady stream of large writes.
//!
//! Promises: each compaction is requested when it is due, even while an earlier one runs, and the
//! writes go on until the next would be due. A pod has one write in flight, so a store that falls
//! behind achieves a lower rate.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{PutRequest, RangeRequest};
use ballast_e2e::load::requests::{compact, get};
use ballast_e2e::load::{milliseconds, quantile};
use ballast_e2e::servers::store_server::{Client, Program};
use ballast_e2e::wait;
use futures::future::{join_all, try_join_all};
use tokio::time::{sleep_until, timeout};

use super::long_operations::{STEP_TIMEOUT, connect};
use crate::cost::database_mib;
use crate::data_set::DataSet as _;
use crate::deployed;
use crate::pods::Pods;
use crate::table::{Metric, Results, Samples};

pub(super) const ROW: &str = "large-objects";

/// Describes the row on the results page.
pub(super) const METHOD: &str = "\
One member holds 1,000 repetitive pods of 28 KB, which are overwritten for 70 s, by default 2,000
times a second. Latency counts from when a put was due. From the 20th second on, the store is
compacted every 10 s to the revision of 10 s before, five times in all.";

const PODS: u64 = 1_000;
const POD_BYTES: usize = 28_000;
const PERIOD: Duration = Duration::from_secs(10);
const PERIOD_MIN: Duration = Duration::from_secs(1);
const COMPACTIONS: u32 = 5;

/// When the writes are due.
struct Schedule {
    start: Instant,
    end: Instant,
    /// Between two writes, of any pods.
    interval: Duration,
}

/// A put, from its due time until its response or its failure.
struct Write {
    latency: Duration,
    has_failed: bool,
}

pub(super) async fn run(
    program: &Program,
    flags: &[&str],
    rate: u32,
    divide: u64,
) -> Result<Results> {
    let server = deployed::single_member(program, flags).await?;
    let (clients, compactor, pods) = (connect(&server)?, server.client()?, Pods::new(PODS));
    let (start, period) = (wait::now(), PERIOD.div_f64(divide as f64).max(PERIOD_MIN));
    let schedule = Schedule {
        start,
        end: start + period * (COMPACTIONS + 2),
        interval: Duration::from_secs(1) / rate,
    };

    let writing = async {
        let writers = (0..PODS)
            .zip(clients.iter().cycle())
            .map(|(number, client)| overwrite(client, &pods, number, &schedule));
        let writes: Vec<Write> = join_all(writers).await.into_iter().flatten().collect();
        Ok(summarise(&writes, start.elapsed()))
    };
    let compactions =
        (1..=COMPACTIONS).map(|number| compact_later(&compactor, start + period * number, period));
    let (writes, times) = tokio::try_join!(writing, try_join_all(compactions))?;

    let in_time = times.iter().filter(|&&time| time < period).count();
    let longest = times.into_iter().max().unwrap_or_default();
    let mut compacted = Samples::of(Metric::Longest, longest.as_secs_f64());
    compacted.set(
        Metric::InTime,
        100.0 * in_time as f64 / f64::from(COMPACTIONS),
    );
    compacted.set(Metric::File, database_mib(&server)?);
    Ok(vec![
        ("large-writes", writes),
        ("large-compactions", compacted),
    ])
}

/// Writes one pod whenever it is due.
async fn overwrite(client: &Client, pods: &Pods, number: u64, schedule: &Schedule) -> Vec<Write> {
    let mut writes = Vec::new();
    loop {
        let version = writes.len() as u64;
        let due = schedule.start + schedule.interval * (version * PODS + number) as u32;
        if due.max(wait::now()) >= schedule.end {
            return writes;
        }
        sleep_until(due.into()).await;

        let request = PutRequest {
            key: Pods::key(number),
            value: pods.joined(std::iter::repeat(number), version, POD_BYTES),
            ..PutRequest::default()
        };
        let has_failed = client.kv.clone().put(request).await.is_err();
        writes.push(Write {
            latency: due.elapsed(),
            has_failed,
        });
    }
}

fn summarise(writes: &[Write], took: Duration) -> Samples {
    let failed = writes.iter().filter(|write| write.has_failed).count();
    let mut latencies: Vec<Duration> = writes.iter().map(|write| write.latency).collect();
    latencies.sort_unstable();

    let rate = (writes.len() - failed) as f64 / took.as_secs_f64();
    let mut samples = Samples::of(Metric::Throughput, rate);
    samples.set(Metric::P99, milliseconds(quantile(&latencies, 0.99)));
    samples.set(Metric::P999, milliseconds(quantile(&latencies, 0.999)));
    samples.set(Metric::Failed, failed as f64);
    samples
}

/// Notes the revision at `noted_at`, and compacts to it one period later. Returns the time from
/// then until the old records are removed.
async fn compact_later(client: &Client, noted_at: Instant, period: Duration) -> Result<Duration> {
    sleep_until(noted_at.into()).await;
    // A linearizable read could wait for seconds behind the writes.
    let status = client.status().await?;
    let revision = status.header.context("no response header")?.revision;

    let due = noted_at + period;
    sleep_until(due.into()).await;
    timeout(STEP_TIMEOUT, compact(client.clone(), revision)).await??;
    let took = due.elapsed();

    let older = RangeRequest {
        revision: revision - 1,
        serializable: true,
        ..get(Pods::key(0))
    };
    let read = client.kv.clone().range(older).await;
    ensure!(
        read.is_err_and(|status| status.code() == tonic::Code::OutOfRange),
        "the history before revision {revision} is not compacted"
    );
    Ok(took)
}
