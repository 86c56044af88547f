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

mod apart;
mod content;
mod revisions;

use std::collections::BTreeMap;

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::{Kind, Side};
use ballast_api::ballast::v1::{Mismatch, Mismatches};
use ballast_api::ballastpeerpb::DataReport;
use ballast_storage::LogPosition;
use ballast_storage::mvcc::HashKv;

use super::majority::is_majority;
use super::revisions::Revisions;
use super::{Restriction, Verdict};
pub(crate) use apart::Evidence;
pub(crate) use content::Hashes;

/// What this member has found out about each peer.
#[derive(Debug)]
pub(crate) struct Ledger {
    own_id: MemberId,
    /// What this member now reports of itself.
    own: DataReport,
    is_voter: bool,
    start: Start,
    /// A reading has not finished. Where compactions are frequent, none ever may.
    has_yielded: bool,
    pub(crate) surroundings: apart::Surroundings,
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
pub(crate) struct Listed {
    pub(crate) is_voter: bool,
    pub(crate) answers: bool,
    pub(crate) past: Past,
}

/// What a peer has done in this cluster.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) enum Past {
    #[default]
    HasRun,
    /// It has never run here, and the members are still those of the first entry.
    AbsentFounder,
    /// It has never run here, and may have been added later.
    Absent,
}

/// This member's data and settings at its start.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Start {
    /// The records up to here come from the disk or from a snapshot, and not from this process.
    pub(crate) revision: i64,
    /// The log index of the snapshot that last replaced them, or 0. No finding from there or before
    /// is about the data that this member has now.
    pub(crate) replaced_at: u64,
    pub(crate) last_entry: LogPosition,
    /// True with `--data-mismatch-action=warn`.
    pub(crate) only_warns: bool,
}

impl Ledger {
    /// Takes over the `stored` verdicts, except those against data that this member no longer has.
    pub(crate) fn new(own_id: MemberId, start: Start, stored: Mismatches) -> Self {
        // A member whose history is outvoted appends nothing. So another end means another log.
        let LogPosition { term, index } = start.last_entry;
        let has_other_log = stored.last_index != 0
            && (stored.last_term, stored.last_index) != (term, index)
            && (stored.mismatches.iter()).any(|found| found.outvotes_history_of(own_id));

        let mut peers = BTreeMap::<_, Peer>::new();
        for mismatch in stored.mismatches {
            let Some(id) = mismatch.peer_of(own_id) else {
                continue;
            };
            let is_outdated = has_other_log || mismatch.log_index <= start.replaced_at;
            if is_outdated && !mismatch.blames(id) {
                continue;
            }

            let peer = peers.entry(id).or_default();
            if mismatch.is_apart() {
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

    /// Takes this member's report and the list of the others. A removal ends that peer's mismatch.
    pub(crate) fn set_members(
        &mut self,
        own: DataReport,
        is_voter: bool,
        listed: &BTreeMap<MemberId, Listed>,
    ) {
        (self.own, self.is_voter) = (own, is_voter);

        self.peers.retain(|id, _| listed.contains_key(id));
        for (id, listed) in listed {
            let peer = self.peers.entry(*id).or_default();
            peer.listed = *listed;
            peer.agreed_at = peer.agreed_at.max(self.start.replaced_at);
        }
    }

    /// Takes a peer's reply to a probe. `compactions` are this member's latest. Returns true if one
    /// of them has stood in for the reading of all records.
    pub(crate) fn record_report(
        &mut self,
        id: MemberId,
        report: DataReport,
        evidence: Option<Evidence>,
        revisions: &Revisions,
        compactions: &[HashKv],
    ) -> bool {
        let Some(peer) = self.peers.get_mut(&id) else {
            return false;
        };
        if report.process != peer.report.process {
            peer.revisions = revisions::Compared::default();
        }
        peer.report = report;

        self.compare_beginnings(id, evidence);
        if self.peers[&id].apart.is_some() || self.own.unused {
            return false;
        }

        self.compare_revisions(id, revisions);
        self.adopt_content_verdict(id);
        self.compare_compactions(id, compactions)
    }

    /// Looks for majorities, and gives the verdict on all evidence so far. One peer's report may
    /// decide the mismatch with another.
    pub(crate) fn decide(&mut self, name_of: impl Fn(MemberId) -> String) -> Verdict {
        for id in self.peers.keys().copied().collect::<Vec<_>>() {
            self.decide_apart(id);
            self.decide_revisions(id);
        }

        let mut mismatches: Vec<_> = (self.peers.values())
            .filter_map(|peer| Some(self.described(self.shown_finding(peer)?, peer, &name_of)))
            .collect();
        mismatches.sort_by_key(|mismatch| !self.withholds_keys_for(mismatch));

        let restrictions = mismatches.iter().map(|found| self.restriction_by(found));
        let outvoted = self.peers.values().filter(|peer| self.outvotes(peer));
        Verdict {
            own_id: self.own_id,
            restriction: restrictions.max().unwrap_or(Restriction::None),
            outvoted_processes: outvoted.map(|peer| peer.report.process).collect(),
            mismatches,
        }
    }

    /// A verdict comes before a tie. A tie is left out if it would mislead, or is about to end.
    fn shown_finding<'a>(&self, peer: &'a Peer) -> Option<&'a Mismatch> {
        let found = peer.findings().min_by_key(|found| found.undecided)?;
        let is_hidden = found.undecided
            && (self.is_blamed()
                || self.expects_majority(peer)
                || self.is_false_choice(peer, found));
        (!is_hidden).then_some(found)
    }

    fn restriction_by(&self, mismatch: &Mismatch) -> Restriction {
        // A member that shares no log with the majority cannot serve, whatever the flag says.
        let binds = !self.start.only_warns || (mismatch.is_apart() && !mismatch.founded_apart);

        if !binds || !self.withholds_keys_for(mismatch) {
            Restriction::None
        } else if !mismatch.is_outvoted() {
            Restriction::NoKeys
        } else if mismatch.kind() == Kind::History {
            Restriction::NoPart
        } else {
            Restriction::NoLead
        }
    }

    fn withholds_keys_for(&self, mismatch: &Mismatch) -> bool {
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
        mismatch.is_about_writes() && mismatch.peer_of(self.own_id).is_some_and(casts_doubt)
    }

    /// The finding with its members' names and latest figures.
    fn described(
        &self,
        found: &Mismatch,
        peer: &Peer,
        name_of: impl Fn(MemberId) -> String,
    ) -> Mismatch {
        let mut mismatch = found.clone();
        for side in mismatch.wrong.iter_mut().chain(&mut mismatch.other) {
            side.name = name_of(MemberId(side.member_id));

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
        let agreeing = usize::from(self.is_voter) + self.count_voters(agrees);
        is_majority(agreeing, self.voters())
    }

    fn voters(&self) -> usize {
        usize::from(self.is_voter) + self.count_voters(|_, _| true)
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
            .find(|theirs| theirs.peer_of(member).is_some())
    }

    /// The verdicts by which the peer, whose ID this is, takes its own data for wrong.
    fn own_blame(&self, id: MemberId) -> impl Iterator<Item = &Mismatch> {
        self.reported().filter(move |theirs| theirs.blames(id))
    }

    fn agrees(&self) -> bool {
        self.revisions.are_equal() && self.findings().next().is_none()
    }
}

/// The mismatch with a verdict that rests on no majority.
fn blame(mut mismatch: Mismatch, wrong: MemberId) -> Mismatch {
    if mismatch.members().0 != wrong {
        std::mem::swap(&mut mismatch.wrong, &mut mismatch.other);
    }
    Mismatch {
        undecided: false,
        by_majority: false,
        founded_apart: false,
        ..mismatch
    }
}

/// The mismatch with a majority's verdict.
fn outvote(mismatch: Mismatch, wrong: MemberId) -> Mismatch {
    Mismatch {
        by_majority: true,
        ..blame(mismatch, wrong)
    }
}
