//! Reads the verdicts that members publish, for members, tools and the operator alike.
//!
//! Not here: reaching a verdict, which only members do (`server/src/verdict`), and its wording
//! (`ballast_text::mismatch`).

use std::cmp::Reverse;
use std::collections::BTreeMap;

use crate::MemberId;
use crate::ballast::v1::Mismatch;
use crate::ballast::v1::mismatch::{Kind, Side};

/// What a mismatch says of one of its two members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    /// Neither member has a majority.
    Tied,
    Outvoted,
    OfMajority,
    /// It lacks writes of the other, whatever a majority says. Its store began empty beside a
    /// founder with data, or release 0.4.0 has stored a verdict against the lower revision.
    Lower,
    Higher,
}

impl Mismatch {
    /// None if the member is on neither side.
    pub fn standing_of(&self, member: MemberId) -> Option<Standing> {
        self.peer_of(member)?;
        Some(match (self.blames(member), self.is_outvoted()) {
            _ if self.undecided => Standing::Tied,
            (true, true) => Standing::Outvoted,
            (false, true) => Standing::OfMajority,
            (true, false) => Standing::Lower,
            (false, false) => Standing::Higher,
        })
    }

    /// The wrong member, and the other.
    pub fn members(&self) -> (MemberId, MemberId) {
        let id = |side: &Option<Side>| MemberId(side.as_ref().map_or(0, |side| side.member_id));
        (id(&self.wrong), id(&self.other))
    }

    /// The member that `member` has this mismatch with. None if it is on neither side.
    pub fn peer_of(&self, member: MemberId) -> Option<MemberId> {
        match self.members() {
            (one, peer) | (peer, one) if one == member => Some(peer),
            _ => None,
        }
    }

    /// Whether the verdict is that this member's data is wrong.
    pub fn blames(&self, member: MemberId) -> bool {
        !self.undecided && self.members().0 == member
    }

    /// Whether the data of the member that reports this mismatch is wrong, or may be.
    pub fn doubts(&self, reporter: MemberId) -> bool {
        self.undecided || self.blames(reporter)
    }

    /// Whether a majority has decided against the wrong side. A verdict that release 0.4.0 has
    /// stored rests on votes only where the content alone differs.
    pub fn is_outvoted(&self) -> bool {
        !self.undecided && (self.by_majority || !self.is_about_writes())
    }

    /// Whether a majority has decided against the history of `member`.
    pub fn outvotes_history_of(&self, member: MemberId) -> bool {
        self.kind() == Kind::History && self.standing_of(member) == Some(Standing::Outvoted)
    }

    /// Whether one member may hold writes that the other lacks. Other content is only damage.
    pub fn is_about_writes(&self) -> bool {
        self.kind() != Kind::Content
    }

    /// Whether the two members share no log.
    pub fn is_apart(&self) -> bool {
        self.founded_apart || matches!(self.kind(), Kind::Origin | Kind::History)
    }

    /// Ranks a cause above its effects: another origin or history also gives other revisions.
    pub fn depth(&self) -> u8 {
        match self.kind() {
            Kind::Content => 0,
            Kind::Revision => 1,
            Kind::History => 2,
            Kind::Origin => 3,
        }
    }
}

/// The mismatches that several members report. For each pair, the one that says most prevails.
pub fn distinct<'a>(reported: impl IntoIterator<Item = &'a Mismatch>) -> Vec<&'a Mismatch> {
    let rank = |found: &Mismatch| {
        let verdict = (!found.undecided, found.founded_apart, found.by_majority);
        (verdict, found.depth(), Reverse(found.log_index))
    };

    let mut by_pair = BTreeMap::new();
    for mismatch in reported {
        let (one, other) = mismatch.members();
        let pair = (one.min(other), one.max(other));
        let known = by_pair.entry(pair).or_insert(mismatch);
        if rank(mismatch) > rank(known) {
            *known = mismatch;
        }
    }
    by_pair.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn found(log_index: u64, wrong: u64, other: u64) -> Mismatch {
        let side = |member_id| Side {
            member_id,
            ..Side::default()
        };
        Mismatch {
            log_index,
            wrong: Some(side(wrong)),
            other: Some(side(other)),
            ..Mismatch::default()
        }
    }

    #[test]
    fn each_pair_is_listed_once_with_its_first_decision() {
        let undecided = Mismatch {
            undecided: true,
            ..found(3, 1, 2)
        };
        let reported = [found(9, 1, 2), undecided, found(7, 2, 1), found(8, 1, 3)];
        assert_eq!(distinct(&reported), [&reported[2], &reported[3]]);
    }
}
