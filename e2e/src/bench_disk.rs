//! The benchmark's rows on the disk that a database takes: for random values of 1 to 64 KiB, and for Kubernetes objects.
//!
//! Promises: sizes are allocated bytes of everything but the log, of a server that runs, as written and after a defragmentation.
//! Not here: making the objects (`bench_apiserver`).

use std::time::Duration;

use anyhow::{Result, bail};
use ballast_api::etcdserverpb::TxnRequest;
use bytes::Bytes;
use futures::{TryStreamExt as _, stream};
use rand::RngCore as _;
use tokio::sync::OnceCell;
use tonic::Code;

use crate::bench::{MIB, Rows};
use crate::bench_apiserver;
use crate::bench_kube::{defragment, put};
use crate::bench_process::{Cost, database_bytes};
use crate::bench_table::Bound::Ratio;
use crate::bench_table::{Bounds, Metric, Samples};
use crate::load::key;
use crate::store_server::{Client, Program, StoreServer};

/// With its number a key has 40 bytes.
const PREFIX: &str = "/registry/configmaps/production/";
/// Powers of two, and sizes between them, which fill pages differently.
const VALUE_ROWS: [(&str, usize); 9] = [
    ("disk-values-1024", 1_024),
    ("disk-values-1900", 1_900),
    ("disk-values-3000", 3_000),
    ("disk-values-4096", 4_096),
    ("disk-values-5000", 5_000),
    ("disk-values-9000", 9_000),
    ("disk-values-16384", 16_384),
    ("disk-values-40000", 40_000),
    ("disk-values-65536", 65_536),
];
const ROW_BYTES: u64 = 128 << 20;
const VALUE_BOUNDS: Bounds = &[
    (Metric::File, Ratio(1.0, 1.0)),
    (Metric::Defragmented, Ratio(1.0, 1.0)),
];
const OBJECT_BOUNDS: Bounds = &[
    (Metric::File, Ratio(0.5, 0.5)),
    (Metric::Defragmented, Ratio(0.5, 0.5)),
];

/// Of one transaction, within the default limits of both stores.
const TXN_PUTS_MAX: usize = 128;
const TXN_BYTES: usize = 256 << 10;
const TXNS_AT_ONCE: usize = 16;
const TXN_ATTEMPTS_MAX: u32 = 20;
/// A server that wrote nothing for this long has nothing left to write behind.
const REST: Duration = Duration::from_secs(2);
const RESTS_MAX: u32 = 150;

/// A row for each size of values, each on a server of its own.
pub async fn values(program: &Program, flags: &[&str], divide: u64) -> Result<Rows> {
    let mut rows = Rows::new();
    for (name, bytes) in VALUE_ROWS {
        let count = (ROW_BYTES / divide).div_ceil(bytes as u64);
        let pairs = (0..count).map(|n| (key(PREFIX, n), random_bytes(bytes)));
        rows.push((name, VALUE_BOUNDS, measure(program, flags, pairs).await?));
    }
    Ok(rows)
}

/// The objects are made once, so that every server of a run gets the same bytes.
pub async fn objects(program: &Program, flags: &[&str], divide: u64) -> Result<Rows> {
    static OBJECTS: OnceCell<Vec<(Bytes, Bytes)>> = OnceCell::const_new();
    let objects = OBJECTS
        .get_or_try_init(|| Box::pin(bench_apiserver::stored_objects(divide)))
        .await?;
    let samples = measure(program, flags, objects.iter().cloned()).await?;
    Ok(vec![("disk-objects", OBJECT_BOUNDS, samples)])
}

async fn measure(
    program: &Program,
    flags: &[&str],
    pairs: impl Iterator<Item = (Bytes, Bytes)>,
) -> Result<Samples> {
    let server = StoreServer::start(program, flags).await?;
    write_all(&server.client()?, pairs).await?;
    settle(&server).await?;
    let mut samples = Samples::of(Metric::File, database_mib(&server)?);
    defragment(server.client()?).await?;
    settle(&server).await?;
    samples.set(Metric::Defragmented, database_mib(&server)?);
    Ok(samples)
}

pub fn database_mib(server: &StoreServer) -> Result<f64> {
    Ok(database_bytes(&server.data_dir())? as f64 / MIB)
}

pub fn random_bytes(count: usize) -> Bytes {
    let mut bytes = vec![0; count];
    rand::rng().fill_bytes(&mut bytes);
    bytes.into()
}

/// Puts keys and values as fast as the server takes them.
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
        .try_for_each_concurrent(TXNS_AT_ONCE, |txn| commit(client.clone(), txn))
        .await
}

/// A disk that stalls under gigabytes makes requests time out; the fill goes on.
async fn commit(mut client: Client, txn: TxnRequest) -> Result<()> {
    let mut attempts = 1;
    while let Err(status) = client.kv.txn(txn.clone()).await {
        let passes = matches!(status.code(), Code::Unavailable | Code::ResourceExhausted);
        if !passes || attempts == TXN_ATTEMPTS_MAX {
            bail!("attempt {attempts} of a transaction: {status}");
        }
        attempts += 1;
        tokio::time::sleep(REST).await;
    }
    Ok(())
}

/// Waits until the server has stopped writing.
pub async fn settle(server: &StoreServer) -> Result<()> {
    for _ in 0..RESTS_MAX {
        let before = Cost::of(server.pid()?)?.written;
        tokio::time::sleep(REST).await;
        if Cost::of(server.pid()?)?.written == before {
            return Ok(());
        }
    }
    bail!(
        "the server still writes {:?} after the last request",
        REST * RESTS_MAX
    )
}
