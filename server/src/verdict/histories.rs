//! Compares what a peer reveals of its log with this member's, and words each conflict.
//!
//! Raft rules conflicts out as long as every member keeps its data. They happen when members that
//! lost or rolled back their disks form a quorum.
//!
//! Positions are compared in every message. A cluster that was bootstrapped twice can repeat terms,
//! so commands are also compared by checksum: the one that precedes each append stream, and those
//! that are sent again. A snapshot is compared by its sender's landmarks.
//!
//! Not here: which side is wrong (`ledger/`).

use ballast_api::MemberId;
use ballast_api::ballastpeerpb::{self as pb, Inclusion};
use ballast_storage::LogPosition;
use ballast_storage::wal::WalVote;

use super::Refused;
use super::revisions::Point;

pub(super) const DIFFERENT: &str = "the two have different histories";

/// What this member knows of its own history. It may grow between two calls.
pub(crate) trait History {
    fn term_of(&self, index: u64) -> Option<u64>;
    /// CRC-32C of the command at that position.
    fn checksum(&self, at: LogPosition) -> Option<u32>;
    /// The entries up to this one are gone from the log.
    fn purged(&self) -> LogPosition;
    fn committed_index(&self) -> u64;
    fn vote(&self) -> Option<WalVote>;
    fn landmarks(&self) -> Vec<pb::Landmark>;
    /// See `Revisions::instead_of`.
    fn revision_instead_of(&self, theirs: Point) -> Option<i64>;
}

/// What a message reveals about an entry in a peer's log.
#[derive(Clone, Copy, Debug)]
struct PeerEntry {
    at: LogPosition,
    checksum: Option<u32>,
}

impl PeerEntry {
    fn new(term: u64, index: u64, checksum: Option<u32>) -> Self {
        let at = LogPosition { term, index };
        Self { at, checksum }
    }

    fn at(at: Option<pb::LogPosition>, checksum: Option<u32>) -> Option<Self> {
        at.map(|at| Self::new(at.term, at.index, checksum))
    }
}

/// Says how the entries that an append or a heartbeat names contradict this member's, if they do.
pub(crate) fn conflict_with_append(
    own: &impl History,
    request: &pb::AppendRequest,
) -> Option<String> {
    let committed = own.committed_index();
    let resent = (request.entries.iter())
        .take_while(|entry| entry.index <= committed)
        .map(|entry| {
            let checksum = crc32c::crc32c(&entry.payload);
            PeerEntry::new(entry.term, entry.index, Some(checksum))
        });
    let named = [
        PeerEntry::at(request.previous, request.previous_checksum),
        PeerEntry::at(request.committed, None),
    ];
    conflict_with_leader(
        own,
        request.vote?,
        named.into_iter().flatten().chain(resent),
    )
}

/// Like [`conflict_with_append`], for the entries that a snapshot names.
pub(crate) fn conflict_with_snapshot(
    own: &impl History,
    head: &pb::SnapshotHead,
) -> Option<String> {
    let landmarks = head.landmarks.iter();
    let named = landmarks.map(|landmark| PeerEntry::new(landmark.term, landmark.index, None));
    let applied = PeerEntry::at(head.applied, None);
    conflict_with_leader(own, head.vote?, named.chain(applied))
}

fn conflict_with_leader(
    own: &impl History,
    leader: pb::Vote,
    mut named: impl Iterator<Item = PeerEntry>,
) -> Option<String> {
    if let Some(other) = other_leader_of_term(own, leader) {
        let (term, id) = (leader.term, MemberId(leader.voted_for));
        return Some(format!("term {term} has had two leaders, {other} and {id}"));
    }

    // A deposed leader may lack entries committed after its term. The vote is read after the commit
    // index, so it is at least as recent.
    let committed = own.committed_index();
    let conflict = named.find_map(|theirs| other_entry(own, theirs, committed));
    conflict.filter(|_| !is_deposed(own, leader.term))
}

/// Voters that have forgotten their votes can elect a second leader in one term. openraft would
/// turn down its messages for as long as it leads, and nobody would say why.
fn other_leader_of_term(own: &impl History, leader: pb::Vote) -> Option<MemberId> {
    let vote = own.vote()?;
    let are_elected = vote.committed && leader.committed && vote.term == leader.term;
    let other = (vote.voted_for).filter(|id| are_elected && *id != leader.voted_for);
    other.map(MemberId)
}

/// Whether this member has seen a later term than the leader's.
pub(crate) fn is_deposed(own: &impl History, leader_term: u64) -> bool {
    own.vote().is_some_and(|vote| vote.term > leader_term)
}

/// Whether the log has this entry, or is purged beyond it. The entry is looked for first, because a
/// purge may take it in between.
pub(crate) fn holds(own: &impl History, LogPosition { term, index }: LogPosition) -> bool {
    own.term_of(index) == Some(term) || index <= own.purged().index
}

/// Says how a peer's applied entry contradicts this member's log, if it does.
pub(crate) fn conflict_with(own: &impl History, entry: &pb::AppliedEntry) -> Option<String> {
    let theirs = PeerEntry::new(entry.term, entry.index, entry.checksum);
    let landmark = pb::Landmark {
        term: entry.term,
        index: entry.index,
        ..pb::Landmark::default()
    };

    other_entry(own, theirs, own.committed_index()).or_else(|| {
        let mut landmarks = entry.command.iter().chain([&landmark]);
        landmarks.find_map(|theirs| other_landmark(own, theirs))
    })
}

/// Fails if a peer's reply to this member's applied entry shows another history. Often only one of
/// the two remembers enough to see the conflict.
pub(crate) fn admit_reply(
    own: &impl History,
    peer: MemberId,
    reply: &pb::PingReply,
) -> Result<(), Refused> {
    let reports = reply.data.iter().flat_map(|report| &report.mismatches);
    let mut reported = reports.flat_map(|known| &known.mismatches);

    if reply.logs_conflict
        || (reply.applied).is_some_and(|entry| conflict_with(own, &entry).is_some())
        || reported.any(|found| found.outvotes_history_of(peer))
    {
        return Err(Refused(DIFFERENT.to_owned()));
    }
    Ok(())
}

/// Whether a peer's applied entry, and so all before it, is part of this member's history.
pub(crate) fn includes(own: &impl History, entry: &pb::AppliedEntry) -> Inclusion {
    if conflict_with(own, entry).is_some()
        || other_revision(own, entry.index, entry.revision).is_some()
    {
        return Inclusion::Contradicted;
    }

    // A purged entry had this term if entries of the term are known on both sides of it.
    let landmarks = own.landmarks();
    let known = landmarks.iter().map(position_of).chain([own.purged()]);
    let of_term = || known.clone().filter(|at| at.term == entry.term);
    let is_enclosed =
        of_term().any(|at| at.index <= entry.index) && of_term().any(|at| at.index >= entry.index);

    if is_enclosed || own.term_of(entry.index) == Some(entry.term) {
        Inclusion::Included
    } else {
        Inclusion::Unproven
    }
}

/// Says which of this member's landmarks contradicts a peer's, if one does.
pub(crate) fn other_landmark(own: &impl History, theirs: &pb::Landmark) -> Option<String> {
    let contradicts = |ours: &pb::Landmark| {
        let are_commands = ours.request_id != 0 && theirs.request_id != 0;
        !fit_one_log(position_of(ours), position_of(theirs))
            || (are_commands && ours.index == theirs.index && ours.request_id != theirs.request_id)
    };
    let ours = own.landmarks().into_iter().find(contradicts)?;
    Some(two_entries(position_of(&ours), position_of(theirs)))
}

/// Says how this member's revision after an entry differs from a peer's, if it does.
pub(crate) fn other_revision(own: &impl History, index: u64, revision: i64) -> Option<String> {
    let nearest = own.revision_instead_of(Point { index, revision })?;
    Some(format!(
        "at entry {index} one history has revision {revision}, and the other {nearest} or one further from that"
    ))
}

/// Says which of this member's entries contradicts a peer's, if one does.
fn other_entry(own: &impl History, theirs: PeerEntry, committed: u64) -> Option<String> {
    // Two commands at one position prove two histories, whether or not this member knows that its
    // own is committed. A new leader names only its last entry, which often is not.
    let is_other = |checksum| own.checksum(theirs.at).is_some_and(|ours| ours != checksum);
    if theirs.checksum.is_some_and(is_other) {
        return Some(two_entries(theirs.at, theirs.at));
    }

    let index = theirs.at.index.min(committed);
    let ours = match own.term_of(index) {
        Some(term) => LogPosition { term, index },
        None => own.purged(),
    };
    (!fit_one_log(ours, theirs.at)).then(|| two_entries(ours, theirs.at))
}

/// Whether one log can hold entries at both positions: terms never fall as indexes rise.
fn fit_one_log(one: LogPosition, other: LogPosition) -> bool {
    one.term == other.term || one.term.cmp(&other.term) == one.index.cmp(&other.index)
}

fn position_of(&pb::Landmark { term, index, .. }: &pb::Landmark) -> LogPosition {
    LogPosition { term, index }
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
