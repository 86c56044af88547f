//! What a member takes from its machine: the network, and the threads that write to its disk.
//!
//! The simulation has its own [`Host`], and starts everything else of a member as the server does.

use std::fmt::Debug;
use std::io;
use std::sync::Arc;

use ballast_storage::runner::{Runner, Threads};
use ballast_storage::wal::SEGMENT_BYTES;

use crate::config::Config;
use crate::serve::connections::Listener;
use crate::state::apply::{Applier, Apply};
use crate::transport::dial::channel::{Network, OperatingSystem};
use crate::transport::net::url::Url;

/// The machine that a member runs on.
pub trait Host: Debug + Send + Sync {
    fn listen(&self, url: &Url, config: &Config) -> io::Result<Listener>;

    /// The network over which the member calls its peers.
    fn network(&self, config: &Config) -> Arc<dyn Network>;

    /// Drives the workers of the log and of the database.
    fn runner(&self) -> Arc<dyn Runner>;

    fn wal_segment_bytes(&self) -> u64;

    /// What Raft passes its entries to. A simulation records them on their way.
    fn apply_through(&self, applier: Applier) -> Arc<dyn Apply>;
}

/// Real sockets and real threads.
#[derive(Clone, Copy, Debug)]
pub(super) struct RealHost;

impl Host for RealHost {
    fn listen(&self, url: &Url, config: &Config) -> io::Result<Listener> {
        Listener::bind(url, config)
    }

    fn network(&self, config: &Config) -> Arc<dyn Network> {
        let source = config.peer_local_address;
        Arc::new(OperatingSystem { source })
    }

    fn runner(&self) -> Arc<dyn Runner> {
        Arc::new(Threads)
    }

    fn wal_segment_bytes(&self) -> u64 {
        SEGMENT_BYTES
    }

    fn apply_through(&self, applier: Applier) -> Arc<dyn Apply> {
        Arc::new(applier)
    }
}
