//! Builds and sends the puts that `reports.rs` and `cluster_reports.rs` fill their stores with.

use anyhow::Result;
use ballast_api::etcdserverpb as pb;
use ballast_e2e::servers::store_server::Client;
use bytes::Bytes;

pub(crate) fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest {
        key: key.into(),
        value: value.into(),
        ..pb::PutRequest::default()
    }
}

/// Sends `count` puts concurrently, spread over the clients.
pub(crate) async fn put_many(
    clients: &[Client],
    count: usize,
    request: impl Fn(usize) -> pb::PutRequest + Copy + Send + 'static,
) -> Result<()> {
    const WRITERS: usize = 64;
    let mut writers = tokio::task::JoinSet::new();
    for writer in 0..WRITERS {
        let mut kv = clients[writer % clients.len()].kv.clone();
        writers.spawn(async move {
            for n in (writer..count).step_by(WRITERS) {
                kv.put(request(n)).await?;
            }
            anyhow::Ok(())
        });
    }
    while let Some(done) = writers.join_next().await {
        done??;
    }
    Ok(())
}
