//! Decides from the peers' reports whether their data differs from this member's, and who is wrong.
//!
//! | what differs | the majority | file |
//! |---|---|---|
//! | the origin or the history | has a leader, or one origin | `apart.rs` |
//! | the revision at one log index | has equal revisions | `revisions.rs` |
//! | only the hash | has equal hashes | `content.rs` |
//!
//! Promises: only voters count. A member of a majority takes no peer's word that it is wrong. A
//! verdict stands while members are down, until the two have the same data or one is removed.
//!
//! Not here: time, the network and the disk (`mutual.rs`).

mod apart;
mod content;
mod revisions;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::{Kind, Side};
use ballast_api::ballastpeerpb::DataReport;
use ballast_storage::mvcc::HashKv;
use ballast_text::mismatch::sides;

use crate::consensus::raft::revisions::Revisions;
pub(super) use apart::Evidence;
pub(super) use content::Hashes;

/// What this member has found out about each peer.
#[derive(Debug)]
pub(super) struct Ledger {
    own_id: MemberId,
    /// What this member now reports of itself.
    own: DataReport,
    is_voter: bool,
    start: Start,
    /// A reading has not finished. Where compactions are frequent, none ever may.
    has_yielded: bool,
    surroundings: apart::Surroundings,
    peers: BTreeMap<MemberId, Peer>,
}

#[derive(Debug, Default)]
struct Peer {
    listed: Listed,
    /// Its latest report. It is empty until there is one.
    report: DataReport,
    revisions: revisions::Compared,
    content: content::Compared,
    /// The log index at which the two last had the same records.
    agreed_at: u64,
    /// A difference in origin or history. The two then share no log, and compare nothing else.
    apart: Option<Mismatch>,
    /// A difference in revisions or content.
    mismatch: Option<Mismatch>,
}

/// What the list of members and the probes say of a peer.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Listed {
    pub(super) is_voter: bool,
    pub(super) answers: bool,
    pub(super) past: Past,
}

/// What a peer has done in this cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) enum Past {
    #[default]
    HasRun,
    /// It has never run here, and the members are still those of the first entry.
    AbsentFounder,
    /// It has never run here, and may have been added later.
    Absent,
}

/// This member's data at its start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Start {
    /// The records up to here come from the disk or from a snapshot, and not from this process.
    pub(super) revision: i64,
    /// The log index of the snapshot that last replaced them, or 0. No finding from there or before
    /// is about the data that this member has now.
    pub(super) replaced_at: u64,
}

impl Ledger {
    /// `stored` are the verdicts from before the start.
    pub(super) fn new(own_id: MemberId, start: Start, stored: Vec<Mismatch>) -> Self {
        let mut peers = BTreeMap::<_, Peer>::new();
        for mismatch in stored {
            let Some(id) = peer_in(&mismatch, own_id) else {
                continue;
            };
            if mismatch.log_index <= start.replaced_at && !mismatch.blames(id) {
                continue;
            }

            let peer = peers.entry(id).or_default();
            if is_apart(&mismatch) {
                peer.apart = Some(mismatch);
            } else {
                peer.mismatch = Some(mismatch);
            }
        }

        Self {
            own_id,
            own: DataReport::default(),
            is_voter: true,
            start,
            has_yielded: false,
            surroundings: apart::Surroundings::default(),
            peers,
        }
    }

    pub(super) fn set_own(&mut self, report: DataReport, is_voter: bool) {
        (self.own, self.is_voter) = (report, is_voter);
    }

    /// Takes the current list of the other members. A removal ends the mismatch with that member.
    pub(super) fn set_peers(&mut self, listed: &BTreeMap<MemberId, Listed>) {
        self.peers.retain(|id, _| listed.contains_key(id));
        for (id, listed) in listed {
            let peer = self.peers.entry(*id).or_default();
            peer.listed = *listed;
            peer.agreed_at = peer.agreed_at.max(self.start.replaced_at);
        }
    }

    /// Takes a peer's reply to a probe. `compactions` are this member's latest.
    pub(super) fn record_report(
        &mut self,
        id: MemberId,
        report: DataReport,
        evidence: Option<&Evidence>,
        revisions: &Revisions,
        compactions: &[HashKv],
    ) {
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        if report.process != peer.report.process {
            peer.revisions = revisions::Compared::default();
        }
        peer.report = report;

        self.compare_beginnings(id, evidence);
        if self.peers[&id].apart.is_none() && !self.own.unused {
            self.compare_revisions(id, revisions);
            self.adopt_content_verdict(id);
            self.compare_compactions(id, compactions);
        }
    }

    /// Looks for majorities. One peer's report may decide the mismatch with another.
    pub(super) fn decide(&mut self) {
        for id in self.peers.keys().copied().collect::<Vec<_>>() {
            self.decide_apart(id);
            self.decide_revisions(id);
        }
    }

    /// One for each peer that differs, with the latest figures. Those for which this member
    /// withholds keys come first. The sides have no names.
    pub(super) fn mismatches(&self) -> Vec<Mismatch> {
        let is_blamed = self.is_blamed();
        let of_peer = |peer: &Peer| {
            let found = peer.findings().min_by_key(|found| found.undecided)?;
            if found.undecided
                && (is_blamed || self.expects_majority(peer) || self.is_false_choice(peer, found))
            {
                return None;
            }
            Some(self.with_latest_figures(found.clone(), peer))
        };

        let mut known: Vec<_> = self.peers.values().filter_map(of_peer).collect();
        known.sort_by_key(|mismatch| !self.withholds_keys_for(mismatch));
        known
    }

    pub(super) fn withholds_keys_for(&self, mismatch: &Mismatch) -> bool {
        if !mismatch.undecided {
            return mismatch.blames(self.own_id);
        }

        // Neither a learner nor a member that is known to be wrong can put a voter in doubt.
        let casts_doubt = |id: MemberId| {
            let peer = &self.peers[&id];
            (peer.listed.is_voter || !self.is_voter)
                && peer.own_blame(id).next().is_none()
                && !self.awaits_election(peer)
        };
        mismatch.kind() != Kind::Content && peer_in(mismatch, self.own_id).is_some_and(casts_doubt)
    }

    fn with_latest_figures(&self, mut mismatch: Mismatch, peer: &Peer) -> Mismatch {
        for side in mismatch.wrong.iter_mut().chain(&mut mismatch.other) {
            let is_own = side.member_id == self.own_id.0;
            let report = if is_own { &self.own } else { &peer.report };
            if report.revision > 0 {
                (side.latest_revision, side.latest_keys) = (report.revision, report.keys);
                side.unapplied = report.unapplied;
            }
        }
        mismatch
    }

    fn is_blamed(&self) -> bool {
        let mut findings = self.peers.values().flat_map(Peer::findings);
        findings.any(|found| found.blames(self.own_id))
    }

    /// Whether this member and the peers that agree with it are a majority of the voters.
    fn has_majority(&self, agrees: impl Fn(MemberId, &Peer) -> bool) -> bool {
        self.is_majority(usize::from(self.is_voter) + self.count_voters(agrees))
    }

    fn is_majority(&self, voters: usize) -> bool {
        2 * voters > usize::from(self.is_voter) + self.count_voters(|_, _| true)
    }

    fn count_voters(&self, counts: impl Fn(MemberId, &Peer) -> bool) -> usize {
        let peers = self.peers.iter();
        peers
            .filter(|(id, peer)| peer.listed.is_voter && counts(**id, peer))
            .count()
    }

    /// An undecided mismatch with a peer. `revisions` are this member's and the peer's.
    fn finding(&self, id: MemberId, kind: Kind, log_index: u64, revisions: [i64; 2]) -> Mismatch {
        let side = |id: MemberId, revision, keys| Side {
            member_id: id.0,
            revision,
            keys,
            ..Side::default()
        };
        let mut sides = [
            side(self.own_id, revisions[0], self.own.keys),
            side(id, revisions[1], self.peers[&id].report.keys),
        ];
        sides.sort_by_key(|side| side.member_id);

        let [wrong, other] = sides.map(Some);
        Mismatch {
            kind: kind.into(),
            log_index,
            wrong,
            other,
            undecided: true,
            ..Mismatch::default()
        }
    }

    fn peer(&mut self, id: MemberId) -> &mut Peer {
        self.peers.entry(id).or_default()
    }
}

impl Peer {
    fn findings(&self) -> impl Iterator<Item = &Mismatch> {
        self.apart.iter().chain(&self.mismatch)
    }

    fn reported(&self) -> impl Iterator<Item = &Mismatch> {
        self.report
            .mismatches
            .iter()
            .flat_map(|all| &all.mismatches)
    }

    /// What the peer reports of its mismatch with a member.
    fn reported_with(&self, member: MemberId) -> Option<&Mismatch> {
        self.reported()
            .find(|theirs| peer_in(theirs, member).is_some())
    }

    /// The verdicts by which the peer, whose ID this is, takes its own data for wrong.
    fn own_blame(&self, id: MemberId) -> impl Iterator<Item = &Mismatch> {
        self.reported().filter(move |theirs| theirs.blames(id))
    }

    fn agrees(&self) -> bool {
        self.revisions.are_equal() && self.findings().next().is_none()
    }
}

/// Why a side is wrong.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Ground {
    Outvoted,
    FoundedEmpty,
    /// The verdict is one that release 0.4.0 has stored, and that has outlasted the upgrade.
    LowerRevision,
}

/// The mismatch with a verdict.
fn blame(mut mismatch: Mismatch, wrong: MemberId, ground: Ground) -> Mismatch {
    if sides(&mismatch).0.member_id != wrong.0 {
        std::mem::swap(&mut mismatch.wrong, &mut mismatch.other);
    }
    Mismatch {
        undecided: false,
        by_majority: ground == Ground::Outvoted,
        founded_apart: ground == Ground::FoundedEmpty,
        ..mismatch
    }
}

/// Whether the two members share no log.
pub(crate) fn is_apart(mismatch: &Mismatch) -> bool {
    mismatch.founded_apart || matches!(mismatch.kind(), Kind::Origin | Kind::History)
}

/// The member that `member` has this mismatch with. None if it is on neither side.
pub(super) fn peer_in(mismatch: &Mismatch, member: MemberId) -> Option<MemberId> {
    let (wrong, other) = sides(mismatch);
    match (MemberId(wrong.member_id), MemberId(other.member_id)) {
        (one, peer) | (peer, one) if one == member => Some(peer),
        _ => None,
    }
}
