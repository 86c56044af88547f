//! Measures database size for random values of 1 to 64 KiB and for Kubernetes objects.
//!
//! Promises: sizes are the allocated bytes of everything but the log, read from a running server
//! after the writes and again after a defragmentation.
//!
//! Not here: creating the objects (`apiserver.rs`).

use anyhow::Result;
use ballast_e2e::load::requests::{defragment, key, random_bytes, write_all};
use ballast_e2e::servers::store_server::{Program, StoreServer};
use bytes::Bytes;
use tokio::sync::OnceCell;

use crate::apiserver;
use crate::cost::{database_mib, settle};
use crate::table::{Metric, Results, Samples};

/// Describes the row `disk-values` on the results page.
pub(crate) const VALUES_METHOD: &str = "\
Database size for 128 MiB of random values. The number is the size of one value in bytes.";

/// Describes the row `disk-objects` on the results page.
pub(crate) const OBJECTS_METHOD: &str = "\
Database size for the objects of 500 made-up applications, as a real kube-apiserver encodes them.";

/// Makes keys of 40 bytes, with their number.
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

/// Measures each value size on a new server.
pub(crate) async fn values(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    let mut results = Results::new();
    for (name, bytes) in VALUE_ROWS {
        let count = (ROW_BYTES / divide).div_ceil(bytes as u64);
        let pairs = (0..count).map(|n| (key(PREFIX, n), random_bytes(bytes)));
        results.push((name, measure(program, flags, pairs).await?));
    }
    Ok(results)
}

/// Measures Kubernetes objects. They are created once, so every server gets the same bytes.
pub(crate) async fn objects(program: &Program, flags: &[&str], divide: u64) -> Result<Results> {
    static OBJECTS: OnceCell<Vec<(Bytes, Bytes)>> = OnceCell::const_new();
    let objects = OBJECTS
        .get_or_try_init(|| Box::pin(apiserver::stored_objects(divide)))
        .await?;
    let samples = measure(program, flags, objects.iter().cloned()).await?;
    Ok(vec![("disk-objects", samples)])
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
