//! Decides from the peers' reports and hashes whether their data differs from this member's.
//!
//! | what differs | the wrong side |
//! |---|---|
//! | the revision at one log index | the lower one, even a majority: it has lost writes |
//! | only the hash | a member that differs from a majority of all members, or none |
//!
//! Promises: a difference counts only when it is seen twice in a row. The first decision about two
//! members stands, and both adopt it, until they have the same revisions and the same records.
//!
//! Not here: time, the network and the disk (`mutual.rs`).

#[cfg(test)]
mod tests;

use std::cmp::Ordering;
use std::collections::BTreeMap;

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::{Kind, Side};
use ballast_api::ballastpeerpb::DataReport;
use ballast_api::etcdserverpb::HashKvResponse;
use ballast_storage::mvcc::HashKv;
use ballast_text::mismatch::{prevails, sides};

use super::{Verdict, compare_hashes};
use crate::consensus::raft::revisions::{Point, Revisions};
use crate::request::mismatches::blames;

/// What this member has found out about each peer since its start.
#[derive(Debug)]
pub(super) struct Ledger {
    own_id: MemberId,
    /// The records up to here come from the disk or from a snapshot, and not from this process.
    revision_at_start: i64,
    /// No finding from this log index or before is about the data that this member has now.
    replaced_at: u64,
    /// A reading has not finished. Where compactions are frequent, none ever may.
    has_yielded: bool,
    peers: BTreeMap<MemberId, Peer>,
}

#[derive(Debug, Default)]
struct Peer {
    keys: u64,
    /// A point of the peer that this member has yet to reach.
    ahead: Option<Point>,
    /// How this member's revision last compared with the peer's.
    revisions: Option<Ordering>,
    content: Content,
    /// The hash of the peer's latest compaction, and the revision of the last that was compared.
    compaction: Option<HashKvResponse>,
    compared_compaction: i64,
    /// The members that the peer itself has found to be right, where it is wrong.
    blamed_by: Vec<MemberId>,
    /// The log index at which the two last had the same records.
    agreed_at: u64,
    mismatch: Option<Mismatch>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Content {
    #[default]
    Unchecked,
    Equal,
    /// The hashes have differed once.
    Suspect,
    Different,
}

/// This member's data at its start.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Start {
    pub(super) revision: i64,
    /// The log index of the snapshot that last replaced it, or 0.
    pub(super) replaced_at: u64,
}

/// This member at the moment of a comparison.
#[derive(Clone, Copy, Debug)]
pub(super) struct Own {
    pub(super) log_index: u64,
    pub(super) keys: u64,
}

/// The hashes of several members at one revision and compact revision.
#[derive(Debug)]
pub(super) struct Hashes {
    pub(super) revision: i64,
    pub(super) own: u32,
    pub(super) peers: Vec<(MemberId, u32)>,
}

impl Ledger {
    /// `stored` are the mismatches that were known before the start.
    pub(super) fn new(own_id: MemberId, start: Start, mut stored: Vec<Mismatch>) -> Self {
        stored.retain(|mismatch| mismatch.log_index > start.replaced_at);
        let with_peer = |mismatch: Mismatch| {
            let id = peer_in(&mismatch, own_id)?;
            let peer = Peer {
                mismatch: Some(mismatch),
                ..Peer::default()
            };
            Some((id, peer))
        };
        Self {
            own_id,
            revision_at_start: start.revision,
            replaced_at: start.replaced_at,
            has_yielded: false,
            peers: stored.into_iter().filter_map(with_peer).collect(),
        }
    }

    /// Takes the current list of the other members. A removal ends the mismatch with that member.
    pub(super) fn set_peers(&mut self, ids: &[MemberId]) {
        self.peers.retain(|id, _| ids.contains(id));
        for id in ids {
            let peer = self.peers.entry(*id).or_default();
            peer.agreed_at = peer.agreed_at.max(self.replaced_at);
        }
    }

    /// Those that blame this member come first. The sides have no names.
    pub(super) fn mismatches(&self) -> Vec<Mismatch> {
        let known = self.peers.values().filter_map(|peer| peer.mismatch.clone());
        let mut known: Vec<_> = known.collect();
        known.sort_by_key(|mismatch| !blames(mismatch, self.own_id));
        known
    }

    /// Takes a peer's reply to a probe. `compactions` are this member's latest.
    pub(super) fn record_report(
        &mut self,
        id: MemberId,
        report: &DataReport,
        own: Own,
        revisions: &Revisions,
        compactions: &[HashKv],
    ) {
        let own_id = self.own_id;
        let Some(peer) = self.peers.get_mut(&id) else {
            return;
        };
        (peer.keys, peer.compaction) = (report.keys, report.compaction);

        let theirs = || report.mismatches.iter().flat_map(|all| &all.mismatches);
        let blaming = theirs().filter(|mismatch| blames(mismatch, id));
        peer.blamed_by = blaming
            .filter_map(|mismatch| peer_in(mismatch, id))
            .collect();
        if let Some(theirs) = theirs().find(|theirs| peer_in(theirs, id) == Some(own_id)) {
            peer.adopt(theirs);
        }

        // Under writes a peer's latest point may always be ahead, so one waits for this member.
        let latest = Point {
            index: report.log_index,
            revision: report.revision,
        };
        let reached = peer.ahead.take_if(|point| point.index <= own.log_index);
        for point in reached.into_iter().chain([latest]) {
            if !self.compare_revisions(id, point, own, revisions) && point.index > own.log_index {
                self.peer(id).ahead.get_or_insert(point);
            }
        }

        self.compare_compactions(id, own, compactions);
    }

    /// Takes the report of a restored founder that waits for this member under another cluster ID.
    pub(super) fn record_founder_apart(
        &mut self,
        id: MemberId,
        report: &DataReport,
        own: Own,
        revisions: &Revisions,
    ) {
        self.record_report(id, report, own, revisions, &[]);
        if let Some(mismatch) = self
            .peers
            .get_mut(&id)
            .and_then(|peer| peer.mismatch.as_mut())
        {
            mismatch.founded_apart = true;
        }
    }

    /// Returns false if this member cannot tell what its revision was at that point.
    fn compare_revisions(
        &mut self,
        id: MemberId,
        theirs: Point,
        own: Own,
        revisions: &Revisions,
    ) -> bool {
        let Some(possible) = revisions.at(theirs.index) else {
            return false;
        };
        let nearest = theirs.revision.max(*possible.start()).min(*possible.end());
        let order = nearest.cmp(&theirs.revision);
        if order.is_eq() && possible.start() != possible.end() {
            return false;
        }

        let (own_side, has_overtaken) = (
            side(self.own_id, nearest, own.keys),
            self.has_wrong_side_overtaken(id, order),
        );
        let peer = self.peer(id);
        let is_confirmed = peer.revisions.replace(order) == Some(order);
        if order.is_ne() && is_confirmed && !has_overtaken {
            let their_side = side(id, theirs.revision, peer.keys);
            let (lower, higher) = match order {
                Ordering::Less => (own_side, their_side),
                _ => (their_side, own_side),
            };
            peer.record(Mismatch {
                kind: Kind::Revision.into(),
                log_index: theirs.index,
                wrong: Some(lower),
                other: Some(higher),
                ..Mismatch::default()
            });
        }
        true
    }

    /// Whether the higher of the two is known to be wrong, so that its revision proves nothing. A
    /// member that joins the right side later has no earlier finding that would say so. The lower
    /// one decides, because it knows whose side it is on.
    fn has_wrong_side_overtaken(&self, id: MemberId, order: Ordering) -> bool {
        let is_own_side =
            |right: &MemberId| self.peers.get(right).is_some_and(Peer::has_equal_revisions);
        let blames_this_member = |peer: &Peer| {
            (peer.mismatch.as_ref()).is_some_and(|mismatch| blames(mismatch, self.own_id))
        };
        match order {
            Ordering::Less => self.peers[&id].blamed_by.iter().any(is_own_side),
            Ordering::Greater => self.peers.values().any(blames_this_member),
            Ordering::Equal => false,
        }
    }

    fn compare_compactions(&mut self, id: MemberId, own: Own, compactions: &[HashKv]) {
        let hash_of = |peer: &Peer, compaction: &HashKv| {
            let theirs = peer.compaction.filter(|_| peer.has_equal_revisions())?;
            let is_comparable = theirs.hash_revision == compaction.hash_revision
                && theirs.compact_revision == compaction.compact_revision;
            is_comparable.then_some(theirs.hash)
        };
        let peer = &self.peers[&id];
        let found = compactions.iter().find_map(|compaction| {
            let is_new = compaction.hash_revision > peer.compared_compaction;
            Some((compaction, hash_of(peer, compaction).filter(|_| is_new)?))
        });
        let Some((compaction, theirs)) = found else {
            return;
        };

        let with_hash = |(id, peer): (&MemberId, &Peer)| Some((*id, hash_of(peer, compaction)?));
        let hashes = Hashes {
            revision: compaction.hash_revision,
            own: compaction.hash,
            peers: self.peers.iter().filter_map(with_hash).collect(),
        };
        self.peer(id).compared_compaction = hashes.revision;

        if theirs != hashes.own {
            return self.record_other_hash(id, &hashes, own);
        }

        // An equal hash says nothing of later records, so it ends no mismatch. It can stand in for
        // the reading after the start, because the store checks the checksums that it is made of.
        let stands_in = self.has_yielded && hashes.revision >= self.revision_at_start;
        let content = &mut self.peer(id).content;
        match content {
            Content::Unchecked if stands_in => *content = Content::Equal,
            Content::Suspect if stands_in => *content = Content::Unchecked,
            _ => {}
        }
    }

    /// The peers whose records should be read now, among those that `answer`. If one is in doubt,
    /// all are asked, because a majority decides.
    pub(super) fn peers_to_read(&self, answers: impl Fn(MemberId) -> bool) -> Vec<MemberId> {
        let comparable = self.peers.iter();
        let comparable =
            comparable.filter(|(id, peer)| peer.has_equal_revisions() && answers(**id));
        let comparable: Vec<_> = comparable.collect();

        let is_in_doubt = |peer: &Peer| peer.content != Content::Equal || peer.mismatch.is_some();
        if !comparable.iter().any(|(_, peer)| is_in_doubt(peer)) {
            return Vec::new();
        }
        comparable.into_iter().map(|(id, _)| *id).collect()
    }

    pub(super) fn record_unfinished_reading(&mut self) {
        self.has_yielded = true;
    }

    /// Takes the hashes of all records. Returns true if they show a difference for the first time,
    /// which should be confirmed at once.
    pub(super) fn record_reading(&mut self, hashes: &Hashes, own: Own) -> bool {
        let mut has_new_suspect = false;
        for &(id, hash) in &hashes.peers {
            // The member may have been removed during the reading.
            let Some(peer) = self.peers.get_mut(&id) else {
                continue;
            };
            if hash != hashes.own {
                self.record_other_hash(id, hashes, own);
                has_new_suspect |= self.peers[&id].content == Content::Suspect;
            } else if peer.has_equal_revisions() {
                peer.agree(own.log_index);
            }
        }

        // A rebuilt member need not wait for a peer that is down, if a majority vouches for it.
        let agreeing = hashes.peers.iter().filter(|(_, hash)| *hash == hashes.own);
        if 2 * (1 + agreeing.count()) > self.members() {
            let own_id = self.own_id;
            for peer in self.peers.values_mut() {
                let is_outvoted = |mismatch: &mut Mismatch| {
                    mismatch.kind() == Kind::Content && blames(mismatch, own_id)
                };
                if peer.mismatch.take_if(is_outvoted).is_some() {
                    peer.agreed_at = own.log_index;
                }
            }
        }
        has_new_suspect
    }

    fn record_other_hash(&mut self, id: MemberId, hashes: &Hashes, own: Own) {
        let all = [&[(self.own_id, hashes.own)], &hashes.peers[..]].concat();
        let outvoted = match compare_hashes(&all, self.members()) {
            Verdict::Corrupt(ids) => ids,
            Verdict::Equal | Verdict::Undecided => Vec::new(),
        };
        let own_id = self.own_id;

        let peer = self.peer(id);
        if matches!(peer.content, Content::Unchecked | Content::Equal) {
            peer.content = Content::Suspect;
            return;
        }
        peer.content = Content::Different;

        let mut sides = [
            side(own_id, hashes.revision, own.keys),
            side(id, hashes.revision, peer.keys),
        ];
        let is_outvoted = |side: &Side| outvoted.contains(&MemberId(side.member_id));
        sides.sort_by_key(|side| (!is_outvoted(side), side.member_id));
        let [wrong, other] = sides;
        peer.record(Mismatch {
            kind: Kind::Content.into(),
            log_index: own.log_index,
            undecided: is_outvoted(&wrong) == is_outvoted(&other),
            wrong: Some(wrong),
            other: Some(other),
            founded_apart: false,
        });
    }

    fn members(&self) -> usize {
        self.peers.len() + 1
    }

    fn peer(&mut self, id: MemberId) -> &mut Peer {
        self.peers.entry(id).or_default()
    }
}

impl Peer {
    fn has_equal_revisions(&self) -> bool {
        self.revisions == Some(Ordering::Equal)
    }

    fn record(&mut self, found: Mismatch) {
        let known = self.mismatch.as_ref();
        if known.is_none_or(|known| prevails(&found, known)) {
            self.mismatch = Some(found);
        }
    }

    /// Takes the peer's own finding. One from before their last agreement may be out of date, and
    /// is only a reason to look again.
    fn adopt(&mut self, theirs: &Mismatch) {
        if theirs.log_index > self.agreed_at {
            self.record(theirs.clone());
        } else if self.content == Content::Equal {
            self.content = Content::Unchecked;
        }
    }

    fn agree(&mut self, log_index: u64) {
        (self.content, self.agreed_at) = (Content::Equal, log_index);
        // A finding from after the reading began stays.
        self.mismatch.take_if(|known| known.log_index <= log_index);
    }
}

/// The member that `member` has this mismatch with. None if it is on neither side.
fn peer_in(mismatch: &Mismatch, member: MemberId) -> Option<MemberId> {
    let (wrong, other) = sides(mismatch);
    match (MemberId(wrong.member_id), MemberId(other.member_id)) {
        (one, peer) | (peer, one) if one == member => Some(peer),
        _ => None,
    }
}

fn side(id: MemberId, revision: i64, keys: u64) -> Side {
    Side {
        member_id: id.0,
        name: String::new(),
        revision,
        keys,
    }
}
