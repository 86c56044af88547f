//! Refuses a leader that contradicts an entry which this member has committed, has another command
//! at the same term and index, or is the second leader of its term.
//!
//! Raft rules this out as long as every member keeps its data. It happens when members that lost or
//! rolled back their disks form a quorum. openraft does not check: it assumes that it already has
//! every entry up to its commit index, so the members would diverge silently.
//!
//! Positions are compared in every message. A cluster that was bootstrapped twice can repeat terms,
//! so commands are also compared by checksum: the one that precedes each append stream, and those
//! that are sent again. A snapshot is compared by its sender's landmarks. A candidate compares
//! itself with its voters, so that a later term alone does not let another history win.
//!
//! Not here: which side is wrong, and what all this misses (`jobs/corruption_check`).
//!
//! etcd: the raft library panics with "conflict with committed entry" or "tocommit is out of
//! range".

use std::sync::Arc;

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_api::ballastpeerpb::{self as pb, Inclusion};
use ballast_storage::LogPosition;
use tonic::Status;

use super::refusals::{Refusals, Role};
use crate::consensus::peer::{Peers, Purpose};
use crate::consensus::raft::landmarks::Landmarks;
use crate::consensus::raft::log::view::LogView;
use crate::consensus::raft::revisions::Revisions;

/// A peer has this many times a probe's time to say whether it has this member's history.
const INCLUSION_PATIENCE_FACTOR: u32 = 3;

/// What a message reveals about an entry in a peer's log.
#[derive(Clone, Copy, Debug)]
struct PeerEntry {
    at: LogPosition,
    /// CRC-32C of the command.
    checksum: Option<u32>,
}

impl PeerEntry {
    fn at(at: Option<pb::LogPosition>, checksum: Option<u32>) -> Option<Self> {
        let pb::LogPosition { term, index } = at?;
        let at = LogPosition { term, index };
        Some(Self { at, checksum })
    }
}

/// Whether one log can hold entries at both positions: terms never fall as indexes rise.
fn fit_one_log(one: LogPosition, other: LogPosition) -> bool {
    one.term == other.term || one.term.cmp(&other.term) == one.index.cmp(&other.index)
}

fn position_of(landmark: &pb::Landmark) -> LogPosition {
    LogPosition {
        term: landmark.term,
        index: landmark.index,
    }
}

/// The words are the same on both sides, because the peers repeat them.
fn two_entries(one: LogPosition, other: LogPosition) -> String {
    if one == other {
        return format!("the logs have different commands as entry {}", one.index);
    }
    format!(
        "one log has entry {} of term {}, and the other entry {} of term {}",
        one.index, one.term, other.index, other.term
    )
}

/// Compares what the leader sends with the entries that this member has committed.
#[derive(Debug)]
pub(crate) struct HistoryGuard {
    log: LogView,
    pub(crate) revisions: Arc<Revisions>,
    landmarks: Arc<Landmarks>,
    pub(super) refusals: Arc<Refusals>,
}

impl HistoryGuard {
    pub(crate) fn new(log: LogView, revisions: Arc<Revisions>, landmarks: Arc<Landmarks>) -> Self {
        Self {
            log,
            revisions,
            landmarks,
            refusals: Arc::default(),
        }
    }

    /// Rejects an append or heartbeat that contradicts a committed entry.
    pub(crate) fn check_append(&self, request: &pb::AppendRequest) -> Result<(), Status> {
        // Heartbeats come before any entry, and would be enough to let this member serve reads.
        if let Some((leader, command)) = request.vote.zip(request.command)
            && let Some(why) = self.other_landmark(&command)
        {
            return Err(self.refuse_leader(MemberId(leader.voted_for), leader.term, &why));
        }

        let committed = self.committed_index();
        let resent = request.entries.iter();
        let resent = resent.take_while(|entry| entry.index <= committed);
        let resent = resent.map(|entry| PeerEntry {
            at: LogPosition {
                term: entry.term,
                index: entry.index,
            },
            checksum: Some(crc32c::crc32c(&entry.payload)),
        });
        let named = [
            PeerEntry::at(request.previous, request.previous_checksum),
            PeerEntry::at(request.committed, None),
        ];
        self.check_history(request.vote, named.into_iter().flatten().chain(resent))
    }

    /// Like [`Self::check_append`], for a snapshot and its sender's landmarks.
    pub(crate) fn check_snapshot(&self, head: &pb::SnapshotHead) -> Result<(), Status> {
        let conflict = |theirs: &pb::Landmark| {
            (self.other_landmark(theirs))
                .or_else(|| self.other_revision(theirs.index, theirs.revision))
        };
        if let Some(why) = head.landmarks.iter().find_map(conflict) {
            let leader = head.vote.unwrap_or_default();
            return Err(self.refuse_leader(MemberId(leader.voted_for), leader.term, &why));
        }

        let position = |&pb::Landmark { term, index, .. }| pb::LogPosition { term, index };
        let named = head.landmarks.iter().map(position).chain(head.applied);
        self.check_history(
            head.vote,
            named.filter_map(|at| PeerEntry::at(Some(at), None)),
        )
    }

    /// This member's last applied entry, for a peer to compare. None if there is none.
    pub(crate) fn applied_entry(&self) -> Option<pb::AppliedEntry> {
        let point = self.revisions.last()?;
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
        if let Some(conflict) = self.conflict_with(applied) {
            self.refuse(voter, Role::Other, &conflict);
            return false;
        }
        self.log.term_of(applied.index) == Some(applied.term)
            || applied.index <= self.log.purged().index
    }

    /// Whether a peer's applied entry, and so all before it, is part of this member's history.
    pub(crate) fn includes(&self, entry: &pb::AppliedEntry) -> Inclusion {
        if self.conflict_with(entry).is_some()
            || self.other_revision(entry.index, entry.revision).is_some()
        {
            return Inclusion::Contradicted;
        }

        // A purged entry had this term if entries of the term are known on both sides of it.
        let landmarks = self.landmarks.get();
        let known = landmarks.iter().map(position_of).chain([self.log.purged()]);
        let of_term = || known.clone().filter(|at| at.term == entry.term);
        let is_enclosed = of_term().any(|at| at.index <= entry.index)
            && of_term().any(|at| at.index >= entry.index);

        if is_enclosed || self.log.term_of(entry.index) == Some(entry.term) {
            Inclusion::Included
        } else {
            Inclusion::Unproven
        }
    }

    /// Whether the unapplied end of the log continues a term of which a command is applied.
    /// Histories part only at elections, so such an end belongs to the history of that command.
    pub(crate) fn ends_in_applied_term(&self) -> bool {
        let command = self.landmarks.last_command();
        command.is_some_and(|command| command.term == self.log.last().term)
    }

    /// Asks a peer whether it has all that this member has applied. None if it cannot be reached.
    pub(crate) async fn ask_for_inclusion(&self, peers: &Peers, id: MemberId) -> Option<Inclusion> {
        if self.revisions.last().is_none() {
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

    /// Says how a peer's applied entry contradicts this member's log, if it does.
    pub(crate) fn conflict_with(&self, entry: &pb::AppliedEntry) -> Option<String> {
        let landmark = pb::Landmark {
            term: entry.term,
            index: entry.index,
            ..pb::Landmark::default()
        };
        let theirs = PeerEntry {
            at: position_of(&landmark),
            checksum: entry.checksum,
        };

        if let Some(ours) = self.conflicting_entry(theirs, self.committed_index()) {
            return Some(two_entries(ours, theirs.at));
        }
        let mut landmarks = entry.command.iter().chain([&landmark]);
        landmarks.find_map(|theirs| self.other_landmark(theirs))
    }

    /// Says which of this member's landmarks contradicts a peer's, if one does.
    fn other_landmark(&self, theirs: &pb::Landmark) -> Option<String> {
        let contradicts = |own: &pb::Landmark| {
            let are_commands = own.request_id != 0 && theirs.request_id != 0;
            !fit_one_log(position_of(own), position_of(theirs))
                || (are_commands
                    && own.index == theirs.index
                    && own.request_id != theirs.request_id)
        };
        let own = self.landmarks.get().into_iter().find(contradicts)?;
        Some(two_entries(position_of(&own), position_of(theirs)))
    }

    /// Says how this member's revision after an entry differs from a peer's, if it does.
    fn other_revision(&self, index: u64, theirs: i64) -> Option<String> {
        let own = self.revisions.at(index)?;
        let nearest = theirs.max(*own.start()).min(*own.end());
        (nearest != theirs).then(|| {
            format!(
                "at entry {index} one history has revision {theirs}, and the other {nearest} or one further from that"
            )
        })
    }

    pub(super) fn refuse_leader(&self, leader: MemberId, term: u64, conflict: &str) -> Status {
        self.refuse(leader, Role::Leader { term: Some(term) }, conflict)
    }

    fn refuse(&self, peer: MemberId, role: Role, conflict: &str) -> Status {
        let evidence = format!("conflict with committed entry: {conflict}");
        self.refusals.record(peer, role, Kind::History, evidence)
    }

    fn committed_index(&self) -> u64 {
        self.log.committed_index().max(self.log.applied_index())
    }

    fn check_history(
        &self,
        leader: Option<pb::Vote>,
        mut remote: impl Iterator<Item = PeerEntry>,
    ) -> Result<(), Status> {
        let Some(leader) = leader else { return Ok(()) };
        let (id, term) = (MemberId(leader.voted_for), leader.term);
        self.refusals.admit_leader(id, term)?;

        if let Some(other) = self.other_leader_of_term(leader) {
            let conflict = format!("term {term} has had two leaders, {other} and {id}");
            return Err(self.refuse_leader(id, term, &conflict));
        }

        let committed = self.committed_index();
        let found =
            remote.find_map(|remote| Some((remote.at, self.conflicting_entry(remote, committed)?)));
        let Some((theirs, ours)) = found else {
            return Ok(());
        };
        // A deposed leader may lack entries committed after its term. The vote is read after the
        // commit index, so it is at least as recent.
        if self.log.vote().is_some_and(|own| own.term > leader.term) {
            return Ok(());
        }
        Err(self.refuse_leader(id, term, &two_entries(ours, theirs)))
    }

    /// Voters that have forgotten their votes can elect a second leader in one term. openraft would
    /// turn down its messages for as long as it leads, and nobody would say why.
    fn other_leader_of_term(&self, leader: pb::Vote) -> Option<MemberId> {
        let own = self.log.vote()?;
        let are_elected = own.committed && leader.committed && own.term == leader.term;
        let other = own
            .voted_for
            .filter(|id| are_elected && *id != leader.voted_for);
        other.map(MemberId)
    }

    /// Returns the position of a local entry that conflicts with the leader's entry.
    fn conflicting_entry(&self, remote: PeerEntry, committed: u64) -> Option<LogPosition> {
        // Two commands at one position prove two histories, whether or not this member knows that
        // its own is committed. A new leader names only its last entry, which often is not.
        let is_other = |theirs| {
            self.log
                .checksum(remote.at)
                .is_some_and(|own| own != theirs)
        };
        if remote.checksum.is_some_and(is_other) {
            return Some(remote.at);
        }

        let index = remote.at.index.min(committed);
        let ours = match self.log.term_of(index) {
            Some(term) => LogPosition { term, index },
            None => self.log.purged(),
        };
        (!fit_one_log(ours, remote.at)).then_some(ours)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn terms_in_one_log_never_fall_as_indexes_rise() {
        let ours = LogPosition { term: 3, index: 10 };
        let fits = |term, index| fit_one_log(ours, LogPosition { term, index });
        assert!(fits(3, 9) && fits(3, 10) && fits(3, 11) && fits(2, 9) && fits(4, 11));
        assert!(!fits(4, 9) && !fits(4, 10) && !fits(2, 10) && !fits(2, 11));
    }
}
