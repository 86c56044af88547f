//! Says whose data can be relied on, by the mismatches that the members report.
//!
//! What the operator does about a mismatch is in the planner.

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::{Kind, Side};
use ballast_text::mismatch::{distinct, latest};

use super::{Slot, View};
use crate::crd::{MemberStatus, Standing};

fn id_of(side: Option<&Side>) -> Option<MemberId> {
    side.map(|side| MemberId(side.member_id))
}

/// Whether this side is the slot's member.
fn is_side(slot: &Slot, side: Option<&Side>) -> bool {
    member_id(slot).is_some_and(|id| id_of(side) == Some(id))
}

fn member_id(slot: &Slot) -> Option<MemberId> {
    let listed = slot.member.as_ref().map(|member| member.id);
    listed.or(slot.marked_id())
}

impl View {
    /// The mismatches between the store's members, with each pair once. One end's report is enough,
    /// because the other end may be down.
    pub fn mismatches(&self) -> Vec<&Mismatch> {
        // A member may go on reporting a mismatch for a moment after its peer was removed.
        let is_listed = |side: Option<&Side>| match (&self.group, id_of(side)) {
            (Some(group), Some(id)) => group.member(id).is_some(),
            (_, id) => id.is_some(),
        };

        let reports = self.slots.values().filter_map(Slot::report);
        let reported = reports
            .filter(|report| !report.mismatches.is_empty())
            .filter(|report| self.is_our_cluster(report.cluster_id))
            .flat_map(|report| &report.mismatches);
        distinct(reported.filter(|mismatch| {
            is_listed(mismatch.wrong.as_ref()) && is_listed(mismatch.other.as_ref())
        }))
    }

    /// The mismatches in which one side may hold writes that the other lacks.
    fn mismatches_of_writes(&self) -> impl Iterator<Item = &Mismatch> {
        (self.mismatches().into_iter()).filter(|mismatch| mismatch.kind() != Kind::Content)
    }

    /// Whether some members may lack writes that others have. Those others may hold the only copy,
    /// so no member may then be removed unless a person asks for it.
    pub fn writes_differ(&self) -> bool {
        self.mismatches_of_writes().next().is_some() || self.only_copies().next().is_some()
    }

    /// Whether some members are known to lack writes, whatever a majority says. That is so if a
    /// founder with data comes late, and by a verdict that release 0.4.0 has stored with the data.
    pub fn has_lower_side(&self) -> bool {
        (self.mismatches_of_writes()).any(|mismatch| !mismatch.undecided && !mismatch.by_majority)
    }

    /// Whether two members hold different data, and nothing says that either is wrong.
    pub fn has_undecided_mismatch(&self) -> bool {
        let mismatches = self.mismatches();
        !mismatches.is_empty() && mismatches.iter().all(|mismatch| mismatch.undecided)
    }

    /// The side of a mismatch that the slot's member is on. An undecided mismatch has no sides, and
    /// the members of a majority have no standing.
    pub fn standing(&self, slot: &Slot) -> Option<Standing> {
        let decided = (self.mismatches().into_iter()).filter(|mismatch| !mismatch.undecided);
        let standings = decided.filter_map(|mismatch| {
            let is_wrong = is_side(slot, mismatch.wrong.as_ref());
            if mismatch.is_outvoted() {
                is_wrong.then_some(Standing::Outvoted)
            } else if is_wrong {
                Some(Standing::Lower)
            } else {
                is_side(slot, mismatch.other.as_ref()).then_some(Standing::Higher)
            }
        });

        (standings.min()).or_else(|| self.recorded(slot)?.mismatch)
    }

    /// Whether the member may hold the only copy of some writes, and no majority agrees with it.
    /// Its revision says nothing about that.
    pub fn may_hold_only_copy(&self, slot: &Slot) -> bool {
        let is_of_majority = || {
            (self.mismatches_of_writes())
                .any(|mismatch| mismatch.is_outvoted() && is_side(slot, mismatch.other.as_ref()))
        };
        let is_reported = self.mismatches_of_writes().any(|mismatch| {
            let is_wrong = is_side(slot, mismatch.wrong.as_ref());
            if mismatch.undecided {
                (is_wrong || is_side(slot, mismatch.other.as_ref())) && !is_of_majority()
            } else {
                is_wrong && mismatch.by_majority
            }
        });

        is_reported || (self.recorded(slot)).is_some_and(|member| member.only_copy == Some(true))
    }

    /// The members for which [`Self::may_hold_only_copy`] holds.
    pub fn only_copies(&self) -> impl Iterator<Item = &Slot> {
        (self.slots.values()).filter(|slot| self.may_hold_only_copy(slot))
    }

    /// What the status says of a silent member, if no peer can be relied on to say it: without a
    /// quorum, or for an outvoted member. An operator may have recorded that under release 0.4.0,
    /// whose majority stored nothing about it.
    fn recorded(&self, slot: &Slot) -> Option<&MemberStatus> {
        let id = member_id(slot).filter(|_| slot.report().is_none())?;
        let still_counts = |member: &&MemberStatus| {
            self.group.is_none()
                || (member.mismatch == Some(Standing::Outvoted) && member.only_copy == Some(true))
        };

        let mut members = self.last_status.members.iter().filter(still_counts);
        members.find(|member| member.id == Some(id.to_string()))
    }

    /// The highest revision that a mismatch names. That side's member may be silent.
    pub(super) fn highest_revision_of_sides(&self) -> Option<i64> {
        (self.mismatches().into_iter())
            .flat_map(|mismatch| mismatch.wrong.iter().chain(&mismatch.other))
            .map(|side| latest(side).revision)
            .max()
    }

    /// Whether the member is known to hold wrong data.
    pub fn is_wrong(&self, slot: &Slot) -> bool {
        self.standing(slot).is_some_and(Standing::is_wrong)
    }

    /// Whether the member's data may be copied: to a backup, or by leading to a new member. Where
    /// there is a lower side, a member that was not compared may be on it.
    pub fn is_trusted(&self, slot: &Slot) -> bool {
        match self.standing(slot) {
            Some(standing) => !standing.is_wrong(),
            None => !self.has_lower_side() && !self.may_hold_only_copy(slot),
        }
    }

    /// Orders members by what their data is worth. The best has the highest number.
    pub fn data_rank(&self, slot: &Slot) -> u8 {
        match self.standing(slot) {
            Some(Standing::Lower) => 0,
            Some(Standing::Outvoted) => 1,
            None => 2,
            Some(Standing::Higher) => 3,
        }
    }

    /// Whether there is a lower side, and no member of the higher one serves. A quorum is then of
    /// no use, because only the lower side could fill a new member.
    pub fn lacks_higher_side(&self) -> bool {
        self.has_lower_side()
            && !(self.voters()).any(|slot| slot.is_serving() && self.is_trusted(slot))
    }
}
