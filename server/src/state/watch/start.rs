//! Makes a hub, and starts its two workers.

use std::sync::Arc;

use ballast_storage::mvcc::Store;
use ballast_storage::runner::{Runner, Worker};

use super::catch_up::CatchUp;
use super::hub::{Dispatcher, Hub};
use super::metrics::WatchMetrics;

impl Hub {
    /// Starts the dispatcher and catch-up on `runner`. They run until [`close`](Self::close).
    pub fn new(store: Arc<Store>, metrics: WatchMetrics, runner: &dyn Runner) -> Arc<Self> {
        let hub = Self::without_workers(store, metrics);

        let start = |name, worker: Box<dyn Worker>| {
            let started = runner.start(name, worker);
            started.expect("the process may start a thread while it starts up");
        };
        start(
            "watch-dispatch",
            Box::new(Dispatcher::new(Arc::clone(&hub))),
        );
        start("watch-catch-up", Box::new(CatchUp::new(Arc::clone(&hub))));
        hub
    }
}
