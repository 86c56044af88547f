//! Sends the requests that the benchmarks share: fill, compact, defragment, snapshot.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb::{
    CompactionRequest, DefragmentRequest, PutRequest, RangeRequest, RequestOp, SnapshotRequest,
    TxnRequest, request_op,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _, stream};
use rand::RngCore as _;
use tonic::Code;

use crate::servers::store_server::{Client, StoreServer};

/// Turns off automatic defragmentation, so that only requested ones are measured.
pub const NO_AUTO_DEFRAG: &str = "--auto-defrag=off";
const VALUE_BYTES: usize = 1_024;
/// Puts per transaction of `fill`; the servers' limit is 128.
const FILL_BATCH: u64 = 100;
/// Connections that `fill` writes over concurrently.
const FILLERS: u64 = 4;
/// Transactions of `write_all` stay within the default limits of both stores.
const TXN_PUTS_MAX: usize = 128;
const TXN_BYTES: usize = 256 << 10;
const TXNS_IN_FLIGHT: usize = 16;
const TXN_ATTEMPTS_MAX: u32 = 20;
const TXN_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the `n`th key under `prefix`.
pub fn key(prefix: &str, n: u64) -> Bytes {
    format!("{prefix}{n:08}").into()
}

pub fn random_bytes(count: usize) -> Bytes {
    let mut bytes = vec![0; count];
    rand::rng().fill_bytes(&mut bytes);
    bytes.into()
}

/// Returns 1 KiB of random bytes, which do not compress.
pub fn value() -> Bytes {
    random_bytes(VALUE_BYTES)
}

fn put(key: Bytes, value: Bytes) -> RequestOp {
    RequestOp {
        request: Some(request_op::Request::RequestPut(PutRequest {
            key,
            value,
            ..PutRequest::default()
        })),
    }
}

/// Writes a random value to each of the numbered keys.
pub async fn fill(server: &StoreServer, prefix: &'static str, keys: Range<u64>) -> Result<()> {
    let mut fillers = Vec::new();
    let count = keys.end - keys.start;
    for filler in 0..FILLERS {
        let mut kv = server.client()?.kv;
        let mut from = keys.start + count * filler / FILLERS;
        let end = keys.start + count * (filler + 1) / FILLERS;
        fillers.push(tokio::spawn(async move {
            while from < end {
                let to = end.min(from + FILL_BATCH);
                let success = (from..to).map(|n| put(key(prefix, n), value())).collect();
                kv.txn(TxnRequest {
                    success,
                    ..TxnRequest::default()
                })
                .await?;
                from = to;
            }
            anyhow::Ok(())
        }));
    }
    for filler in fillers {
        filler.await?.context("fill")?;
    }
    Ok(())
}

/// Puts keys and values as fast as the server accepts them.
pub async fn write_all(
    client: &Client,
    mut pairs: impl Iterator<Item = (Bytes, Bytes)>,
) -> Result<()> {
    let txns = std::iter::from_fn(|| {
        let (mut txn, mut bytes) = (TxnRequest::default(), 0);
        while txn.success.len() < TXN_PUTS_MAX
            && bytes < TXN_BYTES
            && let Some((key, value)) = pairs.next()
        {
            bytes += value.len();
            txn.success.push(put(key, value));
        }
        (!txn.success.is_empty()).then_some(Ok(txn))
    });
    stream::iter(txns)
        .try_for_each_concurrent(TXNS_IN_FLIGHT, |txn| commit(client.clone(), txn))
        .await
}

/// Commits with retries: requests time out when the disk stalls under gigabytes of writes.
async fn commit(mut client: Client, txn: TxnRequest) -> Result<()> {
    let mut attempts = 1;
    while let Err(status) = client.kv.txn(txn.clone()).await {
        let is_transient = matches!(status.code(), Code::Unavailable | Code::ResourceExhausted);
        if !is_transient || attempts == TXN_ATTEMPTS_MAX {
            bail!("transaction failed at attempt {attempts}: {status}");
        }
        attempts += 1;
        tokio::time::sleep(TXN_RETRY_INTERVAL).await;
    }
    Ok(())
}

/// Returns the store's current revision.
pub async fn current_revision(client: &Client) -> Result<i64> {
    let request = RangeRequest {
        key: "/".into(),
        ..RangeRequest::default()
    };
    let response = client.kv.clone().range(request).await?.into_inner();
    Ok(response.header.context("no response header")?.revision)
}

/// Compacts to `revision` and waits until the old records are removed from the database.
pub async fn compact(client: Client, revision: i64) -> Result<()> {
    client
        .kv
        .clone()
        .compact(CompactionRequest {
            revision,
            physical: true,
        })
        .await?;
    Ok(())
}

pub async fn defragment(client: Client) -> Result<()> {
    client
        .maintenance
        .clone()
        .defragment(DefragmentRequest {})
        .await?;
    Ok(())
}

/// Reads the whole snapshot and returns its size.
pub async fn snapshot(client: &Client) -> Result<u64> {
    let mut stream = client
        .maintenance
        .clone()
        .snapshot(SnapshotRequest {})
        .await?
        .into_inner();
    let mut bytes = 0;
    while let Some(response) = stream.next().await {
        bytes += response?.blob.len() as u64;
    }
    Ok(bytes)
}
