//! Measures how a new learner catches up on 1 GiB while the leader serves puts.
//!
//! Promises: the start of the log is purged, so the leader must send a snapshot. The learner has
//! caught up when it has applied the leader's index at the time of its start. It must then hold
//! every key.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb as pb;
use ballast_e2e::load::requests;
use ballast_e2e::load::{self, Kind, Plan};
use ballast_e2e::servers::members::Members;
use ballast_e2e::wait;
use bytes::Bytes;

use crate::table::{Metric, Samples};

/// Describes the row `learner-catch-up` on the results page.
pub(crate) const METHOD: &str = "\
A new learner receives 1 GiB by snapshot while the leader serves 1,000 puts a second. Latencies are
those of the puts. The quiet p99 is from the 15 s before the learner starts.";

pub(crate) const ROW: &str = "learner-catch-up";
/// With values of 1 KiB, this makes 1 GiB.
const KEYS: u64 = 1 << 20;
const PREFIX: &str = "/registry/filled/";
/// How long puts run before the learner starts. They make more entries than either store keeps in
/// its log by default.
const QUIET_TIME: Duration = Duration::from_secs(15);
const PUT_INTERVAL: Duration = Duration::from_millis(1);
/// Puts run at least this long after the learner starts, so that the p99 has thousands of samples.
const LOAD_TIME_MIN: Duration = Duration::from_secs(5);
const CATCH_UP_TIMEOUT: Duration = Duration::from_mins(5);
const POLL_INTERVAL: Duration = Duration::from_millis(20);

pub(crate) async fn fill(members: &Members, divide: u64) -> Result<()> {
    let leader = members.leader().await?;
    let server = &members.all[leader].server;
    requests::fill(server, PREFIX, 0..KEYS / divide).await
}

/// Adds a learner, measures its catch-up and removes it.
pub(crate) async fn measure(members: &mut Members, divide: u64) -> Result<Samples> {
    let leader = members.leader().await?;
    let clients = [members.client(leader)?];
    let puts = Plan {
        kind: Kind::Put {
            prefix: "/registry/beside/".to_owned(),
            keys: 1_000,
            value: Bytes::from(vec![b'v'; 256]),
        },
        period: PUT_INTERVAL,
    };
    let quiet = load::run_for(&clients, &puts, QUIET_TIME).await?;
    let index = members.add_unstarted(true).await?;
    let target_index = members.status(leader).await?.raft_index;
    let started = wait::now();
    members.all[index].server.spawn()?;
    let stop = Arc::new(AtomicBool::new(false));
    let caught_up = async {
        let took = wait_applied(members, index, target_index, started).await;
        tokio::time::sleep(LOAD_TIME_MIN.saturating_sub(started.elapsed())).await;
        stop.store(true, Ordering::Release);
        took
    };
    let (during, took) = tokio::join!(load::run(&clients, &puts, Arc::clone(&stop)), caught_up);
    let (during, took) = (during?, took?);
    ensure!(quiet.failed() + during.failed() == 0, "puts failed");
    let key_count = key_count(members, index).await?;
    ensure!(
        key_count == KEYS / divide,
        "the learner holds {key_count} keys"
    );
    let id = members.id(index).await?;
    members.remove(index, id).await?;
    let p99 = |measured: &load::Measured| measured.quantile(0.99).as_secs_f64() * 1e3;
    let mut samples = Samples::of(Metric::Seconds, took.as_secs_f64());
    samples.set(Metric::P99, p99(&during));
    samples.set(Metric::Rise, p99(&during) / p99(&quiet));
    samples.set(Metric::Max, during.max().as_secs_f64() * 1e3);
    Ok(samples)
}

async fn wait_applied(
    members: &Members,
    index: usize,
    target_index: u64,
    started: std::time::Instant,
) -> Result<Duration> {
    loop {
        // The learner does not respond until it has joined.
        if let Ok(status) = members.status(index).await
            && status.raft_applied_index >= target_index
        {
            return Ok(started.elapsed());
        }
        ensure!(
            started.elapsed() < CATCH_UP_TIMEOUT,
            "the learner did not catch up within {CATCH_UP_TIMEOUT:?}"
        );
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Counts the filled keys in the learner's own store.
async fn key_count(members: &Members, index: usize) -> Result<u64> {
    let mut kv = members.client(index)?.kv;
    let request = pb::RangeRequest {
        key: PREFIX.into(),
        // The prefix with its last byte one higher.
        range_end: "/registry/filled0".into(),
        serializable: true,
        count_only: true,
        ..pb::RangeRequest::default()
    };
    let count = kv.range(request).await.context("count")?.into_inner().count;
    Ok(u64::try_from(count)?)
}
