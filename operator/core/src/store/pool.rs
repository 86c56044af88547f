//! Keeps one connection to each member, so that a pass needs no TLS handshakes.

use std::collections::HashMap;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::time::Instant;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Error, Identity};

use super::Target;
use crate::clock;

/// TCP keepalive, which ends a long call to a pod that has disappeared.
const KEEPALIVE: Duration = Duration::from_secs(30);
/// A connection that was unused for several passes belongs to a former pod or certificate.
const IDLE_MAX: Duration = Duration::from_secs(120);

#[derive(Default)]
pub(super) struct Pool(Mutex<HashMap<Target, (Channel, Instant)>>);

impl Pool {
    /// The channel to a member. It connects on its first call.
    pub(super) fn channel(&self, target: &Target) -> Result<Channel, Error> {
        let (mut open, now) = (self.lock(), clock::monotonic());
        if let Some((channel, used)) = open.get_mut(target) {
            *used = now;
            return Ok(channel.clone());
        }
        open.retain(|_, (_, used)| now - *used < IDLE_MAX);
        let channel = endpoint(target)?
            .tcp_keepalive(Some(KEEPALIVE))
            .connect_lazy();
        open.insert(target.clone(), (channel.clone(), now));
        Ok(channel)
    }

    /// Makes the next call open a new connection.
    pub(super) fn discard(&self, target: &Target) {
        self.lock().remove(target);
    }

    fn lock(&self) -> MutexGuard<'_, HashMap<Target, (Channel, Instant)>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// The address and the TLS settings for a connection to a member.
pub fn endpoint(target: &Target) -> Result<Endpoint, Error> {
    let Some(credentials) = &target.credentials else {
        return Endpoint::from_shared(format!("http://{}", target.address));
    };
    let tls = ClientTlsConfig::new()
        .domain_name(&target.host)
        .ca_certificate(Certificate::from_pem(&credentials.trust))
        .identity(Identity::from_pem(
            &credentials.certificate,
            &credentials.key,
        ));
    Endpoint::from_shared(format!("https://{}", target.address))?.tls_config(tls)
}
