//! Measures progress notifications: the wait of a consistent read, and their cost to a member.
//!
//! Not here: the same reads through a real kube-apiserver (`apiserver.rs`).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::PutRequest;
use ballast_e2e::load::requests::{PROGRESS_INTERVAL, get, key, value};
use ballast_e2e::servers::store_server::{Client, Program};
use ballast_e2e::wait;
use futures::future::try_join_all;
use tokio::time::timeout_at;

use crate::apiserver::{WRITE_INTERVAL, time_lists};
use crate::cost::Cost;
use crate::deployed::{Endpoints, Store, Watcher};
use crate::table::{Metric, Results, Samples};

pub(super) const READS_ROW: &str = "consistent-reads";
pub(super) const TENANTS_ROW: &str = "idle-tenants";

/// Describes the row `consistent-reads` on the results page.
pub(super) const READS_METHOD: &str = "\
A client takes three members under mutual TLS in turn. It reads the revision, and waits until its
watch of a quiet kind has reached that. Like kube-apiserver, it requests progress at most every
100 ms. The 200 reads are 0 to 100 ms apart, while other keys are written 50 times a second.";

/// Describes the row `idle-tenants` on the results page.
pub(super) const TENANTS_METHOD: &str = "\
One member under mutual TLS has 100 connections, each with 60 streams that watch a quiet kind with
`progress_notify`. Another key is written once a second. The member's CPU is measured for 33 s, with
the operator's progress interval and with ten minutes.";

const QUIET_PREFIX: &str = "/registry/configmaps/";
const BUSY_PREFIX: &str = "/registry/secrets/";
const READ_TIMEOUT: Duration = Duration::from_secs(10);

const TENANTS: u64 = 100;
const STREAMS_PER_TENANT: u64 = 60;
const IDLE_WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// The operator's interval, with the tenth that a member may add to it.
const NOTIFY_INTERVAL_MAX: Duration = Duration::from_millis(5_500);
const MEASURED_INTERVALS: u64 = 6;
const TEN_MINUTES: &str = "--watch-progress-notify-interval=10m";

pub(super) async fn consistent_reads(
    program: &Program,
    flags: &[&str],
    divide: u64,
) -> Result<Results> {
    let store = Store::start(program, flags, 3).await?;
    let (reader, writer) = (store.connect_all(0).await?, store.connect_all(0).await?);
    // Most watches are on a follower, which learns of a commit later than the leader.
    let follower = (store.leader().await? + 1) % reader.all().len();
    let mut watcher = Watcher::open(&reader.all()[follower], QUIET_PREFIX, 0).await?;

    let (mut reached, mut next_request) = (watcher.created_at, wait::now());
    let read = async || {
        let started = wait::now();
        let response = reader.pick().kv.range(get(QUIET_PREFIX.into())).await?;
        let header = response.into_inner().header.context("no response header")?;

        while reached < header.revision {
            ensure!(
                started.elapsed() < READ_TIMEOUT,
                "the watch gets no progress"
            );
            let Ok(received) = timeout_at(next_request.into(), watcher.receive()).await else {
                watcher.request_progress();
                next_request = wait::now() + PROGRESS_INTERVAL;
                continue;
            };
            let progress = received?;
            ensure!(progress.events.is_empty(), "a quiet kind has an event");
            reached = reached.max(progress.header.context("no response header")?.revision);
        }
        Ok(started.elapsed())
    };
    tokio::select! {
        samples = time_lists(divide, read) => Ok(vec![(READS_ROW, samples?)]),
        error = keep_writing(&writer, WRITE_INTERVAL) => Err(error),
    }
}

async fn keep_writing(writer: &Endpoints, interval: Duration) -> anyhow::Error {
    let mut ticks = tokio::time::interval(interval);
    loop {
        ticks.tick().await;
        let request = PutRequest {
            key: key(BUSY_PREFIX, 0),
            value: value(),
            ..PutRequest::default()
        };
        if let Err(status) = writer.pick().kv.put(request).await {
            return status.into();
        }
    }
}

pub(super) async fn idle_tenants(
    program: &Program,
    flags: &[&str],
    divide: u64,
) -> Result<Results> {
    let (often, fewest) = measure_idle(program, flags, divide).await?;
    ensure!(fewest > 0, "a watcher got no progress notification");

    let (seldom, fewest) = measure_idle(program, &[flags, &[TEN_MINUTES]].concat(), divide).await?;
    ensure!(fewest == 0, "the interval of ten minutes has no effect");
    Ok(vec![
        ("idle-tenants-deployed", often),
        ("idle-tenants-10m", seldom),
    ])
}

/// Returns the member's costs, and the fewest notifications that any watcher got.
async fn measure_idle(program: &Program, flags: &[&str], divide: u64) -> Result<(Samples, u64)> {
    let store = Store::start(program, flags, 1).await?;
    let (writer, pids) = (store.connect_all(0).await?, store.pids()?);

    // Real tenants do not start together, so their notifications are not due together.
    let tenants = TENANTS.div_ceil(divide);
    let mut starts = tokio::time::interval(NOTIFY_INTERVAL_MAX / tenants as u32);
    let mut watchers = Vec::new();
    for tenant in 0..tenants {
        starts.tick().await;
        watchers.extend(watch_all_kinds(&store.connect(0).await?, tenant).await?);
    }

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
        error = keep_writing(&writer, IDLE_WRITE_INTERVAL) => return Err(error),
    };

    let cpu = Cost::sum(&pids)?.cpu.saturating_sub(before.cpu);
    let samples = Samples::of(
        Metric::CpuShare,
        100.0 * cpu.div_duration_f64(started.elapsed()),
    );
    Ok((samples, counts.into_iter().min().unwrap_or_default()))
}

async fn watch_all_kinds(client: &Client, tenant: u64) -> Result<Vec<Watcher>> {
    let open =
        async |kind| Watcher::open(client, &format!("/tenant-{tenant}/kind-{kind}/"), 0).await;
    try_join_all((0..STREAMS_PER_TENANT).map(open)).await
}
