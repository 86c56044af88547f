//! What every pass is given: clients, settings, memory.

use std::sync::Arc;
use std::time::Duration;

use kube::Client;
use kube::runtime::controller::Action;

use crate::cluster::validate::Settings;
use crate::events::Events;
use crate::memory::Memory;
use crate::metrics::Metrics;
use crate::store_client::StoreClient;

/// Shared by all passes.
pub struct Context {
    pub client: Client,
    pub store: Arc<dyn StoreClient>,
    pub settings: Settings,
    pub events: Events,
    pub metrics: Arc<Metrics>,
    /// Longest time between two looks at a store.
    pub resync: Duration,
    pub memory: Memory,
}

impl Context {
    /// Asks for the next pass in so many seconds, or at the next resync if that is sooner.
    pub fn again(&self, seconds: i64) -> Action {
        Action::requeue(Duration::from_secs(seconds.unsigned_abs()).min(self.resync))
    }

    /// Drops the metrics and the memory of a StoreCluster that is gone.
    pub fn forget_store(&self, namespace: &str, name: &str) {
        self.metrics.forget(namespace, name);
        self.memory.forget_store(namespace, name);
    }
}
