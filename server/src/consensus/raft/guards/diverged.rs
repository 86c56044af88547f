//! Stops a member whose leader contradicts an entry that the member has committed, has another
//! command at the same term and index, or is the second leader of its term.
//!
//! Raft rules this out as long as every member keeps its data. It happens when members that lost or
//! rolled back their disks form a quorum. openraft does not check: it assumes that it already has
//! every entry up to its commit index, so the members would diverge silently.
//!
//! Positions are compared in every message. A cluster that was bootstrapped twice can repeat terms,
//! so commands are also compared by checksum: the one that precedes each append stream, and those
//! that are sent again. A snapshot is compared by its sender's landmarks. What all that misses
//! shows as a mismatch of the data (`jobs/corruption_check`).
//!
//! etcd: the raft library panics with "conflict with committed entry" or "tocommit is out of
//! range".

use std::sync::Arc;

use ballast_api::MemberId;
use ballast_api::ballastpeerpb as pb;
use ballast_storage::LogPosition;
use ballast_storage::wal::Wal;
use tokio::sync::watch;
use tonic::Status;

use crate::consensus::raft::failure::StopSignal;
use crate::consensus::raft::log::LogStore;
use crate::consensus::raft::open::Parts;
use crate::consensus::raft::revisions::Revisions;

/// What a message reveals about an entry in the leader's log.
#[derive(Clone, Copy, Debug)]
struct LeaderEntry {
    at: LogPosition,
    /// CRC-32C of the command.
    checksum: Option<u32>,
}

impl LeaderEntry {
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

/// Compares what the leader sends with the entries that this member has committed.
#[derive(Debug)]
pub(crate) struct HistoryGuard {
    wal: Arc<Wal>,
    log: LogStore,
    applied: watch::Receiver<u64>,
    revisions: Arc<Revisions>,
    stop: StopSignal,
}

impl HistoryGuard {
    pub(crate) fn new(parts: &Parts) -> Self {
        Self {
            wal: Arc::clone(&parts.wal),
            log: parts.log.clone(),
            applied: parts.machine.applied(),
            revisions: parts.machine.revisions(),
            stop: parts.stop.clone(),
        }
    }

    /// Rejects an append or heartbeat that contradicts a committed entry, and stops this member.
    pub(crate) fn check_append(&self, request: &pb::AppendRequest) -> Result<(), Status> {
        let committed = self.committed_index();
        let resent = request.entries.iter();
        let resent = resent.take_while(|entry| entry.index <= committed);
        let resent = resent.map(|entry| LeaderEntry {
            at: LogPosition {
                term: entry.term,
                index: entry.index,
            },
            checksum: Some(crc32c::crc32c(&entry.payload)),
        });
        let named = [
            LeaderEntry::at(request.previous, request.previous_checksum),
            LeaderEntry::at(request.committed, None),
        ];
        self.check_history(request.vote, named.into_iter().flatten().chain(resent))
    }

    /// Like [`Self::check_append`], for a snapshot and its sender's landmarks.
    pub(crate) fn check_snapshot(&self, head: &pb::SnapshotHead) -> Result<(), Status> {
        if let Some(why) = head
            .landmarks
            .iter()
            .find_map(|theirs| self.other_revision(theirs))
        {
            return Err(self.stop_for(&why));
        }

        let position = |&pb::Landmark { term, index, .. }| pb::LogPosition { term, index };
        let named = head.landmarks.iter().map(position).chain(head.applied);
        self.check_history(
            head.vote,
            named.filter_map(|at| LeaderEntry::at(Some(at), None)),
        )
    }

    /// Says how this member's revision differs at the leader's landmark, if it does. Terms alone do
    /// not show that, because a cluster that was restored repeats them.
    fn other_revision(&self, theirs: &pb::Landmark) -> Option<String> {
        let own = self.revisions.at(theirs.index)?;
        let nearest = theirs.revision.max(*own.start()).min(*own.end());
        (nearest != theirs.revision).then(|| {
            format!(
                "at entry {} the leader's history has revision {}, and this member's has {nearest} or one further from that",
                theirs.index, theirs.revision
            )
        })
    }

    fn stop_for(&self, conflict: &str) -> Status {
        let why = format!(
            "conflict with committed entry: {conflict}. Members that lost their data, or were restored, have formed a majority; this data \
             directory may hold the only copy of acknowledged writes"
        );
        self.stop.set(&why);
        Status::data_loss(why)
    }

    fn committed_index(&self) -> u64 {
        self.log.committed_index().max(*self.applied.borrow())
    }

    fn check_history(
        &self,
        leader: Option<pb::Vote>,
        mut remote: impl Iterator<Item = LeaderEntry>,
    ) -> Result<(), Status> {
        let Some(leader) = leader else { return Ok(()) };
        if let Some(other) = self.other_leader_of_term(leader) {
            return Err(self.stop_for(&format!(
                "term {} had leader {other}, and now has leader {}",
                leader.term,
                MemberId(leader.voted_for)
            )));
        }

        let committed = self.committed_index();
        let found =
            remote.find_map(|remote| Some((remote.at, self.conflicting_entry(remote, committed)?)));
        let Some((theirs, ours)) = found else {
            return Ok(());
        };
        // A deposed leader may lack entries committed after its term. The vote is read after the
        // commit index, so it is at least as recent.
        if self.wal.vote().is_some_and(|own| own.term > leader.term) {
            return Ok(());
        }
        Err(self.stop_for(&format!(
            "this member has entry {} of term {}, and leader {} has another history, with entry {} of term {}",
            ours.index,
            ours.term,
            MemberId(leader.voted_for),
            theirs.index,
            theirs.term
        )))
    }

    /// Voters that have forgotten their votes can elect a second leader in one term. openraft would
    /// turn down its messages for as long as it leads, and nobody would say why.
    fn other_leader_of_term(&self, leader: pb::Vote) -> Option<MemberId> {
        let own = self.wal.vote()?;
        let are_elected = own.committed && leader.committed && own.term == leader.term;
        let other = own
            .voted_for
            .filter(|id| are_elected && *id != leader.voted_for);
        other.map(MemberId)
    }

    /// Returns the position of a local entry that conflicts with the leader's entry.
    fn conflicting_entry(&self, remote: LeaderEntry, committed: u64) -> Option<LogPosition> {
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
        let ours = match self.wal.term_of(index) {
            Some(term) => LogPosition { term, index },
            None => self.wal.purged(),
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
