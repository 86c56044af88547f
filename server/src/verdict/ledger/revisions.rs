//! Compares the revisions that two members have after the same log entry.
//!
//! Promises: a difference counts only when it is seen twice in a row. Which revision is higher
//! decides nothing.

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::Kind;

use super::{Ledger, Past, Peer, blame, outvote};
use crate::verdict::majority::is_majority;
use crate::verdict::revisions::{Point, Revisions};

/// The other voters have until a difference has been seen this often to confirm their agreement.
const SIGHTINGS_WITHOUT_MAJORITY_MAX: u32 = 6;

/// How the revisions of one process of a peer have compared with this member's.
#[derive(Debug, Default)]
pub(super) struct Compared {
    /// A point of the peer that this member has yet to reach.
    ahead: Option<Point>,
    latest: Outcome,
}

#[derive(Clone, Copy, Debug, Default)]
enum Outcome {
    #[default]
    Unknown,
    Equal {
        index: u64,
    },
    Different {
        since: u64,
        sightings: u32,
    },
}

impl Compared {
    pub(super) fn are_equal(&self) -> bool {
        matches!(self.latest, Outcome::Equal { .. })
    }

    fn differ(&self) -> bool {
        matches!(self.latest, Outcome::Different { sightings: 2.., .. })
    }
}

impl Ledger {
    pub(super) fn compare_revisions(&mut self, id: MemberId, revisions: &Revisions) {
        let own_index = self.own.log_index;
        let peer = self.peer(id);

        // An unused member has yet to get the data. One that has run here and is back at the first
        // entry was emptied or restored, which other guards see to.
        let is_compared = peer.report.started_with_data && peer.listed.past != Past::HasRun;
        if peer.report.log_index <= 1 && !is_compared {
            return;
        }

        // Under writes a peer's latest point may always be ahead, so one waits for this member.
        let latest = Point::of(&peer.report);
        let reached = peer
            .revisions
            .ahead
            .take_if(|point| point.index <= own_index);
        for point in reached.into_iter().chain([latest]) {
            if !self.compare_point(id, point, revisions) && point.index > own_index {
                self.peer(id).revisions.ahead.get_or_insert(point);
            }
        }
    }

    /// Returns false if this member cannot tell what its revision was at that point.
    fn compare_point(&mut self, id: MemberId, theirs: Point, revisions: &Revisions) -> bool {
        let differing = revisions.instead_of(theirs);
        let is_exact = (revisions.at(theirs.index)).is_some_and(|own| own.start() == own.end());
        if differing.is_none() && !is_exact {
            return false;
        }

        let nearest = differing.unwrap_or(theirs.revision);
        let found = self.finding(id, Kind::Revision, theirs.index, [nearest, theirs.revision]);
        let since = theirs.index.min(self.own.log_index);
        let peer = self.peer(id);
        peer.revisions.latest = match peer.revisions.latest {
            _ if differing.is_none() => Outcome::Equal {
                index: theirs.index,
            },
            Outcome::Different { since, sightings } => Outcome::Different {
                since,
                sightings: sightings.saturating_add(1),
            },
            _ => Outcome::Different {
                since,
                sightings: 1,
            },
        };

        // Other content soon gives other revisions too, and the verdict on it stands.
        let says_less = |known: &Mismatch| known.undecided && known.kind() == Kind::Content;
        if peer.revisions.differ() && peer.mismatch.as_ref().is_none_or(says_less) {
            peer.mismatch = Some(found);
        }
        true
    }

    pub(super) fn decide_revisions(&mut self, id: MemberId) {
        let peer = &self.peers[&id];
        if peer.apart.is_some() {
            return;
        }

        let verdict = if self.outvotes(peer) {
            let undecided = peer.mismatch.clone().filter(|found| found.undecided);
            undecided.map(|found| outvote(found, id))
        } else {
            self.verdict_of_peer(id, peer)
        };
        if verdict.is_some() {
            self.peer(id).mismatch = verdict;
        }
    }

    /// What a member without a majority learns from the peer.
    fn verdict_of_peer(&self, id: MemberId, peer: &Peer) -> Option<Mismatch> {
        let known = peer.mismatch.as_ref();
        if known.is_some_and(|known| known.blames(self.own_id)) {
            return None;
        }

        // A member that is far behind cannot see the difference itself.
        if peer.report.outvotes.contains(&self.own.process) {
            let mut theirs = peer.reported_with(self.own_id)?.clone();
            theirs.log_index = theirs.log_index.max(self.start.replaced_at + 1);
            return Some(outvote(theirs, self.own_id));
        }
        if known.is_some_and(|known| !known.undecided) {
            return None;
        }

        // The verdicts that release 0.4.0 has stored blame the lower revision, and outlast the
        // upgrade. One counts if it is a majority's word, or a member's own against itself.
        let older_verdict = |peer: &Peer, wrong: MemberId| {
            let theirs = peer.reported_with(self.own_id)?;
            let is_older = theirs.kind() == Kind::Revision && !theirs.by_majority;
            let is_current = theirs.log_index > peer.agreed_at && !peer.revisions.are_equal();
            (is_older && is_current && theirs.blames(wrong)).then(|| theirs.clone())
        };
        let accusers = self.count_voters(|_, peer| older_verdict(peer, self.own_id).is_some());
        if is_majority(accusers, self.voters()) {
            let theirs = older_verdict(peer, self.own_id)?;
            return Some(outvote(theirs, self.own_id));
        }
        older_verdict(peer, id).or_else(|| self.verdict_of_own_side(id, peer))
    }

    /// A member that has joined later takes over the verdict of those that it agrees with.
    fn verdict_of_own_side(&self, id: MemberId, peer: &Peer) -> Option<Mismatch> {
        let is_own_side = |right: MemberId| self.peers.get(&right).is_some_and(Peer::agrees);
        let mut verdicts = peer.own_blame(id);
        let theirs = verdicts.find(|theirs| theirs.peer_of(id).is_some_and(is_own_side))?;

        let found = peer
            .mismatch
            .clone()
            .filter(|found| found.kind() == theirs.kind())?;
        Some(Mismatch {
            by_majority: theirs.by_majority,
            ..blame(found, id)
        })
    }

    /// Whether a majority has had this member's revision since the peer has had another. An earlier
    /// agreement would count for both.
    pub(super) fn outvotes(&self, peer: &Peer) -> bool {
        let Outcome::Different {
            since,
            sightings: 2..,
        } = peer.revisions.latest
        else {
            return false;
        };
        let confirms = |id, voter: &Peer| {
            matches!(voter.revisions.latest, Outcome::Equal { index } if index >= since)
                && voter.agrees()
                && voter.own_blame(id).next().is_none()
        };
        !self.is_blamed() && self.has_majority(confirms)
    }

    /// Whether the next probes are likely to outvote the peer, so that nothing need stop meanwhile.
    pub(super) fn expects_majority(&self, peer: &Peer) -> bool {
        let is_recent = matches!(
            peer.revisions.latest,
            Outcome::Different {
                sightings: ..=SIGHTINGS_WITHOUT_MAJORITY_MAX,
                ..
            }
        );
        is_recent && self.has_majority(|_, voter| voter.listed.answers && voter.agrees())
    }

    /// Whether the peer has this member's revisions. None until that is known.
    pub(crate) fn agrees_with(&self, id: MemberId) -> Option<bool> {
        match self.peers.get(&id) {
            Some(peer) if peer.findings().next().is_none() => peer.agrees().then_some(true),
            _ => Some(false),
        }
    }
}
