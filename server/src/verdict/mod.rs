//! Decides whether a member's data is right, and what follows for that member.
//!
//! ```text
//! evidence                              compared in                     result
//! how two members began                 origins.rs     --+
//! a peer's entries and votes            histories.rs   --+- ledger/ --> Verdict
//! the revision at a log index           revisions.rs   --+
//! hashes at one revision                majority.rs    --+
//! ```
//!
//! The guards refuse a message at once if its sender has another origin or history. The ledger
//! takes those refusals and the peers' reports, and finds out which side has a majority. Its
//! [`Verdict`] says what this member may still do; `snapshots.rs` adds whose data may replace its
//! own. `tests/` has the rules as tables of cases.
//!
//! Promises: nothing here reads a clock, takes a lock, logs, or uses the network or the disk. Only
//! evidence sets a peer apart: one of which too little is known shares the log, and so does a
//! damaged one, whose hashes or revisions differ.
//!
//! Not here: gathering evidence and carrying out the verdict (`consensus/raft/guards`,
//! `jobs/corruption_check`), and reading other members' verdicts (`server/api/src/verdict.rs`).

pub(crate) mod histories;
pub(crate) mod ledger;
pub(crate) mod majority;
pub(crate) mod origins;
pub(crate) mod revisions;
pub(crate) mod snapshots;
#[cfg(test)]
mod tests;

use ballast_api::MemberId;
use ballast_api::ballast::v1::{Mismatch, Mismatches};

/// What one member concludes about its own data and its peers'.
#[derive(Clone, Debug)]
pub(crate) struct Verdict {
    own_id: MemberId,
    restriction: Restriction,
    /// One for each peer that differs. Those for which this member withholds keys come first.
    pub(crate) mismatches: Vec<Mismatch>,
    /// See `outvotes` in peer.proto.
    pub(crate) outvoted_processes: Vec<u64>,
}

/// What a member must no longer do. Each restriction includes those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Restriction {
    None,
    /// Its data is in doubt, or lacks writes. It serves no keys.
    NoKeys,
    /// It is outvoted. It does not lead either.
    NoLead,
    /// Its history is outvoted. It neither votes nor appends.
    NoPart,
}

/// Why this member turns down a peer's message, or sends it none.
#[derive(Debug)]
pub(crate) struct Refused(pub(crate) String);

impl Verdict {
    /// A verdict that restricts nothing: the one before any evidence, or what a member that does
    /// not run has stored.
    pub(crate) fn new(own_id: MemberId, mismatches: Vec<Mismatch>) -> Self {
        Self {
            own_id,
            restriction: Restriction::None,
            mismatches,
            outvoted_processes: Vec::new(),
        }
    }

    pub(crate) fn serves_keys(&self) -> bool {
        self.restriction < Restriction::NoKeys
    }

    pub(crate) fn may_lead(&self) -> bool {
        self.restriction < Restriction::NoLead
    }

    /// Fails while this member must exchange no vote, entry or request with any peer.
    pub(crate) fn admit_peers(&self) -> Result<(), Refused> {
        if self.restriction == Restriction::NoPart {
            return Err(Refused("its history is outvoted".to_owned()));
        }
        Ok(())
    }

    /// Fails if the peer's history is outvoted, so that it gets no vote and no read index, and its
    /// hashes do not count. It still gets entries, because it learns of the conflict from those.
    pub(crate) fn admit_history_of(&self, peer: MemberId) -> Result<(), Refused> {
        if (self.mismatches.iter()).any(|found| found.outvotes_history_of(peer)) {
            return Err(Refused(histories::DIFFERENT.to_owned()));
        }
        Ok(())
    }

    /// The mismatch that may keep this member from becoming ready. One does not if only the peer is
    /// outvoted, or if the members merely warn.
    pub(crate) fn holding_up_start(&self) -> Option<&Mismatch> {
        self.mismatches.iter().find(|found| {
            found.blames(self.own_id) || (found.is_about_writes() && !found.is_outvoted())
        })
    }

    /// The log index that this member had applied when its history was outvoted, if it is.
    pub(crate) fn history_outvoted_at(&self) -> Option<u64> {
        let verdicts =
            (self.mismatches.iter()).filter(|found| found.outvotes_history_of(self.own_id));
        verdicts.map(|found| found.log_index).max()
    }

    pub(crate) fn blames(&self, member: MemberId) -> bool {
        self.mismatches.iter().any(|found| found.blames(member))
    }

    /// The peers whose data is right where this member's is wrong.
    pub(crate) fn right_peers(&self) -> Vec<MemberId> {
        self.peers_where(|found| found.blames(self.own_id))
    }

    /// The peers that share no log with this member, and so are of no use for a quorum.
    pub(crate) fn peers_apart(&self) -> Vec<MemberId> {
        self.peers_where(Mismatch::is_apart)
    }

    fn peers_where(&self, holds: impl Fn(&Mismatch) -> bool) -> Vec<MemberId> {
        let chosen = self.mismatches.iter().filter(|found| holds(found));
        let peers = chosen.filter_map(|found| found.peer_of(self.own_id));
        peers.collect()
    }

    /// What this member tells its peers and its clients.
    pub(crate) fn published(&self) -> Mismatches {
        Mismatches {
            mismatches: self.mismatches.clone(),
            stopped: !self.serves_keys(),
            ..Mismatches::default()
        }
    }
}
