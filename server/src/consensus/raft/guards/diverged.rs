//! Refuses a leader that contradicts an entry which this member has committed, has another command
//! at the same term and index, or is the second leader of its term.
//!
//! openraft does not check that: it assumes that it already has every entry up to its commit index,
//! so the members would diverge silently. A candidate also compares itself with its voters, so that
//! a later term alone does not let another history win.
//!
//! Not here: the comparisons (`verdict/histories.rs`), and which side is wrong (`verdict/ledger`).
//!
//! etcd: the raft library panics with "conflict with committed entry" or "tocommit is out of
//! range".

use std::sync::Arc;

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_api::ballastpeerpb::{self as pb, Inclusion};
use ballast_storage::LogPosition;
use ballast_storage::wal::WalVote;
use parking_lot::Mutex;
use tokio::sync::watch;
use tonic::Status;

use super::refusals::{Refusals, Role};
use crate::consensus::peer::{Peers, Purpose};
use crate::consensus::raft::landmarks::Landmarks;
use crate::consensus::raft::log::view::LogView;
use crate::verdict::Verdict;
use crate::verdict::histories::{self, History};
use crate::verdict::revisions::{Point, Revisions};

/// A peer has this many times a probe's time to say whether it has this member's history.
const INCLUSION_PATIENCE_FACTOR: u32 = 3;

/// Compares what the leader sends with the entries that this member has committed.
#[derive(Debug)]
pub(crate) struct HistoryGuard {
    log: LogView,
    pub(crate) revisions: Arc<Mutex<Revisions>>,
    landmarks: Arc<Landmarks>,
    pub(crate) refusals: Refusals,
    /// The verdict in force, which `jobs/corruption_check` keeps up to date.
    pub(crate) verdict: watch::Sender<Verdict>,
}

impl HistoryGuard {
    pub(crate) fn new(
        own_id: MemberId,
        log: LogView,
        revisions: Arc<Mutex<Revisions>>,
        landmarks: Arc<Landmarks>,
    ) -> Self {
        Self {
            log,
            revisions,
            landmarks,
            refusals: Refusals::default(),
            verdict: watch::Sender::new(Verdict::new(own_id, Vec::new())),
        }
    }

    /// Rejects an append or heartbeat that contradicts a committed entry.
    pub(crate) fn check_append(&self, request: &pb::AppendRequest) -> Result<(), Status> {
        // Heartbeats come before any entry, and would be enough to let this member serve reads.
        let of_landmarks =
            (request.command).and_then(|theirs| histories::other_landmark(self, &theirs));
        let of_entries = || histories::conflict_with_append(self, request);
        self.check_leader(request.vote, of_landmarks, of_entries)
    }

    /// Like [`Self::check_append`], for a snapshot and its sender's landmarks.
    pub(crate) fn check_snapshot(&self, head: &pb::SnapshotHead) -> Result<(), Status> {
        let of_landmarks = head.landmarks.iter().find_map(|theirs| {
            histories::other_landmark(self, theirs)
                .or_else(|| histories::other_revision(self, theirs.index, theirs.revision))
        });
        let of_entries = || histories::conflict_with_snapshot(self, head);
        self.check_leader(head.vote, of_landmarks, of_entries)
    }

    /// Refuses the leader for either conflict, or for an earlier one.
    fn check_leader(
        &self,
        leader: Option<pb::Vote>,
        of_landmarks: Option<String>,
        of_entries: impl FnOnce() -> Option<String>,
    ) -> Result<(), Status> {
        let Some(leader) = leader else { return Ok(()) };
        let (id, term) = (MemberId(leader.voted_for), leader.term);
        let refuse = |conflict: String| Err(self.refuse_leader(id, term, &conflict));

        of_landmarks.map_or(Ok(()), refuse)?;
        self.verdict.borrow().admit_peers()?;
        self.refusals.admit_leader(id, term)?;
        of_entries().map_or(Ok(()), refuse)
    }

    /// This member's last applied entry, for a peer to compare. None if there is none.
    pub(crate) fn applied_entry(&self) -> Option<pb::AppliedEntry> {
        let point = self.revisions.lock().last()?;
        let purged = Some(self.log.purged()).filter(|purged| purged.index == point.index);
        let at = LogPosition {
            term: (self.log.term_of(point.index)).or(purged.map(|purged| purged.term))?,
            index: point.index,
        };

        Some(pb::AppliedEntry {
            term: at.term,
            index: at.index,
            revision: point.revision,
            checksum: self.log.checksum(at),
            command: self.landmarks.last_command(),
        })
    }

    /// Whether this member may count a pre-vote. A candidate that lacks an entry which the voter
    /// has applied cannot win in a sound cluster.
    pub(crate) fn may_count_vote(&self, voter: MemberId, applied: &pb::AppliedEntry) -> bool {
        if let Some(conflict) = histories::conflict_with(self, applied) {
            self.refuse(voter, Role::Other, &conflict);
            return false;
        }
        let pb::AppliedEntry { term, index, .. } = *applied;
        histories::holds(self, LogPosition { term, index })
    }

    /// Whether the unapplied end of the log continues a term of which a command is applied.
    /// Histories part only at elections, so such an end belongs to the history of that command.
    pub(crate) fn ends_in_applied_term(&self) -> bool {
        let command = self.landmarks.last_command();
        command.is_some_and(|command| command.term == self.log.last().term)
    }

    /// Asks a peer whether it has all that this member has applied. None if it cannot be reached.
    pub(crate) async fn ask_for_inclusion(&self, peers: &Peers, id: MemberId) -> Option<Inclusion> {
        if self.revisions.lock().last().is_none() {
            return Some(Inclusion::Included);
        }
        let request = pb::PingRequest {
            applied: Some(self.applied_entry()?),
            call_back: false,
        };

        let mut client = peers.client(id, Purpose::Control)?;
        let patience = INCLUSION_PATIENCE_FACTOR * peers.patience();
        let reply = tokio::time::timeout(patience, client.ping(request)).await;
        Some(reply.ok()?.ok()?.get_ref().inclusion())
    }

    pub(super) fn refuse_leader(&self, leader: MemberId, term: u64, conflict: &str) -> Status {
        self.refuse(leader, Role::Leader { term: Some(term) }, conflict)
    }

    fn refuse(&self, peer: MemberId, role: Role, conflict: &str) -> Status {
        let evidence = format!("conflict with committed entry: {conflict}");
        self.refusals.record(peer, role, Kind::History, evidence)
    }
}

impl History for HistoryGuard {
    fn term_of(&self, index: u64) -> Option<u64> {
        self.log.term_of(index)
    }

    fn checksum(&self, at: LogPosition) -> Option<u32> {
        self.log.checksum(at)
    }

    fn purged(&self) -> LogPosition {
        self.log.purged()
    }

    fn committed_index(&self) -> u64 {
        self.log.committed_index().max(self.log.applied_index())
    }

    fn vote(&self) -> Option<WalVote> {
        self.log.vote()
    }

    fn landmarks(&self) -> Vec<pb::Landmark> {
        self.landmarks.get()
    }

    fn revision_instead_of(&self, theirs: Point) -> Option<i64> {
        self.revisions.lock().instead_of(theirs)
    }
}
