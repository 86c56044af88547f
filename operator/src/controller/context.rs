//! The clients, settings and in-memory state that all reconcile passes share.

use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use kube::runtime::controller::Action;

use super::{Events, Metrics};
use crate::cluster::desired::Settings;
use crate::cluster::memory::Memory;
use crate::store::StoreClient;

/// The context of both controllers.
pub struct Context {
    pub client: Client,
    /// Sends each request once. `client` repeats one that gets 429, 503 or 504 until it times out,
    /// which hides the reason. A step has a backoff of its own, and its failure is reported.
    pub step_client: Client,
    pub store: Arc<dyn StoreClient>,
    pub settings: Settings,
    pub events: Events,
    pub metrics: Arc<Metrics>,
    /// Longest interval between two passes over a store.
    pub resync: Duration,
    pub memory: Memory,
}

impl Context {
    /// Schedules the next pass after `seconds`, or after the resync interval if that is shorter.
    pub fn requeue(&self, seconds: i64) -> Action {
        Action::requeue(Duration::from_secs(seconds.unsigned_abs()).min(self.resync))
    }

    /// Drops the metrics and in-memory state of a deleted StoreCluster.
    pub fn forget_store(&self, namespace: &str, name: &str) {
        self.metrics.forget(namespace, name);
        self.memory.forget_store(namespace, name);
    }
}
