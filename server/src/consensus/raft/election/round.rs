//! Keeps this member's latest round of pre-votes, and decides who gives way when two rounds cross.
//!
//! Two members that stand at once split the vote, which on slow disks costs seconds.

use std::collections::BTreeSet;

use ballast_api::MemberId;

#[derive(Debug, Default)]
pub(crate) struct Round {
    pub(super) unanswered: BTreeSet<MemberId>,
    pub(super) has_given_way: bool,
}

impl Round {
    /// Whether a candidate, whose log is at least as long as this member's, may have its pre-vote.
    /// If their requests cross, the longer log wins, and then the lower id.
    pub(super) fn gives_way(
        &mut self,
        own_id: MemberId,
        candidate: MemberId,
        has_longer_log: bool,
    ) -> bool {
        if !self.unanswered.contains(&candidate) {
            return true;
        }
        let wins = has_longer_log || candidate < own_id;
        self.has_given_way |= wins;
        wins
    }
}
