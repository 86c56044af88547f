//! Compares the hashes of members whose revisions are equal, and ends a mismatch that is mended.
//!
//! Promises: a difference counts only when it is seen twice in a row.

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::Kind;
use ballast_storage::mvcc::HashKv;

use super::{Ledger, Peer, outvote};
use crate::verdict::majority::right_hash;

/// How a peer's hashes have compared with this member's.
#[derive(Debug, Default)]
pub(super) struct Compared {
    state: State,
    /// The revision of the last compaction that was compared.
    compaction: i64,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Unchecked,
    Equal,
    /// The hashes have differed once.
    Suspect,
    Different,
}

/// The hashes of several members at one revision and compact revision.
#[derive(Debug)]
pub(crate) struct Hashes {
    /// What this member had applied when it began to read.
    pub(crate) log_index: u64,
    pub(crate) revision: i64,
    pub(crate) own: u32,
    pub(crate) peers: Vec<(MemberId, u32)>,
}

impl Ledger {
    /// Returns true if an equal hash has stood in for the reading of all records.
    pub(super) fn compare_compactions(&mut self, id: MemberId, compactions: &[HashKv]) -> bool {
        let hash_of = |peer: &Peer, compaction: &HashKv| {
            let theirs = peer
                .report
                .compaction
                .filter(|_| peer.revisions.are_equal())?;
            let is_comparable = theirs.hash_revision == compaction.hash_revision
                && theirs.compact_revision == compaction.compact_revision;
            is_comparable.then_some(theirs.hash)
        };
        let peer = &self.peers[&id];
        let found = compactions.iter().find_map(|compaction| {
            let is_new = compaction.hash_revision > peer.content.compaction;
            Some((compaction, hash_of(peer, compaction).filter(|_| is_new)?))
        });
        let Some((compaction, theirs)) = found else {
            return false;
        };

        let with_hash = |(id, peer): (&MemberId, &Peer)| Some((*id, hash_of(peer, compaction)?));
        let hashes = Hashes {
            log_index: self.own.log_index,
            revision: compaction.hash_revision,
            own: compaction.hash,
            peers: self.peers.iter().filter_map(with_hash).collect(),
        };
        self.peer(id).content.compaction = hashes.revision;

        if theirs != hashes.own {
            self.record_other_hash(id, theirs, &hashes);
            return false;
        }

        // An equal hash says nothing of later records, so it ends no mismatch. It can stand in for
        // the reading after the start, because the store checks the checksums that it is made of.
        let stands_in = self.has_yielded && hashes.revision >= self.start.revision;
        let state = &mut self.peer(id).content.state;
        let before = *state;
        *state = match before {
            State::Unchecked if stands_in => State::Equal,
            State::Suspect if stands_in => State::Unchecked,
            other => other,
        };
        stands_in && before == State::Unchecked
    }

    /// Takes the peer's own finding, because only a member that has just started reads all records.
    /// One from before their last agreement may be out of date, and is only a reason to look again.
    pub(super) fn adopt_content_verdict(&mut self, id: MemberId) {
        let own_id = self.own_id;
        let peer = self.peer(id);
        let Some(theirs) = peer.reported_with(own_id).cloned() else {
            return;
        };

        // A verdict that release 0.4.0 has stored may count learners, so it stops nobody else.
        let is_current = theirs.kind() == Kind::Content && theirs.log_index > peer.agreed_at;
        if is_current && (theirs.by_majority || !theirs.blames(own_id)) {
            peer.record(theirs);
        } else if peer.content.state == State::Equal {
            peer.content.state = State::Unchecked;
        }
    }

    /// The peers whose records should be read now. If one is in doubt, all are asked, because a
    /// majority decides.
    pub(crate) fn peers_to_read(&self) -> Vec<MemberId> {
        let is_comparable = |peer: &Peer| peer.revisions.are_equal() && peer.listed.answers;
        let comparable = || self.peers.iter().filter(|(_, peer)| is_comparable(peer));

        let is_in_doubt =
            |peer: &Peer| peer.content.state != State::Equal || peer.mismatch.is_some();
        if !comparable().any(|(_, peer)| is_in_doubt(peer)) {
            return Vec::new();
        }
        comparable().map(|(id, _)| *id).collect()
    }

    pub(crate) fn record_unfinished_reading(&mut self) {
        self.has_yielded = true;
    }

    /// Takes the hashes of all records. Returns true if they show a difference for the first time,
    /// which should be confirmed at once.
    pub(crate) fn record_reading(&mut self, hashes: &Hashes) -> bool {
        let mut has_new_suspect = false;
        for &(id, hash) in &hashes.peers {
            // The member may have been removed or replaced during the reading.
            let Some(peer) = self.peers.get_mut(&id).filter(|peer| peer.apart.is_none()) else {
                continue;
            };
            if hash != hashes.own {
                self.record_other_hash(id, hash, hashes);
                has_new_suspect |= self.peers[&id].content.state == State::Suspect;
            } else if peer.revisions.are_equal() {
                (peer.content.state, peer.agreed_at) = (State::Equal, hashes.log_index);
                peer.end_mismatch(hashes.log_index);
            }
        }

        // A rebuilt member need not wait for a peer that is down, if a majority vouches for it.
        if self.hash_of_majority(hashes) == Some(hashes.own) {
            let own_id = self.own_id;
            for peer in self.peers.values_mut() {
                let is_refuted = |known: &mut Mismatch| known.is_outvoted() && known.blames(own_id);
                if peer.mismatch.take_if(is_refuted).is_some() {
                    peer.agreed_at = hashes.log_index;
                }
            }
        }
        has_new_suspect
    }

    fn hash_of_majority(&self, hashes: &Hashes) -> Option<u32> {
        let mut votes = hashes.peers.clone();
        votes.retain(|(id, _)| self.peers.get(id).is_some_and(|peer| peer.listed.is_voter));
        votes.extend(self.is_voter.then_some((self.own_id, hashes.own)));
        right_hash(&votes, self.voters())
    }

    fn record_other_hash(&mut self, id: MemberId, theirs: u32, hashes: &Hashes) {
        let state = &mut self.peer(id).content.state;
        if matches!(state, State::Unchecked | State::Equal) {
            *state = State::Suspect;
            return;
        }
        *state = State::Different;

        let mut found = self.finding(id, Kind::Content, hashes.log_index, [hashes.revision; 2]);
        let right = self.hash_of_majority(hashes);
        if right == Some(hashes.own) {
            found = outvote(found, id);
        } else if right == Some(theirs) {
            found = outvote(found, self.own_id);
        }
        self.peer(id).record(found);
    }
}

impl Peer {
    /// The first verdict stands. Revisions that have differed and met again keep their kind,
    /// because each side may have writes of its own.
    fn record(&mut self, found: Mismatch) {
        match &self.mismatch {
            None => self.mismatch = Some(found),
            Some(known) if known.undecided && !found.undecided => {
                let kind = known.kind;
                self.mismatch = Some(Mismatch { kind, ..found });
            }
            Some(_) => {}
        }
    }

    /// A difference in content that was found after the reading began stays.
    fn end_mismatch(&mut self, read_at: u64) {
        self.mismatch
            .take_if(|known| known.is_about_writes() || known.log_index <= read_at);
    }
}
