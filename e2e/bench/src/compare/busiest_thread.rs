//! Measures the CPU time that a write takes on each thread of a leader.
//!
//! The busiest thread bounds the writes of a machine with any number of cores. A runtime hands its
//! work to another thread of the same name when one blocks, so the sums by name are reported too.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_e2e::load::requests::{if_unchanged, put};
use ballast_e2e::progress::say;
use ballast_e2e::servers::store_server::Program;
use ballast_e2e::wait;
use futures::future::try_join_all;

use super::long_operations::STEP_TIMEOUT;
use crate::cost::{ThreadTime, ThreadTimes};
use crate::data_set::DataSet as _;
use crate::deployed::{Endpoints, Store, Watcher};
use crate::pods::{PREFIX, Pods, REPLICAS};
use crate::table::{Metric, Results, Samples, figure};

pub(super) const ROW: &str = "busiest-thread";

/// Describes the row on the results page.
pub(super) const METHOD: &str = "\
Three members under mutual TLS get Kubernetes' updates in turn, 256 at a time, and each member has a
watcher with `prev_kv`. The CPU times are the leader's. The log names the threads.

- `thread-small`: 102,400 updates of 520 bytes, which is the size of a Lease.
- `thread-30k`: 15,360 updates of 30 KB, each made of the texts of eight different pods.";

const WRITERS: u64 = 256;
/// Shorter than a member keeps a spare thread, whose time would be lost with it.
const READ_INTERVAL: Duration = Duration::from_millis(100);
const NAMES_SHOWN: usize = 6;

struct Workload {
    name: &'static str,
    value_bytes: usize,
    updates_per_writer: u64,
}

const WORKLOADS: [Workload; 2] = [
    Workload {
        name: "thread-small",
        value_bytes: 520,
        updates_per_writer: 400,
    },
    Workload {
        name: "thread-30k",
        value_bytes: 30_000,
        updates_per_writer: 60,
    },
];

pub(super) async fn run(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    let mut results = Results::new();
    for workload in WORKLOADS {
        let store = Store::start(program, flags, 3).await?;
        let (leader, updates) = (
            store.leader().await?,
            workload.updates_per_writer.div_ceil(divide),
        );
        let pods = Pods::new(WRITERS * REPLICAS);

        let (mut threads, started) = (ThreadTimes::start(store.pids()?[leader])?, wait::now());
        let load = write_and_watch(&store, &pods, workload.value_bytes, updates);
        tokio::select! {
            done = tokio::time::timeout(STEP_TIMEOUT, load) => done??,
            failed = keep_reading(&mut threads) => failed?,
        }
        let (used, took) = (threads.finish()?, started.elapsed());
        ensure!(store.leader().await? == leader, "the leader has changed");

        let label = format!("{}, {}", workload.name, program.name);
        let writes = (WRITERS * updates) as f64;
        let mut samples = summarise(&label, &used, writes)?;
        samples.set(Metric::Throughput, writes / took.as_secs_f64());
        results.push((workload.name, samples));
    }
    Ok(results)
}

/// Returns only with an error.
async fn keep_reading(threads: &mut ThreadTimes) -> Result<()> {
    loop {
        tokio::time::sleep(READ_INTERVAL).await;
        threads.read()?;
    }
}

async fn write_and_watch(store: &Store, pods: &Pods, bytes: usize, updates: u64) -> Result<()> {
    let endpoints = store.connect_all(0).await?;
    let first = endpoints.pick().current_revision().await? + 1;
    let expected: Vec<i64> = (first..).take((WRITERS * updates) as usize).collect();
    let opening = endpoints
        .all()
        .iter()
        .map(|client| Watcher::open(client, PREFIX, first));

    let watchers = try_join_all(opening)
        .await?
        .into_iter()
        .map(async |mut watcher| {
            let received = watcher.revisions(expected.len()).await?;
            ensure!(received == expected, "a watcher got wrong events");
            Ok(())
        });
    let writers = (0..WRITERS).map(|number| update(&endpoints, pods, number, bytes, updates));
    tokio::try_join!(try_join_all(writers), try_join_all(watchers)).map(drop)
}

/// Updates one object again and again, each time on the condition that it is unchanged.
async fn update(
    endpoints: &Endpoints,
    pods: &Pods,
    number: u64,
    bytes: usize,
    updates: u64,
) -> Result<()> {
    let (key, mut revision) = (Pods::key(number), 0);
    for version in 0..updates {
        let parts = (number..).map(|application| application % WRITERS * REPLICAS);
        let change = put(key.clone(), pods.joined(parts, version, bytes));
        let request = if_unchanged(key.clone(), revision, change);

        let response = endpoints.pick().kv.txn(request).await?.into_inner();
        ensure!(response.succeeded, "the mod revision is not {revision}");
        revision = response.header.context("no response header")?.revision;
    }
    Ok(())
}

/// Returns the figures, and prints the threads' names, for which a table has no place.
fn summarise(label: &str, threads: &[ThreadTime], writes: f64) -> Result<Samples> {
    let per_write = |cpu: Duration| cpu.as_secs_f64() * 1e6 / writes;
    let busiest = threads
        .iter()
        .max_by_key(|thread| thread.cpu)
        .context("the leader has no thread")?;

    let mut by_name = BTreeMap::<&str, Duration>::new();
    for thread in threads {
        *by_name.entry(&thread.name).or_default() += thread.cpu;
    }
    let mut by_name = Vec::from_iter(by_name);
    by_name.sort_by_key(|&(_, cpu)| Reverse(cpu));

    let describe = |&(name, cpu): &(&str, Duration)| {
        let count = threads.iter().filter(|thread| thread.name == name).count();
        format!("{name} {} in {count}", figure(per_write(cpu)))
    };
    let shown: Vec<String> = by_name.iter().take(NAMES_SHOWN).map(describe).collect();
    say(&format!(
        "{label}: the busiest thread is named {}",
        busiest.name
    ));
    say(&format!(
        "    microseconds per write, in how many threads: {}",
        shown.join("; ")
    ));

    let mut samples = Samples::of(Metric::BusiestThread, per_write(busiest.cpu));
    samples.set(
        Metric::AllThreads,
        per_write(threads.iter().map(|thread| thread.cpu).sum()),
    );
    Ok(samples)
}
