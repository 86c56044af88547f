//! Sends the requests that suites and benchmarks share: fill, compact, defragment, snapshot.

use std::ops::Range;
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use ballast_api::etcdserverpb::{
    CompactionRequest, Compare, DefragmentRequest, PutRequest, RangeRequest, RequestOp,
    SnapshotRequest, TxnRequest, WatchCreateRequest, WatchProgressRequest, WatchRequest, compare,
    request_op, watch_request,
};
use bytes::Bytes;
use futures::{StreamExt as _, TryFutureExt as _, TryStreamExt as _, stream};
use rand::Rng as _;
use tonic::Code;

use crate::diff::prefix_end;
use crate::servers::store_server::{Client, StoreServer};

/// Turns off automatic defragmentation, so that only requested ones are measured.
pub const NO_AUTO_DEFRAG: &str = "--auto-defrag=off";
/// kube-apiserver requests progress this often while it serves consistent lists from its cache.
pub const PROGRESS_INTERVAL: Duration = Duration::from_millis(100);
const VALUE_BYTES: usize = 1_024;
/// Puts per transaction of `fill`; the servers' limit is 128.
const FILL_BATCH: u64 = 100;
/// Connections that `fill` writes over concurrently.
const FILLERS: u64 = 4;
/// Transactions of `write_all` stay within the default limits of both stores.
pub const TXN_PUTS_MAX: usize = 128;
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

pub fn put(key: Bytes, value: Bytes) -> RequestOp {
    put_with_lease(key, value, 0)
}

pub fn put_with_lease(key: Bytes, value: Bytes, lease: i64) -> RequestOp {
    RequestOp {
        request: Some(request_op::Request::RequestPut(PutRequest {
            key,
            value,
            lease,
            ..PutRequest::default()
        })),
    }
}

pub fn get(key: Bytes) -> RangeRequest {
    RangeRequest {
        key,
        ..RangeRequest::default()
    }
}

/// kube-apiserver's write: `change` if the key still has this mod revision, and otherwise a get.
pub fn if_unchanged(key: Bytes, mod_revision: i64, change: RequestOp) -> TxnRequest {
    TxnRequest {
        compare: vec![Compare {
            result: compare::CompareResult::Equal as i32,
            target: compare::CompareTarget::Mod as i32,
            key: key.clone(),
            target_union: Some(compare::TargetUnion::ModRevision(mod_revision)),
            ..Compare::default()
        }],
        success: vec![change],
        failure: vec![RequestOp {
            request: Some(request_op::Request::RequestRange(get(key))),
        }],
    }
}

/// kube-apiserver's watch of a prefix, from the next revision on.
pub fn watch_prefix(prefix: &str) -> WatchRequest {
    watch_prefix_from(prefix, 0)
}

/// The same watch, as it resumes at `start_revision`.
pub fn watch_prefix_from(prefix: &str, start_revision: i64) -> WatchRequest {
    let create = WatchCreateRequest {
        start_revision,
        key: prefix.to_owned().into(),
        range_end: prefix_end(prefix.as_bytes()),
        prev_kv: true,
        progress_notify: true,
        ..WatchCreateRequest::default()
    };
    WatchRequest {
        request_union: Some(watch_request::RequestUnion::CreateRequest(create)),
    }
}

pub fn watch_progress() -> WatchRequest {
    WatchRequest {
        request_union: Some(watch_request::RequestUnion::ProgressRequest(
            WatchProgressRequest {},
        )),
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
        .try_for_each_concurrent(TXNS_IN_FLIGHT, |txn| {
            commit(client.clone(), txn).map_ok(drop)
        })
        .await
}

/// Commits and returns the revision. Retries, because requests time out when the disk stalls under
/// gigabytes of writes.
pub async fn commit(mut client: Client, txn: TxnRequest) -> Result<i64> {
    let mut attempts = 1;
    loop {
        let status = match client.kv.txn(txn.clone()).await {
            Ok(response) => {
                return Ok(response
                    .into_inner()
                    .header
                    .context("no response header")?
                    .revision);
            }
            Err(status) => status,
        };
        let is_transient = matches!(status.code(), Code::Unavailable | Code::ResourceExhausted);
        if !is_transient || attempts == TXN_ATTEMPTS_MAX {
            bail!("transaction failed at attempt {attempts}: {status}");
        }
        attempts += 1;
        tokio::time::sleep(TXN_RETRY_INTERVAL).await;
    }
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

/// Writes the whole snapshot to `out`, and returns its size.
pub async fn snapshot(client: &Client, mut out: impl std::io::Write) -> Result<u64> {
    let mut stream = client
        .maintenance
        .clone()
        .snapshot(SnapshotRequest {})
        .await?
        .into_inner();
    let mut bytes = 0;
    while let Some(response) = stream.next().await {
        let blob = response?.blob;
        out.write_all(&blob)?;
        bytes += blob.len() as u64;
    }
    Ok(bytes)
}
