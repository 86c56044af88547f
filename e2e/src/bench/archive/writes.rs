//! Writes to a store for the archive's benchmarks, and records what the store acknowledged.
//!
//! Unlike `bench/load.rs`, it gives each put a new value, because the archive would compress
//! repeated ones to nothing.

use std::fs::File;
use std::io::Read as _;
use std::pin::pin;
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb::PutRequest;
use bytes::Bytes;
use tokio::task::JoinSet;

use crate::bench::requests::{key, write_all};
use crate::servers::members::{Members, Setup};
use crate::servers::store_server::{Client, Program};
use crate::wait;

pub(super) const PREFIX: &str = "/registry/pods/ns/";
/// The keys that [`during`] puts in turn.
pub(super) const KEYS: u64 = 20_000;
const PUT_TIMEOUT: Duration = Duration::from_secs(10);

/// An acknowledged put.
pub(super) struct Ack {
    pub at: Instant,
    /// Counts from when the put was due.
    pub latency: Duration,
    pub revision: i64,
}

#[derive(Default)]
pub(super) struct Written {
    pub acks: Vec<Ack>,
    pub failed: usize,
}

impl Written {
    /// Sorted.
    pub(super) fn latencies(&self) -> Vec<Duration> {
        let mut latencies: Vec<_> = self.acks.iter().map(|ack| ack.latency).collect();
        latencies.sort_unstable();
        latencies
    }
}

/// Starts three members, and returns them with their endpoints.
pub(super) async fn cluster(program: &Program) -> Result<(Members, String)> {
    let members = Members::start(Setup::new(program.clone(), &[]), 3).await?;
    let endpoints = members.all.iter().map(|member| member.server.endpoint());
    let endpoints = endpoints.collect::<Vec<_>>().join(",");
    Ok((members, endpoints))
}

/// The `n`th key, with 1 KiB of random bytes. They come from the kernel, which is fast even if the
/// harness is not optimised.
pub(super) fn pair(n: u64) -> (Bytes, Bytes) {
    static RANDOM: LazyLock<File> =
        LazyLock::new(|| File::open("/dev/urandom").expect("Linux has /dev/urandom"));
    let mut value = vec![0; 1_024];
    (&*RANDOM)
        .read_exact(&mut value)
        .expect("/dev/urandom does not end");
    (key(PREFIX, n), value.into())
}

pub(super) async fn fill(client: &Client, keys: u64) -> Result<()> {
    write_all(client, (0..keys).map(pair)).await
}

/// Puts one pair, and returns its revision.
pub(super) async fn put(mut client: Client, (key, value): (Bytes, Bytes)) -> Result<i64> {
    let request = PutRequest {
        key,
        value,
        ..PutRequest::default()
    };
    let response = client.kv.put(request).await?.into_inner();
    Ok(response.header.context("no response header")?.revision)
}

/// Sends a put every `period` while `work` runs, without waiting for earlier responses.
pub(super) async fn during<T>(
    clients: &[Client],
    period: Duration,
    work: impl Future<Output = Result<T>>,
) -> Result<(T, Written)> {
    // A task of its own keeps the pace while `work`, or another row, blocks.
    let (stop, stopped) = tokio::sync::oneshot::channel();
    let writing = tokio::spawn(write_until(clients.to_vec(), period, stopped));
    let result = work.await;
    let _ = stop.send(());
    let written = writing.await?;
    Ok((result?, written))
}

async fn write_until(clients: Vec<Client>, period: Duration, stopped: impl Future) -> Written {
    let (mut stopped, mut puts) = (pin!(stopped), JoinSet::new());
    let mut ticks = tokio::time::interval(period);
    for (n, client) in (0..).zip(clients.iter().cycle()) {
        let due = tokio::select! {
            due = ticks.tick() => due,
            _ = &mut stopped => break,
        };
        let put = tokio::time::timeout(PUT_TIMEOUT, put(client.clone(), pair(n % KEYS)));
        puts.spawn(async move {
            let revision = put.await.ok()?.ok()?;
            Some(Ack {
                at: wait::now(),
                latency: due.elapsed(),
                revision,
            })
        });
    }
    let mut written = Written::default();
    for answer in puts.join_all().await {
        match answer {
            Some(ack) => written.acks.push(ack),
            None => written.failed += 1,
        }
    }
    written
}
