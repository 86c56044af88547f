//! Streams a snapshot in etcd's file format to a client, generating it chunk by chunk.
//!
//! Promises: an incomplete snapshot always ends with an error. A slow or stalled client does not
//! block compaction for long (`spool.rs`).
//!
//! etcd: the Snapshot of server/etcdserver/api/v3rpc/maintenance.go.

use std::sync::Arc;

use ballast_api::error::Error;
use ballast_api::etcdserverpb as pb;
use ballast_storage::StorageError;
use ballast_storage::mvcc::{SnapshotStream, Store};
use futures::{Stream, StreamExt};
use tokio::sync::{OwnedSemaphorePermit, mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::consensus::spool::{self, RelayError};
use crate::runtime::clock;

/// Many database pages per message, to keep the number of messages low.
const CHUNK_BYTES: usize = 128 * 1024;
/// Chunks generated ahead of the client.
const CHUNKS_MAX: usize = 4;

type Chunk = Result<pb::SnapshotResponse, Status>;

/// Starts a snapshot whose chunks carry the storage `version`. Holds `permit` until the last chunk
/// is taken, and calls `on_start` before the first. Must be called within a runtime.
pub(in crate::serve::rpc) fn stream<F: FnOnce(&SnapshotStream) + Send + 'static>(
    store: Arc<Store>,
    version: String,
    permit: OwnedSemaphorePermit,
    on_start: F,
) -> impl Stream<Item = Chunk> + Send + use<F> {
    let (chunks, produced) = mpsc::channel(CHUNKS_MAX);
    let (stream, relayed) = spool::relay(Arc::clone(&store), produced);
    let producer =
        tokio::task::spawn_blocking(move || send_snapshot(&store, &version, &chunks, on_start));
    let (ended, end) = oneshot::channel();
    tokio::spawn(async move {
        let _permit = permit;
        let relayed = relayed.await.inspect_err(|error| match error {
            RelayError::Gone => tracing::info!("client disconnected during database snapshot"),
            error => tracing::warn!(error = %error, "failed to send database snapshot to client"),
        });
        let produced = producer
            .await
            .unwrap_or_else(|_| Err(Error::Stopped.into()));
        // The send fails only if the client has disconnected.
        let _ = ended.send(produced.and(relayed.map_err(Status::from)));
    });
    with_outcome(stream, end)
}

/// Appends the producer's error to the chunks, so that a client cannot mistake a partial snapshot
/// for a complete one. A producer that ends without a result, as at shutdown, has failed too.
fn with_outcome(
    chunks: mpsc::Receiver<pb::SnapshotResponse>,
    end: oneshot::Receiver<Result<(), Status>>,
) -> impl Stream<Item = Chunk> + Send + use<> {
    let failure = futures::stream::once(end).filter_map(|end| {
        std::future::ready(match end {
            Ok(Ok(())) => None,
            Ok(Err(status)) => Some(Err(status)),
            Err(_) => Some(Err(Error::Stopped.into())),
        })
    });
    ReceiverStream::new(chunks).map(Ok).chain(failure)
}

/// Generates chunks until the file is complete or the receiver closes. The last chunk is the hash.
/// Compaction waits until this returns.
fn send_snapshot(
    store: &Store,
    version: &str,
    chunks: &mpsc::Sender<pb::SnapshotResponse>,
    on_start: impl FnOnce(&SnapshotStream),
) -> Result<(), Status> {
    let failed = |error: StorageError| {
        tracing::error!(error = %error, "failed to create database snapshot");
        crate::runtime::fatal::stop_on_storage_error(&error);
        Status::unknown(error.to_string())
    };
    let started = clock::now();
    let Some(mut snapshot) = store.snapshot(&|| !chunks.is_closed()).map_err(failed)? else {
        return Ok(());
    };
    on_start(&snapshot);
    let total = snapshot.size();
    tracing::info!(
        total_bytes = total,
        revision = snapshot.revision(),
        "sending database snapshot to client"
    );
    let mut sent = 0;
    while let Some(blob) = snapshot.next_chunk(CHUNK_BYTES).map_err(failed)? {
        sent += blob.len() as u64;
        let chunk = pb::SnapshotResponse {
            header: None,
            remaining_bytes: total.saturating_sub(sent),
            blob,
            version: version.to_owned(),
        };
        if chunks.blocking_send(chunk).is_err() {
            return Ok(());
        }
    }
    crate::telemetry::metrics::disk::SNAPSHOT.observe((clock::now() - started).as_secs_f64());
    tracing::info!(
        total_bytes = total,
        "successfully sent database snapshot to client"
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use ballast_storage::LogPosition;
    use ballast_storage::mvcc::StoreOptions;

    const VALUES: u64 = 16;
    const VERSION: &str = "3.7.0";

    fn store(dir: &tempfile::TempDir) -> Arc<Store> {
        let store = Store::open(StoreOptions {
            dir: dir.path().join("db"),
            engine: ballast_storage::backend::EngineKind::default(),
            value_cache_bytes: 0,
            engine_cache_bytes: 1 << 20,
            compaction_batch_limit: 1000,
            compaction_sleep: Duration::from_millis(1),
            batch_interval: Duration::from_millis(1),
            batch_limit: 10_000,
        })
        .unwrap();
        for index in 1..=VALUES {
            store.set_log_synced(index);
            let mut txn = store.begin(LogPosition { term: 1, index });
            txn.put("k".into(), vec![7; 128 * 1024].into(), 0).unwrap();
            txn.commit();
        }
        store.flush().unwrap();
        store
    }

    fn permit() -> OwnedSemaphorePermit {
        let permits = Arc::new(tokio::sync::Semaphore::new(1));
        permits.try_acquire_owned().unwrap()
    }

    #[tokio::test]
    async fn a_snapshot_whose_producer_is_dropped_ends_with_an_error() {
        for ended in [true, false] {
            let (chunks, stream) = mpsc::channel(4);
            let (end, ending) = oneshot::channel();
            chunks.send(pb::SnapshotResponse::default()).await.unwrap();
            if ended {
                end.send(Ok(())).unwrap();
            } else {
                drop(end);
            }
            drop(chunks);
            let received: Vec<Chunk> = with_outcome(stream, ending).collect().await;
            let complete = received.iter().all(Result::is_ok);
            assert_eq!(
                (received.len(), complete),
                (if ended { 1 } else { 2 }, ended)
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_snapshot_unblocks_compaction_and_ends_with_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let store = store(&dir);
        let mut stream = Box::pin(stream(
            Arc::clone(&store),
            VERSION.to_owned(),
            permit(),
            |_| (),
        ));
        assert!(stream.next().await.unwrap().is_ok());
        // Compaction must wait for the snapshot, whose client has stopped reading.
        let index = VALUES + 1;
        store.set_log_synced(index);
        let mut txn = store.begin(LogPosition { term: 1, index });
        let compaction = txn.compact(VALUES as i64).unwrap();
        txn.commit();
        let waiting = tokio::task::spawn_blocking(move || compaction.wait());
        // The paused clock does not auto-advance while a blocking task runs.
        while !waiting.is_finished() {
            tokio::time::advance(spool::STALL_MAX).await;
        }
        waiting.await.unwrap().unwrap();
        tokio::time::sleep(2 * spool::STALL_MAX).await;
        let rest: Vec<Chunk> = stream.collect().await;
        let (last, before) = rest.split_last().unwrap();
        assert!(before.iter().all(Result::is_ok));
        assert_eq!(
            last.as_ref().unwrap_err().code(),
            tonic::Code::DeadlineExceeded
        );
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_snapshot_that_is_read_ends_with_nothing_remaining() {
        let dir = tempfile::tempdir().unwrap();
        let chunks: Vec<Chunk> = stream(store(&dir), VERSION.to_owned(), permit(), |_| ())
            .collect()
            .await;
        let last = chunks.last().unwrap().as_ref().unwrap();
        assert_eq!(last.remaining_bytes, 0);
    }
}
