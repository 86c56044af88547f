//! Measures what idle control planes cost: in one store that they share, and in a store each.

use std::time::Duration;

use anyhow::{Result, ensure};
use ballast_e2e::servers::store_server::{Client, Program};
use ballast_e2e::wait;
use futures::future::{select_all, try_join_all};
use futures::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{sleep, timeout_at};

use super::progress::keep_writing;
use crate::cost::{Cost, MIB};
use crate::deployed::{Store, Watcher};
use crate::table::{Metric, Results, Samples};

pub(super) const TENANTS_ROW: &str = "idle-tenants";
pub(super) const STORES_ROW: &str = "idle-stores";

/// Describes the row `idle-tenants` on the results page.
pub(super) const TENANTS_METHOD: &str = "\
One member under mutual TLS has 100 connections, each with 60 streams that watch a quiet kind with
`progress_notify`. Another key is written once a second. The member's CPU is measured for 33 s, with
the operator's progress interval and with ten minutes.";

/// Describes the row `idle-stores` on the results page.
pub(super) const STORES_METHOD: &str = "\
Each of 100 stores has one member under mutual TLS, 60 streams that watch a quiet kind with
`progress_notify`, and one write a second. The figures are the sums of all members, over 33 s.";

const TENANTS: u64 = 100;
const STREAMS_PER_TENANT: u64 = 60;
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// A new etcd spends most of its start waiting for its election.
const CONCURRENT_STARTS: usize = 10;
/// The operator's interval, with the tenth that a member may add to it.
const NOTIFY_INTERVAL_MAX: Duration = Duration::from_millis(5_500);
const MEASURED_INTERVALS: u64 = 6;
const TEN_MINUTES: &str = "--watch-progress-notify-interval=10m";

pub(super) async fn tenants(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    let (often, fewest) = measure(program, flags, 1, divide).await?;
    ensure!(fewest > 0, "a watcher got no progress notification");

    let (seldom, fewest) = measure(program, &[flags, &[TEN_MINUTES]].concat(), 1, divide).await?;
    ensure!(fewest == 0, "the interval of ten minutes has no effect");
    Ok(vec![
        ("idle-tenants-deployed", often),
        ("idle-tenants-10m", seldom),
    ])
}

pub(super) async fn stores(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    let (samples, fewest) = measure(program, flags, TENANTS.div_ceil(divide), divide).await?;
    ensure!(fewest > 0, "a watcher got no progress notification");
    Ok(vec![(STORES_ROW, samples)])
}

/// Divides the tenants among so many stores. Returns the members' costs, and the fewest
/// notifications that any watcher got.
async fn measure(
    program: &Program,
    flags: &[&str],
    store_count: u64,
    divide: u64,
) -> Result<(Samples, u64)> {
    let starting = stream::iter(0..store_count).map(|_| Store::start(program, flags, 1));
    let stores: Vec<_> = starting.buffered(CONCURRENT_STARTS).try_collect().await?;
    let (mut writers, mut pids) = (Vec::new(), Vec::new());
    for store in &stores {
        writers.push(store.connect_all(0).await?);
        pids.extend(store.pids()?);
    }

    // Real tenants do not start together, so neither their notifications nor their writes are due
    // together.
    let tenants = TENANTS.div_ceil(divide);
    let mut starts = tokio::time::interval(NOTIFY_INTERVAL_MAX / tenants as u32);
    let mut watchers = Vec::new();
    for (tenant, store) in (0..tenants).zip(stores.iter().cycle()) {
        starts.tick().await;
        watchers.extend(watch_all_kinds(&store.connect(0).await?, tenant).await?);
    }
    let writing = (0..).zip(&writers).map(|(number, writer)| {
        Box::pin(async move {
            sleep(WRITE_INTERVAL * number / store_count as u32).await;
            keep_writing(writer, WRITE_INTERVAL).await
        })
    });

    let (before, started) = (Cost::sum(&pids)?, wait::now());
    let end = started + NOTIFY_INTERVAL_MAX * (MEASURED_INTERVALS / divide).max(2) as u32;
    let count = async |watcher: &mut Watcher| {
        let mut notifications = 0_u64;
        while let Ok(received) = timeout_at(end.into(), watcher.receive()).await {
            ensure!(received?.events.is_empty(), "a quiet kind has an event");
            notifications += 1;
        }
        Ok(notifications)
    };
    let counts = tokio::select! {
        counts = try_join_all(watchers.iter_mut().map(count)) => counts?,
        (error, ..) = select_all(writing) => return Err(error),
    };

    let after = Cost::sum(&pids)?;
    let cpu = after.cpu.saturating_sub(before.cpu);
    let cpu_share = 100.0 * cpu.div_duration_f64(started.elapsed());
    let mut samples = Samples::of(Metric::CpuShare, cpu_share);
    samples.set(Metric::Anonymous, after.anonymous as f64 / MIB);
    Ok((samples, counts.into_iter().min().unwrap_or_default()))
}

async fn watch_all_kinds(client: &Client, tenant: u64) -> Result<Vec<Watcher>> {
    let open =
        async |kind| Watcher::open(client, &format!("/tenant-{tenant}/kind-{kind}/"), 0).await;
    try_join_all((0..STREAMS_PER_TENANT).map(open)).await
}
