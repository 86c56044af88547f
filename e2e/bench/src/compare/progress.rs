//! Measures how long a consistent read waits for a progress notification.
//!
//! Not here: the same reads through a real kube-apiserver (`apiserver.rs`).

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::PutRequest;
use ballast_e2e::load::requests::{PROGRESS_INTERVAL, get, key, value};
use ballast_e2e::servers::store_server::Program;
use ballast_e2e::wait;
use tokio::time::timeout_at;

use crate::apiserver::{WRITE_INTERVAL, time_lists};
use crate::deployed::{Endpoints, Store, Watcher};
use crate::table::Results;

pub(super) const READS_ROW: &str = "consistent-reads";

/// Describes the row `consistent-reads` on the results page.
pub(super) const READS_METHOD: &str = "\
A client takes three members under mutual TLS in turn. It reads the revision, and waits until its
watch of a quiet kind has reached that. Like kube-apiserver, it requests progress at most every
100 ms. The 200 reads are 0 to 100 ms apart, while other keys are written 50 times a second.";

const QUIET_PREFIX: &str = "/registry/configmaps/";
const BUSY_PREFIX: &str = "/registry/secrets/";
const READ_TIMEOUT: Duration = Duration::from_secs(10);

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

pub(super) async fn keep_writing(writer: &Endpoints, interval: Duration) -> anyhow::Error {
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
