//! Keeps which peers the guards have refused for their data, as evidence for the verdict.
//!
//! Promises: a leader that was refused for its history stays refused for its whole term.

use std::collections::BTreeMap;
use std::time::Instant;

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::Kind;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tonic::{Code, Status};

use crate::runtime::clock;
use crate::verdict::Refused;

const REFUSED: &str = "the member keeps its data because of a data mismatch";

/// Why a peer was last refused.
#[derive(Clone, Debug)]
pub struct Refusal {
    pub kind: Kind,
    pub evidence: String,
    pub role: Role,
    pub at: Instant,
}

/// What the refused peer was to this member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Role {
    /// The term is unknown if the stream was refused before its first message.
    Leader {
        term: Option<u64>,
    },
    Other,
}

#[derive(Debug, Default)]
pub struct Refusals {
    latest: Mutex<BTreeMap<MemberId, Refusal>>,
    added: Notify,
}

/// The error for a peer whose data differs.
pub(crate) fn status(why: &str) -> Status {
    Status::failed_precondition(format!("{REFUSED}: {why}"))
}

impl From<Refused> for Status {
    fn from(Refused(why): Refused) -> Self {
        status(&why)
    }
}

/// Whether the error is one of [`status`], so that the peer is up.
pub(crate) fn is_refusal(status: &Status) -> bool {
    status.code() == Code::FailedPrecondition && status.message().starts_with(REFUSED)
}

impl Refusals {
    /// Returns the error for the peer.
    pub(super) fn record(
        &self,
        peer: MemberId,
        role: Role,
        kind: Kind,
        evidence: String,
    ) -> Status {
        let (refused, at) = (status(&evidence), clock::now());
        let mut latest = self.latest.lock();

        // This member also asks a leader for its vote, which must not end the leader's refusal.
        let earlier = latest.get(&peer).map(|refusal| refusal.role);
        let role = earlier.filter(|_| role == Role::Other).unwrap_or(role);
        let refusal = Refusal {
            kind,
            evidence,
            role,
            at,
        };
        if latest.insert(peer, refusal).is_none() {
            self.added.notify_one();
        }
        refused
    }

    pub(crate) fn of(&self, peer: MemberId) -> Option<Refusal> {
        self.latest.lock().get(&peer).cloned()
    }

    pub(crate) fn has_refused_leader(&self, leader: MemberId, term: u64) -> bool {
        let role = self.latest.lock().get(&leader).map(|refusal| refusal.role);
        role == Some(Role::Leader { term: Some(term) })
    }

    /// Waits until a peer is refused for the first time, and returns all refusals. For one caller.
    pub async fn added(&self) -> Vec<Refusal> {
        self.added.notified().await;
        self.latest.lock().values().cloned().collect()
    }

    /// Fails if the leader of `term` has been refused before.
    pub(super) fn admit_leader(&self, leader: MemberId, term: u64) -> Result<(), Status> {
        match self.latest.lock().get_mut(&leader) {
            Some(refusal) if refusal.role == (Role::Leader { term: Some(term) }) => {
                refusal.at = clock::now();
                Err(status(&refusal.evidence))
            }
            _ => Ok(()),
        }
    }
}
