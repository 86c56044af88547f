//! Defines the watch metrics, under etcd's names where it has them.
//!
//! Not here: the registry, which is passed to [`WatchMetrics::register`].

use prometheus::{IntCounter, IntGauge, Registry};

/// Cheap to clone; clones share their counters.
#[derive(Clone, Debug)]
pub struct WatchMetrics {
    pub watchers: IntGauge,
    pub streams: IntGauge,
    /// Unsynced watchers, including those whose stream is slow.
    pub slow_watchers: IntGauge,
    /// Events in mailboxes, counted once for each watcher.
    pub pending_events: IntGauge,
    /// Events written to streams, counted once for each watcher.
    pub events: IntCounter,
    /// Events that catch-up has read from the store, whether or not a watcher wanted them.
    pub history_read: IntCounter,
}

impl Default for WatchMetrics {
    fn default() -> Self {
        let gauge = |name: &str, help: &str| {
            IntGauge::new(format!("etcd_debugging_mvcc_{name}"), help)
                .expect("the name is a valid metric name")
        };
        Self {
            watchers: gauge("watcher_total", "Total number of watchers."),
            streams: gauge("watch_stream_total", "Total number of watch streams."),
            slow_watchers: gauge(
                "slow_watcher_total",
                "Total number of unsynced slow watchers.",
            ),
            pending_events: gauge(
                "pending_events_total",
                "Total number of pending events to be sent.",
            ),
            events: IntCounter::new(
                "etcd_debugging_mvcc_events_total",
                "Total number of events sent by this member.",
            )
            .expect("the name is a valid metric name"),
            history_read: IntCounter::new(
                "ballast_watch_history_events_read_total",
                "Total number of events read from the database for watchers that are behind.",
            )
            .expect("the name is a valid metric name"),
        }
    }
}

impl WatchMetrics {
    pub fn register(&self, registry: &Registry) -> prometheus::Result<()> {
        for gauge in [
            &self.watchers,
            &self.streams,
            &self.slow_watchers,
            &self.pending_events,
        ] {
            registry.register(Box::new(gauge.clone()))?;
        }
        registry.register(Box::new(self.history_read.clone()))?;
        registry.register(Box::new(self.events.clone()))
    }
}
