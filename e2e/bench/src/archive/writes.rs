//! Writes to a store for the archive's benchmarks, and records what the store acknowledged.
//!
//! Each put has a new value, because the archive would compress repeated ones to nothing.

use std::fs::File;
use std::io::Read as _;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::Duration;

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb::PutRequest;
use ballast_e2e::load::requests::{key, write_all};
use ballast_e2e::load::{Measured, open_loop};
use ballast_e2e::servers::members::{Members, Setup};
use ballast_e2e::servers::store_server::{Client, Program};
use bytes::Bytes;

pub(super) const PREFIX: &str = "/registry/pods/ns/";
/// The keys that [`during`] puts in turn.
pub(super) const KEYS: u64 = 20_000;
const PUT_TIMEOUT: Duration = Duration::from_secs(10);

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

/// Sends a put every `period` while `work` runs. The responses are the puts' revisions.
pub(super) async fn during<T>(
    clients: &[Client],
    period: Duration,
    work: impl Future<Output = Result<T>>,
) -> Result<(T, Measured<i64>)> {
    let stop = Arc::new(AtomicBool::new(false));
    let (clients, stopped) = (clients.to_vec(), Arc::clone(&stop));
    let request = |client, n: u64| {
        let put = tokio::time::timeout(PUT_TIMEOUT, put(client, pair(n % KEYS)));
        async { put.await.ok()?.ok() }
    };
    // A task of its own keeps the pace while `work`, or another row, blocks.
    let writing = tokio::spawn(async move { open_loop(&clients, period, stopped, request).await });
    let result = work.await;
    stop.store(true, Ordering::Release);
    let written = writing.await?;
    Ok((result?, written?))
}
