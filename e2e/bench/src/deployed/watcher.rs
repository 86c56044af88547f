//! Watches one prefix on a stream of its own, as kube-apiserver watches a kind.

use anyhow::{Context as _, Result, ensure};
use ballast_api::etcdserverpb::{WatchRequest, WatchResponse};
use ballast_e2e::load::requests::{watch_prefix_from, watch_progress};
use ballast_e2e::servers::store_server::Client;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

pub(crate) struct Watcher {
    requests: mpsc::Sender<WatchRequest>,
    responses: Streaming<WatchResponse>,
    /// The member's revision when it created the watch.
    pub(crate) created_at: i64,
}

impl Watcher {
    /// Returns once the watch is created. A `start_revision` of 0 stands for the next revision.
    pub(crate) async fn open(client: &Client, prefix: &str, start_revision: i64) -> Result<Self> {
        let (requests, receiver) = mpsc::channel(1);
        requests
            .send(watch_prefix_from(prefix, start_revision))
            .await?;
        let opened = client
            .watch
            .clone()
            .watch(ReceiverStream::new(receiver))
            .await;
        let mut responses = opened?.into_inner();

        let first = responses.message().await?.context("the stream ended")?;
        ensure!(
            first.created && !first.canceled,
            "no watch of {prefix}: {}",
            first.cancel_reason
        );
        Ok(Self {
            requests,
            responses,
            created_at: first.header.context("no response header")?.revision,
        })
    }

    /// The next events, or a progress notification. A call that is dropped loses nothing.
    pub(crate) async fn receive(&mut self) -> Result<WatchResponse> {
        let response = self
            .responses
            .message()
            .await?
            .context("the stream ended")?;
        ensure!(!response.canceled, "cancelled: {}", response.cancel_reason);
        Ok(response)
    }

    pub(crate) fn request_progress(&self) {
        // An earlier request that is still unsent will do, and `receive` reports a broken stream.
        let _ = self.requests.try_send(watch_progress());
    }

    /// The revisions of the next events, which are at least `count`.
    pub(crate) async fn revisions(&mut self, count: usize) -> Result<Vec<i64>> {
        let mut revisions = Vec::new();
        while revisions.len() < count {
            for event in self.receive().await?.events {
                revisions.push(event.kv.context("an event has no key")?.mod_revision);
            }
        }
        Ok(revisions)
    }
}
