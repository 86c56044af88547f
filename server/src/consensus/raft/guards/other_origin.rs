//! Keeps members that began with different data from exchanging votes, entries and snapshots.
//!
//! Their logs begin with the same entry, so Raft would take them for equal. Each request names its
//! sender's origin, and the receiver compares. An unused member takes any leader, and gets that
//! leader's origin with its data.
//!
//! Not here: the comparisons (`verdict/origins.rs`).
//!
//! etcd: has no such guard.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_api::ballastpeerpb::{DataReport, HashRequest, Origin, PingRequest};
use ballast_api::error::Error;
use ballast_api::etcdserverpb::HashKvResponse;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tonic::Status;

use super::diverged::HistoryGuard;
use super::initial_state::InitialState;
use super::refusals::{self, Role};
use crate::consensus::peer::identity::is_removed_member;
use crate::consensus::peer::{Peers, Purpose, probe};
use crate::runtime::clock;
use crate::verdict::histories;
use crate::verdict::origins::{self, Comparison, EMPTY, FirstHash};

/// A peer reads all its records for a hash, so the result is used this many times as long as that
/// took.
const REUSE_FACTOR: u32 = 10;
const REUSE_MIN: Duration = Duration::from_secs(2);
const HASH_TIMEOUT: Duration = Duration::from_mins(10);

/// A comparison of hashes, and until when its result may be used.
type Hashing = Shared<BoxFuture<'static, (Result<Comparison, Status>, Instant)>>;

#[derive(Debug)]
pub(crate) struct OriginGuard {
    origin: Mutex<Option<Origin>>,
    initial: Arc<InitialState>,
    history: Arc<HistoryGuard>,
    peers: Arc<Peers>,
    hashings: Mutex<HashMap<MemberId, Hashing>>,
    /// The last peer with which a comparison was impossible.
    incomparable: Mutex<Option<MemberId>>,
}

impl OriginGuard {
    pub(super) fn new(
        origin: Option<Origin>,
        initial: Arc<InitialState>,
        history: Arc<HistoryGuard>,
        peers: Arc<Peers>,
    ) -> Self {
        Self {
            origin: Mutex::new(origin),
            initial,
            history,
            peers,
            hashings: Mutex::default(),
            incomparable: Mutex::default(),
        }
    }

    pub(crate) fn get(&self) -> Option<Origin> {
        *self.origin.lock()
    }

    /// Takes the origin of a snapshot, and returns the one before.
    pub(crate) fn replace(&self, origin: Option<Origin>) -> Option<Origin> {
        std::mem::replace(&mut self.origin.lock(), origin)
    }

    /// The data with which this member's store began. None if that is unknown, or not settled yet.
    pub(crate) fn settled(&self) -> Option<Origin> {
        // The origin of an arriving snapshot is set before the member counts as used.
        if self.initial.is_unused() {
            return None;
        }
        self.get()
    }

    /// A peer that keeps this restored member out, because their data cannot be compared.
    pub(crate) fn incomparable_peer(&self) -> Option<MemberId> {
        (*self.incomparable.lock()).filter(|_| self.is_newly_restored())
    }

    /// Refuses a caller of another origin. `digest` is what its request names.
    pub(crate) async fn check_caller(
        self: &Arc<Self>,
        peer: MemberId,
        digest: Option<u64>,
        role: Role,
    ) -> Result<(), Status> {
        if self.initial.is_unused() {
            return Ok(());
        }

        if let (Some(own), None) = (self.get(), digest)
            && self.is_newly_restored()
        {
            return match self.compare(self.known_peer(peer), own).await {
                Ok(Comparison::Unused) => Err(refusals::status("the caller has no data")),
                // The caller would take that error for the news of its own removal, and stop.
                Err(status) if is_removed_member(&status) => {
                    Err(Status::unavailable("the receiver was removed"))
                }
                comparison => self.conclude(peer, role, comparison?),
            };
        }

        origins::admit_digest(self.get(), digest)?;
        if !origins::needs_report(self.get(), digest) {
            return Ok(());
        }

        // The last reply may be from before the sender's data was replaced.
        let fits = |report: DataReport| report.origin.map(|origin| origin.digest) == digest;
        let probed = self.peers.probed(peer).filter(|probed| probed.replies > 0);
        if !probed.is_some_and(|probed| probed.data.is_none_or(fits)) {
            probe::refresh(&self.peers, peer).await;
        }
        self.check_report(self.peers.report_of(peer).as_ref())
    }

    /// Fails unless a peer shares this member's log. It asks the peer now, so that the result needs
    /// neither a leader nor a verdict.
    pub(crate) async fn check_log_of(
        &self,
        peer: MemberId,
        timeout: Duration,
    ) -> Result<(), Status> {
        let client = self.peers.client(peer, Purpose::Control);
        let request = PingRequest {
            applied: self.history.applied_entry(),
            call_back: false,
        };
        let reply =
            probe::send(&mut client.ok_or(Error::MemberNotFound)?, request, timeout).await?;

        self.check_report(reply.data.as_ref())?;
        self.history.verdict.borrow().admit_history_of(peer)?;
        Ok(histories::admit_reply(&*self.history, peer, &reply)?)
    }

    fn check_report(&self, report: Option<&DataReport>) -> Result<(), Status> {
        let Some(theirs) = report else { return Ok(()) };
        let own = origins::beginning(self.get(), &self.history.revisions.lock());
        Ok(origins::admit_report(&own, theirs)?)
    }

    fn is_newly_restored(&self) -> bool {
        self.get().is_some_and(|origin| origin != EMPTY) && self.initial.log.last().term == 0
    }

    /// A caller that joined later has no known URL. A founder that answers stands in for it.
    fn known_peer(&self, caller: MemberId) -> MemberId {
        let known = self.peers.ids();
        if known.contains(&caller) {
            return caller;
        }

        let has_run = |id: &MemberId| {
            let probed = self.peers.probed(*id);
            probed.is_some_and(|probed| probed.data.is_none_or(|report| report.log_index > 1))
        };
        known.into_iter().filter(has_run).min().unwrap_or(caller)
    }

    /// Call it before asking a peer for its vote.
    pub(crate) async fn check_voter(self: &Arc<Self>, peer: MemberId) -> Result<(), Status> {
        if !self.is_newly_restored() {
            self.check_report(self.peers.report_of(peer).as_ref())?;
            return Ok(self.history.verdict.borrow().admit_history_of(peer)?);
        }
        self.check_receiver(peer).await
    }

    /// Call it before sending entries to a peer.
    pub(crate) async fn check_follower(self: &Arc<Self>, peer: MemberId) -> Result<(), Status> {
        let report = self.peers.report_of(peer);
        if let Some(report) = report.filter(|report| report.log_index > 1) {
            return self.check_report(Some(&report));
        }

        // A restored peer needs the second entry, and without it gets a snapshot.
        if self.initial.log.purged().index > 1 {
            return Ok(());
        }
        self.check_receiver(peer).await
    }

    /// Refuses to call a peer that cannot tell by itself that it began with other data.
    pub(crate) async fn check_receiver(self: &Arc<Self>, peer: MemberId) -> Result<(), Status> {
        let Some(own) = self.get() else {
            return Ok(());
        };
        self.conclude(peer, Role::Other, self.compare(peer, own).await?)
    }

    fn conclude(&self, peer: MemberId, role: Role, comparison: Comparison) -> Result<(), Status> {
        match comparison {
            Comparison::Passed | Comparison::Unused => Ok(()),
            Comparison::Different(evidence) => {
                let refusals = &self.history.refusals;
                Err(refusals.record(peer, role, Kind::Origin, evidence))
            }
            Comparison::Impossible => {
                *self.incomparable.lock() = Some(peer);
                Err(refusals::status("its restored data cannot be compared"))
            }
        }
    }

    async fn compare(self: &Arc<Self>, peer: MemberId, own: Origin) -> Result<Comparison, Status> {
        let client = self.peers.client(peer, Purpose::Control);
        let mut client = client.ok_or(Error::MemberNotFound)?;
        let report = probe::ping(&mut client, self.peers.patience()).await?.data;

        let is_new = self.is_newly_restored();
        let comparison = match report {
            // A founder that has always been alone sends no report.
            None => (!is_new).then_some(Comparison::Passed),
            // Both have run, so only their first revisions can be compared.
            Some(report) if report.origin.is_none() && report.log_index > 1 && !is_new => {
                self.check_report(Some(&report))?;
                Some(Comparison::Passed)
            }
            Some(report) => origins::by_report(own, &report),
        };
        match comparison {
            Some(comparison) => Ok(comparison),
            None => self.compare_hashes(peer, own).await,
        }
    }

    /// The work has a task of its own, because it may outlast many requests for a vote.
    async fn compare_hashes(
        self: &Arc<Self>,
        peer: MemberId,
        own: Origin,
    ) -> Result<Comparison, Status> {
        let start = || {
            let (guard, began) = (Arc::clone(self), clock::now());
            let hashing = async move {
                let hash = tokio::time::timeout(HASH_TIMEOUT, guard.read_hash(peer, own)).await;
                let reuse = ((clock::now() - began) * REUSE_FACTOR).max(REUSE_MIN);
                match hash.unwrap_or_else(|_| Err(Error::Timeout.into())) {
                    Ok(hash) => (Ok(origins::by_hash(own, hash)), clock::now() + reuse),
                    Err(status) => (Err(status), began),
                }
            };
            let hashing = hashing.boxed().shared();
            tokio::spawn(hashing.clone());
            hashing
        };

        let hashing = {
            let mut hashings = self.hashings.lock();
            hashings.retain(|_, hashing| {
                (hashing.peek()).is_none_or(|(_, until)| clock::now() < *until)
            });
            hashings.entry(peer).or_insert_with(start).clone()
        };
        hashing.await.0
    }

    async fn read_hash(&self, peer: MemberId, own: Origin) -> Result<FirstHash, Status> {
        match self.ask_for_hash(peer, own.revision).await {
            Err(status) if Error::Compacted.is(&status) => Ok(FirstHash::Compacted),
            Err(status) if Error::FutureRev.is(&status) => {
                let current = self.ask_for_hash(peer, 0).await?;
                Ok(FirstHash::Behind(current.hash_revision))
            }
            answer => answer.map(FirstHash::Found),
        }
    }

    async fn ask_for_hash(&self, peer: MemberId, revision: i64) -> Result<HashKvResponse, Status> {
        let client = self.peers.client(peer, Purpose::Forward);
        let request = HashRequest {
            revision,
            in_background: true,
        };
        let answer = client.ok_or(Error::MemberNotFound)?.hash_kv(request).await;
        Ok(answer?.into_inner())
    }
}
