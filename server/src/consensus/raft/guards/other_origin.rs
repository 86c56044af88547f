//! Keeps members that began with different data from exchanging votes, entries and snapshots.
//!
//! Their logs begin with the same entry, so Raft would take them for equal. Each request names its
//! sender's origin, and the receiver compares. An unused member takes any leader, and gets that
//! leader's origin with its data.
//!
//! A peer that names no origin is compared by HashKV, while one of the two still holds restored
//! data and has taken no entry. Once both have run, `class.rs` compares their first revisions.
//!
//! etcd: has no such guard.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_api::ballastpeerpb::{DataReport, HashRequest, Origin};
use ballast_api::error::Error;
use ballast_api::etcdserverpb::HashKvResponse;
use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tonic::Status;

use super::class::{Class, Classifier, may_have_begun_at};
use super::initial_state::InitialState;
use super::refusals::{self, Refusals, Role};
use crate::consensus::peer::identity::is_removed_member;
use crate::consensus::peer::{Peers, Purpose, probe};
use crate::consensus::raft::origin::{EMPTY, describe};
use crate::runtime::clock;

/// A peer reads all its records for a hash, so the result is used this many times as long as that
/// took.
const REUSE_FACTOR: u32 = 10;
const REUSE_MIN: Duration = Duration::from_secs(2);
const HASH_TIMEOUT: Duration = Duration::from_mins(10);

/// How the data with which a peer began compares with this member's origin.
#[derive(Clone, Debug)]
enum Comparison {
    /// It is the same, or other guards see to it.
    Passed,
    /// The peer has no data yet, so it may follow this member, but not lead it.
    Unused,
    Different(String),
    /// The peer has compacted the revision at which this member begins.
    Impossible,
    Failed(Status),
}

/// A comparison of hashes, and until when its result may be used.
type Hashing = Shared<BoxFuture<'static, (Comparison, Instant)>>;

#[derive(Debug)]
pub(crate) struct OriginGuard {
    pub(crate) classifier: Classifier,
    initial: Arc<InitialState>,
    peers: Arc<Peers>,
    refusals: Arc<Refusals>,
    hashings: Mutex<HashMap<MemberId, Hashing>>,
    /// The last peer with which a comparison was impossible.
    incomparable: Mutex<Option<MemberId>>,
}

impl OriginGuard {
    pub(super) fn new(
        classifier: Classifier,
        initial: Arc<InitialState>,
        peers: Arc<Peers>,
        refusals: Arc<Refusals>,
    ) -> Self {
        Self {
            classifier,
            initial,
            peers,
            refusals,
            hashings: Mutex::default(),
            incomparable: Mutex::default(),
        }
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

    /// Refuses a caller of another origin, and returns the class of any other. `digest` is what its
    /// request names.
    pub(crate) async fn check_caller(
        self: &Arc<Self>,
        peer: MemberId,
        digest: Option<u64>,
        role: Role,
    ) -> Result<Class, Status> {
        if self.initial.is_unused() {
            return Ok(Class::SameLog);
        }

        if let (Some(own), None) = (self.get(), digest)
            && self.is_newly_restored()
        {
            return match self.compare(self.known_peer(peer), own).await {
                Comparison::Unused => Err(refusals::status("the caller has no data")),
                // The caller would take that error for the news of its own removal, and stop.
                Comparison::Failed(status) if is_removed_member(&status) => {
                    Err(Status::unavailable("the receiver was removed"))
                }
                comparison => self
                    .conclude(peer, role, comparison)
                    .map(|()| Class::SameLog),
            };
        }

        let class = self.classifier.of_caller(peer, digest).await;
        class.require_same_origin()?;
        Ok(class)
    }

    pub(crate) fn get(&self) -> Option<Origin> {
        self.classifier.origin()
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
            return self.classifier.of_peer(peer).require_same_log();
        }
        self.check_receiver(peer).await
    }

    /// Call it before sending entries to a peer.
    pub(crate) async fn check_follower(self: &Arc<Self>, peer: MemberId) -> Result<(), Status> {
        let report = self.peers.probed(peer).and_then(|probed| probed.data);
        let has_run = report.as_ref().is_some_and(|report| report.log_index > 1);
        if has_run {
            return self
                .classifier
                .of_report(peer, report.as_ref())
                .require_same_origin();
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
        self.conclude(peer, Role::Other, self.compare(peer, own).await)
    }

    fn conclude(&self, peer: MemberId, role: Role, comparison: Comparison) -> Result<(), Status> {
        match comparison {
            Comparison::Passed | Comparison::Unused => Ok(()),
            Comparison::Different(evidence) => {
                Err(self.refusals.record(peer, role, Kind::Origin, evidence))
            }
            Comparison::Impossible => {
                *self.incomparable.lock() = Some(peer);
                Err(refusals::status("its restored data cannot be compared"))
            }
            Comparison::Failed(status) => Err(status),
        }
    }

    async fn compare(self: &Arc<Self>, peer: MemberId, own: Origin) -> Comparison {
        let report = match self.ask_for_report(peer).await {
            Ok(Some(report)) => report,
            // A founder that has always been alone sends no report.
            Ok(None) if self.is_newly_restored() => return self.compare_hashes(peer, own).await,
            Ok(None) => return Comparison::Passed,
            Err(status) => return Comparison::Failed(status),
        };

        let has_run = report.log_index > 1;
        if report.origin.is_some() {
            return Comparison::Passed;
        }
        if has_run && !self.is_newly_restored() {
            let class = self.classifier.of_report(peer, Some(&report));
            return (class.require_same_origin())
                .map_or_else(Comparison::Failed, |()| Comparison::Passed);
        }
        if !has_run && !report.started_with_data {
            return Comparison::Unused;
        }

        if own == EMPTY || !may_have_begun_at(&report, own.revision) {
            return Comparison::Different(format!(
                "one began with {}, and the other has revision {} at log index {}",
                describe(&own),
                report.revision,
                report.log_index
            ));
        }
        self.compare_hashes(peer, own).await
    }

    async fn ask_for_report(&self, peer: MemberId) -> Result<Option<DataReport>, Status> {
        let client = self.peers.client(peer, Purpose::Control);
        let mut client = client.ok_or(Error::MemberNotFound)?;
        Ok(probe::ping(&mut client, self.peers.patience()).await?.data)
    }

    /// The work has a task of its own, because it may outlast many requests for a vote.
    async fn compare_hashes(self: &Arc<Self>, peer: MemberId, own: Origin) -> Comparison {
        let start = || {
            let (guard, began) = (Arc::clone(self), clock::now());
            let hashing = async move {
                let compared = tokio::time::timeout(HASH_TIMEOUT, guard.read_hash(peer, own)).await;
                let compared = compared.unwrap_or_else(|_| Err(Error::Timeout.into()));
                let reuse = ((clock::now() - began) * REUSE_FACTOR).max(REUSE_MIN);
                match compared {
                    Ok(comparison) => (comparison, clock::now() + reuse),
                    Err(status) => (Comparison::Failed(status), began),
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

    async fn read_hash(&self, peer: MemberId, own: Origin) -> Result<Comparison, Status> {
        let different = Comparison::Different(format!(
            "one began with {}, and the other did not hold those keys at that revision",
            describe(&own)
        ));
        let theirs = match self.ask_for_hash(peer, own.revision).await {
            Err(status) if Error::Compacted.is(&status) => return Ok(Comparison::Impossible),
            Err(status) if Error::FutureRev.is(&status) => {
                let current = self.ask_for_hash(peer, 0).await?;
                let is_empty = current.hash_revision == EMPTY.revision;
                return Ok(if is_empty {
                    Comparison::Unused
                } else {
                    different
                });
            }
            answer => answer?,
        };

        Ok(if theirs.compact_revision != own.compact_revision {
            Comparison::Impossible
        } else if theirs.hash == own.hash {
            Comparison::Passed
        } else {
            different
        })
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
