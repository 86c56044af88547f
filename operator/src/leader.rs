//! Elects one leader among the operator's replicas, through a Kubernetes Lease.
//!
//! ```text
//! candidate --(Lease free or expired)--> leader --(renewal overdue)--> exit
//! ```
//!
//! As in client-go, a candidate times another holder's Lease on its own clock, from when it last
//! saw the Lease change, so clocks need not agree. A leader that misses the renew deadline exits,
//! because another replica may be about to take over.
//!
//! The `kube-lease-manager` crate (0.13) is not used because it compares `renewTime` with the local
//! wall clock, evicts a holder without a `resourceVersion` check, and has no renew deadline, each
//! of which allows two leaders.

use std::time::Duration;

use k8s_openapi::api::coordination::v1::{Lease, LeaseSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::MicroTime;
use kube::api::{ObjectMeta, PostParams};
use kube::{Api, Client};
use tokio::time::Instant;

use crate::clock;

/// How long the Lease is valid without a renewal.
const LEASE_SECS: i32 = 15;
/// How long a leader may fail to renew before it stops.
const RENEW_DEADLINE: Duration = Duration::from_secs(10);
/// How long a write of the Lease lets its sender lead: a second less than other candidates wait.
const LEADERSHIP_MAX: Duration = Duration::from_secs(LEASE_SECS as u64 - 1);
/// Interval between attempts to acquire or renew the Lease.
const RETRY_PERIOD: Duration = Duration::from_secs(2);

/// A failed request for the Lease.
#[derive(Debug, thiserror::Error)]
#[error("lease {name}: {source}")]
pub struct LeaseError {
    name: String,
    source: Box<kube::Error>,
}

/// One participant in the election.
pub struct Candidate {
    api: Api<Lease>,
    name: String,
    identity: String,
    /// Another holder's record, and when it was first seen.
    seen: Option<(LeaseSpec, Instant)>,
    /// When the latest write of the Lease was sent.
    write_sent: Instant,
    /// The result of that write. A renewal starts from it, and so takes one request instead of two.
    written: Option<Lease>,
}

impl Candidate {
    /// A candidate for the lease `name` in `namespace`.
    pub fn new(client: Client, namespace: &str, name: &str, identity: &str) -> Self {
        Self {
            api: Api::namespaced(client, namespace),
            name: name.to_owned(),
            identity: identity.to_owned(),
            seen: None,
            write_sent: clock::monotonic(),
            written: None,
        }
    }

    /// Waits until this candidate is the leader.
    pub async fn acquire(&mut self) {
        loop {
            match tokio::time::timeout(RENEW_DEADLINE, self.try_acquire_or_renew()).await {
                Ok(Ok(true)) => return,
                Ok(Ok(false)) => {
                    tracing::debug!(lease = %self.name, "lease is held by another operator");
                }
                Ok(Err(error)) => tracing::warn!(%error, "failed to acquire lease; retrying"),
                Err(_) => tracing::warn!(lease = %self.name, "lease request timed out; retrying"),
            }
            tokio::time::sleep(RETRY_PERIOD).await;
        }
    }

    /// Keeps renewing the Lease. Returns when leadership is lost.
    pub async fn keep_renewing(&mut self) {
        loop {
            // One deadline covers all retries, so a hung request cannot outlast the Lease. The
            // Lease has been running since the last write arrived, however late its response was.
            let expiry = self.write_sent + LEADERSHIP_MAX;
            let deadline = expiry.min(clock::monotonic() + RENEW_DEADLINE);
            if tokio::time::timeout_at(deadline, self.renew()).await != Ok(true) {
                return;
            }
        }
    }

    /// Retries until the Lease is renewed (true) or has another holder (false).
    async fn renew(&mut self) -> bool {
        // A slow API server has used up the pause already.
        let mut due = self.write_sent + RETRY_PERIOD;
        loop {
            tokio::time::sleep_until(due).await;
            match self.try_acquire_or_renew().await {
                Ok(true) => return true,
                // The conflict may come from our own earlier renewal, whose response was lost.
                Ok(false) if self.holds().await => {}
                Ok(false) => return false,
                Err(error) => tracing::warn!(%error, "failed to renew lease; retrying"),
            }
            due = clock::monotonic() + RETRY_PERIOD;
        }
    }

    /// Releases the Lease, so that the next leader need not wait for it to expire.
    pub async fn release(&mut self) -> Result<(), LeaseError> {
        let Some(mut lease) = self.get().await? else {
            return Ok(());
        };
        let spec = lease.spec.get_or_insert_default();
        if spec.holder_identity.as_deref() != Some(&self.identity) {
            return Ok(());
        }
        spec.holder_identity = None;
        spec.lease_duration_seconds = Some(1);
        self.replace(&lease).await?;
        self.written = None;
        Ok(())
    }

    async fn try_acquire_or_renew(&mut self) -> Result<bool, LeaseError> {
        let now = MicroTime(clock::now_micros());
        let current = match self.written.take() {
            None => self.get().await?,
            written => written,
        };
        let Some(mut lease) = current else {
            self.write_sent = clock::monotonic();
            return self.create(now).await;
        };
        let spec = lease.spec.get_or_insert_default();
        let mine = spec.holder_identity.as_deref() == Some(&self.identity);
        if !mine && !self.is_free(spec) {
            return Ok(false);
        }
        if !mine {
            spec.holder_identity = Some(self.identity.clone());
            spec.acquire_time = Some(now.clone());
            spec.lease_transitions = Some(spec.lease_transitions.unwrap_or(0) + 1);
        }
        spec.lease_duration_seconds = Some(LEASE_SECS);
        spec.renew_time = Some(now);
        self.write_sent = clock::monotonic();
        self.replace(&lease).await
    }

    /// Whether the Lease has no holder, or has not changed for its whole duration.
    fn is_free(&mut self, spec: &LeaseSpec) -> bool {
        if spec.holder_identity.as_deref().is_none_or(str::is_empty) {
            return true;
        }
        let now = clock::monotonic();
        let since = match &self.seen {
            Some((seen, since)) if seen == spec => *since,
            _ => {
                self.seen = Some((spec.clone(), now));
                now
            }
        };
        let secs = u64::try_from(spec.lease_duration_seconds.unwrap_or(LEASE_SECS)).unwrap_or(1);
        now.duration_since(since) >= Duration::from_secs(secs)
    }

    async fn holds(&self) -> bool {
        let lease = self.get().await.ok().flatten();
        let holder = lease.and_then(|l| l.spec?.holder_identity);
        holder.as_deref() == Some(&self.identity)
    }

    async fn get(&self) -> Result<Option<Lease>, LeaseError> {
        self.api
            .get_opt(&self.name)
            .await
            .map_err(|e| self.failed(e))
    }

    async fn create(&mut self, now: MicroTime) -> Result<bool, LeaseError> {
        let lease = Lease {
            metadata: ObjectMeta {
                name: Some(self.name.clone()),
                ..ObjectMeta::default()
            },
            spec: Some(LeaseSpec {
                holder_identity: Some(self.identity.clone()),
                lease_duration_seconds: Some(LEASE_SECS),
                acquire_time: Some(now.clone()),
                renew_time: Some(now),
                lease_transitions: Some(0),
                ..LeaseSpec::default()
            }),
        };
        let created = self.api.create(&PostParams::default(), &lease).await;
        self.won(created)
    }

    /// The resource version in `lease` makes this a compare-and-swap.
    async fn replace(&mut self, lease: &Lease) -> Result<bool, LeaseError> {
        let replaced = self
            .api
            .replace(&self.name, &PostParams::default(), lease)
            .await;
        self.won(replaced)
    }

    /// Maps a conflict to false: another write came first.
    fn won(&mut self, result: kube::Result<Lease>) -> Result<bool, LeaseError> {
        match result {
            Ok(lease) => {
                self.written = Some(lease);
                Ok(true)
            }
            Err(kube::Error::Api(status)) if status.code == 409 => Ok(false),
            Err(error) => Err(self.failed(error)),
        }
    }

    fn failed(&self, source: kube::Error) -> LeaseError {
        LeaseError {
            name: self.name.clone(),
            source: Box::new(source),
        }
    }
}
