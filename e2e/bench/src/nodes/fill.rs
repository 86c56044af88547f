//! Fills a store with what the model's past has left: live objects, history, and leased Events.
//!
//! Many writes share a transaction here, so the history has fewer revisions than a real one.

use anyhow::{Result, ensure};
use ballast_api::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, TxnRequest};
use ballast_e2e::load::requests::{TXN_PUTS_MAX, commit};
use ballast_e2e::servers::store_server::Client;
use futures::future::LocalBoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, TryStreamExt as _};
use tokio::sync::{Mutex, MutexGuard};

use super::model::{Action, Due, SECOND, START};
use super::objects::{Change, Objects};

/// Small, because a member keeps its last few thousand log entries in memory.
const TXN_BYTES: usize = 64 << 10;
const TXNS_IN_FLIGHT: usize = 32;
/// kube-apiserver uses a lease for this long, or for this many Events.
const LEASE_REUSE: u64 = 60 * SECOND;
const LEASE_EVENTS: u32 = 1_000;
/// The fill stops before the disk is full.
const FREE_BYTES_MIN: u64 = 2 << 30;

/// The mod revision of each slot's object, or 0. Whoever writes the object holds the lock, so its
/// requests keep their order even when the store falls behind.
pub(super) type Revisions = [Mutex<i64>];

/// The lease that new Events get.
#[derive(Debug, Default)]
pub(super) struct EventLease {
    id: i64,
    granted: u64,
    events: u32,
}

impl EventLease {
    /// Returns the current lease, if it can serve one more Event at this time.
    pub(super) fn reuse(&mut self, time: u64) -> Option<i64> {
        if self.id == 0 || self.events == LEASE_EVENTS || time.abs_diff(self.granted) >= LEASE_REUSE
        {
            return None;
        }
        self.events += 1;
        Some(self.id)
    }

    /// Returns the lease for an Event at this time, after granting a new one if that is due.
    pub(super) async fn at(&mut self, time: u64, life: u64, client: &Client) -> Result<i64> {
        if let Some(id) = self.reuse(time) {
            return Ok(id);
        }

        let request = LeaseGrantRequest {
            ttl: life.div_ceil(SECOND) as i64,
            id: 0,
        };
        let id = client
            .lease
            .clone()
            .lease_grant(request)
            .await?
            .into_inner()
            .id;
        *self = Self {
            id,
            granted: time,
            events: 1,
        };
        Ok(id)
    }
}

/// Writes the store as it is at `until`, with the history of two compaction periods before
/// `START`. Returns the revision between these periods.
pub(super) async fn fill(
    client: &Client,
    objects: &Objects,
    revisions: &Revisions,
    period: u64,
    until: u64,
) -> Result<i64> {
    let mut filler = Filler {
        client,
        objects,
        revisions,
        txn: TxnRequest::default(),
        bytes: 0,
        held: Vec::new(),
        in_flight: FuturesUnordered::new(),
    };
    let (model, life) = (&objects.model, objects.model.event_life);
    let (oldest, middle) = (START - 2 * period, START - period);
    for change in objects.constants() {
        filler.add(change).await?;
    }
    for due in model.objects_at(oldest) {
        filler.write(&due, 0).await?;
    }
    filler.history(oldest, middle).await?;
    let revision = client.current_revision().await?;
    filler.history(middle, until).await?;
    // The leases' time runs from now on, so the Events that expire first are written last.
    let mut lease = EventLease::default();
    let events: Vec<Due> = model.schedule(until - life, until, is_event).collect();
    for due in events.iter().rev() {
        let left = (due.at + life - until).max(LEASE_LEFT_MIN);
        let id = lease.at(due.at, left, client).await?;
        filler.write(due, id).await?;
    }
    filler.finish().await?;
    Ok(revision)
}

/// No lease may expire before its Events are written.
const LEASE_LEFT_MIN: u64 = 10 * SECOND;

fn is_event(action: Action) -> bool {
    matches!(action, Action::Event(_))
}

struct Filler<'a> {
    client: &'a Client,
    objects: &'a Objects,
    revisions: &'a Revisions,
    /// The next transaction, the size of its values, and its objects with whether they remain.
    txn: TxnRequest,
    bytes: usize,
    held: Vec<(MutexGuard<'a, i64>, bool)>,
    in_flight: FuturesUnordered<LocalBoxFuture<'a, Result<()>>>,
}

impl Filler<'_> {
    /// Replays a period's writes. In place of its own Events, which are still alive, it writes and
    /// removes those that expired in it.
    async fn history(&mut self, from: u64, to: u64) -> Result<()> {
        let (model, client) = (&self.objects.model, self.client);
        let (mut lease, mut expired) = (EventLease::default(), Vec::new());
        let mut events = model
            .schedule(from - model.event_life, to - model.event_life, is_event)
            .peekable();
        for due in model.schedule(from, to, Action::changes_object) {
            while let Some(event) = events.next_if(|event| event.at + model.event_life <= due.at) {
                let id = lease.at(event.at, START, client).await?;
                expired.push(id);
                self.write(&event, id).await?;
            }
            self.write(&due, 0).await?;
        }
        self.finish().await?;
        expired.dedup();
        for id in expired {
            client
                .lease
                .clone()
                .lease_revoke(LeaseRevokeRequest { id })
                .await?;
        }
        Ok(())
    }

    async fn write(&mut self, due: &Due, lease: i64) -> Result<()> {
        if due.action.changes_object() {
            let revision = &self.revisions[due.slot];
            if revision.try_lock().is_err() {
                self.send().await?;
                while revision.try_lock().is_err() {
                    self.in_flight.try_next().await?;
                }
            }
            self.held
                .push((revision.try_lock()?, due.action != Action::DeletePod));
        }
        let key = self.objects.target(due).key;
        self.add(self.objects.change(due, key, lease)).await
    }

    async fn add(&mut self, change: Change) -> Result<()> {
        self.txn.success.push(change.operation);
        self.bytes += change.bytes;
        if self.txn.success.len() == TXN_PUTS_MAX || self.bytes >= TXN_BYTES {
            self.send().await?;
        }
        Ok(())
    }

    async fn send(&mut self) -> Result<()> {
        if self.txn.success.is_empty() {
            return Ok(());
        }
        let folder = std::env::temp_dir();
        let space = rustix::fs::statvfs(&folder)?;
        ensure!(
            space.f_bavail * space.f_frsize >= FREE_BYTES_MIN,
            "{} is nearly full; set TMPDIR to a larger disk",
            folder.display()
        );
        let committed = commit(self.client.clone(), std::mem::take(&mut self.txn));
        let held = std::mem::take(&mut self.held);
        self.bytes = 0;
        let sent = async move {
            let revision = committed.await?;
            for (mut slot, remains) in held {
                *slot = if remains { revision } else { 0 };
            }
            Ok(())
        };
        self.in_flight.push(sent.boxed_local());
        if self.in_flight.len() == TXNS_IN_FLIGHT {
            self.in_flight.try_next().await?;
        }
        Ok(())
    }

    async fn finish(&mut self) -> Result<()> {
        self.send().await?;
        while self.in_flight.try_next().await?.is_some() {}
        Ok(())
    }
}
