//! Makes outgoing connections, for members and tools alike.
//!
//! - `channel.rs` connects to a server by its URLs, whose names `addresses.rs` looks up.
//! - `liveness.rs` closes a silent connection.

pub mod addresses;
pub mod channel;
pub(crate) mod liveness;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use super::net::url::Url;
use super::tls::Tls;
use addresses::AddressBook;
use channel::{Network, OperatingSystem};

/// A short `--election-timeout` does not shorten [`Dial::patience`] below this.
const PATIENCE_MIN: Duration = Duration::from_secs(1);

/// The options for connecting to peers.
#[derive(Clone, Debug)]
pub struct Dial {
    /// None if no peer is reached over TLS.
    pub tls: Option<Arc<Tls>>,
    /// A connection is closed if it stays silent for this long after a ping.
    pub ping_timeout: Duration,
    /// The time for a name's first look-up, for connecting, and for a probe.
    pub patience: Duration,
    /// The real network, or a simulated one.
    pub network: Arc<dyn Network>,
    pub addresses: Arc<AddressBook>,
}

impl Dial {
    /// Uses the operating system's network. A member passes its election timeout.
    pub fn new(tls: Option<Arc<Tls>>, ping_timeout: Duration) -> Self {
        Self {
            tls,
            ping_timeout,
            patience: ping_timeout.max(PATIENCE_MIN),
            network: Arc::new(OperatingSystem::default()),
            addresses: Arc::default(),
        }
    }

    /// Uses the operating system's network, with this source address if one is given.
    #[must_use]
    pub fn bound_to(self, source: Option<IpAddr>) -> Self {
        Self {
            network: Arc::new(OperatingSystem { source }),
            ..self
        }
    }

    pub(crate) fn refuses(&self, url: &Url) -> bool {
        !url.is_secure() && self.tls.as_ref().is_some_and(|tls| tls.is_tls_only())
    }
}
