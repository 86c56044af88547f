//! Finds the peers of another origin or history, and decides which side goes on.
//!
//! Such members give each other no vote and no entry, so a leader proves a majority. The one
//! exception keeps a store that began empty by mistake from being served.

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::Kind;

use super::{Ledger, Past, Peer, blame, outvote, revisions};
use crate::verdict::origins::{began_empty, other_origin};

/// Why this member shares no log with a peer.
#[derive(Clone, Debug)]
pub(crate) struct Evidence {
    pub(crate) kind: Kind,
    pub(crate) text: String,
    /// It also holds for a leader that the peer now is or follows.
    pub(crate) is_of_leader: bool,
}

/// The signs that a tie between this member and a peer may not be the whole truth.
#[derive(Debug, Default)]
pub(crate) struct Surroundings {
    /// This member has a leader, or lost it too recently for an election to have ended.
    pub(crate) has_recent_leader: bool,
    /// A store that has no place for this member runs at a listed address.
    pub(crate) is_beside_used_store: bool,
}

impl Ledger {
    /// Begins or ends the finding that the peer is apart. `refused` is what the guards have seen.
    pub(super) fn compare_beginnings(&mut self, id: MemberId, refused: Option<Evidence>) {
        let peer = &self.peers[&id];
        let evidence = if self.own.unused || peer.report.unused {
            None
        } else {
            let seen = self.other_origin(peer).or(refused);
            seen.or_else(|| self.evidence_of_peer(id, peer))
        };
        let Some(evidence) = evidence else {
            if !self.outlasts_evidence(peer) {
                self.peer(id).apart = None;
            }
            return;
        };

        let found = peer.apart.clone().unwrap_or_else(|| {
            let index = self.own.log_index.max(self.start.replaced_at + 1);
            let revisions = [self.own.revision, peer.report.revision];
            Mismatch {
                evidence: evidence.text.clone(),
                ..self.finding(id, evidence.kind, index, revisions)
            }
        });
        let found = self.judge_by_report(id, found, &evidence);

        let peer = self.peer(id);
        (peer.apart, peer.revisions) = (Some(found), revisions::Compared::default());
    }

    fn other_origin(&self, peer: &Peer) -> Option<Evidence> {
        Some(Evidence {
            kind: Kind::Origin,
            text: other_origin(&self.own, &peer.report)?,
            is_of_leader: peer.report.leader != 0,
        })
    }

    /// Often only one of the two can see the difference. Its word never outvotes this member.
    fn evidence_of_peer(&self, id: MemberId, peer: &Peer) -> Option<Evidence> {
        let concerns_this_member =
            |theirs: &&Mismatch| match (theirs.founded_apart, theirs.blames(id)) {
                // The peer has stopped for this member's data.
                (true, true) => theirs.peer_of(id) == Some(self.own_id) && peer.apart.is_some(),
                // Other founders have stopped for the peer's data.
                (true, false) => self.is_empty_beside(peer, theirs.kind()),
                // The peer is outvoted, and this member is of the majority.
                (false, true) => {
                    let is_refuted = theirs.kind() == Kind::Origin && self.has_origin_of(peer);
                    theirs.is_apart()
                        && !is_refuted
                        && (self.own.leader != 0 || peer.apart.is_some())
                }
                (false, false) => false,
            };

        let theirs = peer.reported().find(concerns_this_member)?;
        (!self.has_leader_of(peer)).then(|| Evidence {
            kind: theirs.kind(),
            text: theirs.evidence.clone(),
            is_of_leader: false,
        })
    }

    /// A member whose history is outvoted takes no more messages that could show the conflict. And
    /// an empty store stays stopped while its founder with data starts again.
    fn outlasts_evidence(&self, peer: &Peer) -> bool {
        let verdict = peer
            .apart
            .as_ref()
            .filter(|found| found.blames(self.own_id));
        verdict.is_some_and(|verdict| {
            if verdict.founded_apart {
                peer.report.started_with_data && !self.has_leader_of(peer)
            } else {
                verdict.kind() == Kind::History
            }
        })
    }

    /// The finding with the verdict that follows from the peer's latest report, if any does.
    fn judge_by_report(&self, id: MemberId, found: Mismatch, evidence: &Evidence) -> Mismatch {
        let began_empty_beside = |wrong| Mismatch {
            founded_apart: true,
            ..blame(found.clone(), wrong)
        };

        let peer = &self.peers[&id];
        if self.is_empty_beside(peer, found.kind()) && peer.report.leader == 0 {
            return began_empty_beside(self.own_id);
        }
        let theirs = peer.reported_with(self.own_id);
        if theirs.is_some_and(|theirs| theirs.founded_apart && theirs.blames(id)) {
            return began_empty_beside(id);
        }

        // A store that began empty has yet to say whether it makes way for this member.
        let may_make_way =
            found.kind() == Kind::Origin && began_empty(&peer.report) && theirs.is_none();
        if evidence.is_of_leader && !self.goes_on(found.kind()) && !may_make_way {
            return outvote(found, self.own_id);
        }
        found
    }

    /// Outvotes the peer if this member is of a majority. That also overturns a verdict, as when
    /// one member after the other is restored.
    pub(super) fn decide_apart(&mut self, id: MemberId) {
        let Some(mut found) = self.peers[&id].apart.clone() else {
            return;
        };
        let is_final =
            found.blames(self.own_id) && (found.founded_apart || found.kind() == Kind::History);
        if self.goes_on(found.kind()) && !is_final {
            found = outvote(found, id);
        }

        let peer = self.peer(id);
        if !found.undecided {
            peer.mismatch = None;
        }
        peer.apart = Some(found);
    }

    /// Whether this member's majority may only be between two leaders, so that it need not stop for
    /// the peer yet. The peer often causes that election: it was the leader, or has a later term.
    pub(super) fn awaits_election(&self, peer: &Peer) -> bool {
        let is_only_apart = peer.apart.is_some() && peer.mismatch.is_none();
        // A leader that has returned with other data is still named here, but names none itself.
        let lacks_leader = self.own.leader == 0 || peer.report.leader == 0;
        // A silent voter counts too, because followers hear from each other only once a second.
        let may_go_on = self.has_majority(|_, voter| voter.findings().next().is_none());

        self.surroundings.has_recent_leader && is_only_apart && lacks_leader && may_go_on
    }

    /// The advice for a tie keeps one of the two sides, and empties the other listed addresses. It
    /// must not be given while a third store runs there.
    pub(super) fn is_false_choice(&self, peer: &Peer, tie: &Mismatch) -> bool {
        let has_no_leader = self.own.leader == 0 && peer.report.leader == 0;
        self.surroundings.is_beside_used_store && tie.kind() == Kind::Origin && has_no_leader
    }

    /// Another process has taken the peer's address, so the peer is no longer a side to choose.
    pub(crate) fn forget_undecided(&mut self, id: MemberId) {
        if let Some(peer) = self.peers.get_mut(&id) {
            peer.apart.take_if(|found| found.undecided);
        }
    }

    /// A leader has this member's history, so the one that outvoted it is gone.
    pub(crate) fn end_verdicts_on_history(&mut self) {
        for peer in self.peers.values_mut() {
            peer.apart
                .take_if(|found| found.outvotes_history_of(self.own_id));
        }
    }

    /// Whether a majority of the voters shares this member's log.
    fn goes_on(&self, kind: Kind) -> bool {
        let shares_origin = |_, peer: &Peer| {
            peer.listed.answers && peer.apart.is_none() && self.has_origin_of(peer)
        };

        // A leader that is itself in dispute proves nothing about this member's log.
        let leader = self.peers.get(&MemberId(self.own.leader));
        let is_disputed =
            leader.is_some_and(|leader| other_origin(&self.own, &leader.report).is_some());
        (self.own.leader != 0 && !is_disputed)
            || (kind == Kind::Origin && self.has_majority(shares_origin))
    }

    /// Whether this member's store began empty, without this peer, a founder that has data.
    fn is_empty_beside(&self, peer: &Peer, kind: Kind) -> bool {
        // Only a restore gives a listed ID another origin, and it derives only the founders' IDs.
        let is_founder = match peer.listed.past {
            Past::HasRun => false,
            Past::AbsentFounder => true,
            Past::Absent => kind == Kind::Origin,
        };
        is_founder && began_empty(&self.own) && peer.report.started_with_data
    }

    fn has_origin_of(&self, peer: &Peer) -> bool {
        self.own.origin.is_some() && self.own.origin == peer.report.origin
    }

    fn has_leader_of(&self, peer: &Peer) -> bool {
        self.own.leader != 0 && self.own.leader == peer.report.leader
    }
}
