//! Writes to a store at a fixed rate, and keeps the revision and the time of each acknowledgement.
//!
//! Unlike etcd's client in `writer.rs` it reconnects without a pause, so a gap is the store's own.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use ballast_api::etcdserverpb::{self as pb, kv_client::KvClient};
use ballast_e2e::wait::now;
use tokio::task::JoinHandle;
use tonic::transport::Channel;

use super::store::Store;
use super::world::{text, until};

/// Each write makes a new key below this prefix.
pub(crate) const PREFIX: &str = "load";
const PATIENCE: Duration = Duration::from_secs(2);

#[derive(Clone)]
pub(crate) struct Write {
    pub key: String,
    pub revision: i64,
    pub time: Instant,
}

/// Stops when it is dropped.
pub(crate) struct Load {
    task: JoinHandle<()>,
    acknowledged: Arc<Mutex<Vec<Write>>>,
}

impl Load {
    pub(crate) fn start(store: &Store<'_>, per_second: u32) -> Result<Self> {
        let service = store.get(&format!("services/{}-client", store.name))?;
        let url = format!("https://{}:2379", text(&service["spec"]["clusterIP"]));
        let endpoint = Channel::from_shared(url)?
            .tls_config(store.tls(&store.credentials("client")?))?
            .connect_timeout(PATIENCE / 2)
            .http2_keep_alive_interval(PATIENCE * 3)
            .keep_alive_timeout(PATIENCE * 2);
        let acknowledged = Arc::<Mutex<Vec<Write>>>::default();
        let record = acknowledged.clone();
        let task = store.world.inside.spawn(async move {
            let client = KvClient::new(endpoint.connect_lazy());
            let mut ticks = tokio::time::interval(Duration::from_secs(1) / per_second);
            for number in 0..u64::MAX {
                ticks.tick().await;
                let write = put(client.clone(), format!("{PREFIX}/{number}"), record.clone());
                tokio::spawn(tokio::time::timeout(PATIENCE, write));
            }
        });
        let load = Self { task, acknowledged };
        load.first_after(0)?;
        Ok(load)
    }

    /// In the order of their acknowledgement.
    pub(crate) fn writes(&self) -> Vec<Write> {
        self.acknowledged.lock().expect("no holder panics").clone()
    }

    /// Waits for a write with a higher revision.
    pub(crate) fn first_after(&self, revision: i64) -> Result<Write> {
        until("a write is acknowledged", || {
            let mut writes = self.writes().into_iter();
            writes.find(|w| w.revision > revision).context("none is")
        })
    }

    /// The longest time between two acknowledgements that ended after `start`.
    pub(crate) fn longest_gap(&self, start: Instant) -> Duration {
        let writes = self.writes();
        let pairs = writes.windows(2).filter(|pair| pair[1].time > start);
        let gaps = pairs.map(|pair| pair[1].time - pair[0].time);
        gaps.max().unwrap_or_default()
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.task.abort();
    }
}

async fn put(mut client: KvClient<Channel>, key: String, acknowledged: Arc<Mutex<Vec<Write>>>) {
    let request = pb::PutRequest {
        key: key.clone().into(),
        value: key.clone().into(),
        ..Default::default()
    };
    if let Ok(response) = client.put(request).await
        && let Some(header) = response.into_inner().header
    {
        let mut all = acknowledged.lock().expect("no holder panics");
        all.push(Write {
            key,
            revision: header.revision,
            time: now(),
        });
    }
}
