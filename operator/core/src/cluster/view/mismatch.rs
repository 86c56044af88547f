//! Says whose data can be relied on, by the mismatches that the members report.
//!
//! What the operator does about a mismatch is in the planner.

use ballast_api::ballast::v1::Mismatch;
use ballast_api::verdict::{self, distinct};
use ballast_text::mismatch::latest;

use super::{Slot, View};
use crate::crd::{MemberStatus, Standing};

impl View {
    /// The mismatches between the store's members, with each pair once. One end's report is enough,
    /// because the other end may be down.
    pub fn mismatches(&self) -> Vec<&Mismatch> {
        // A member may go on reporting a mismatch for a moment after its peer was removed.
        let is_listed = |id| (self.group.as_ref()).is_none_or(|group| group.member(id).is_some());

        let reports = self.slots.values().filter_map(Slot::report);
        let reported = reports
            .filter(|report| !report.mismatches.is_empty())
            .filter(|report| self.is_our_cluster(report.cluster_id))
            .flat_map(|report| &report.mismatches);
        distinct(reported.filter(|mismatch| {
            let (wrong, other) = mismatch.members();
            is_listed(wrong) && is_listed(other)
        }))
    }

    /// The mismatches in which one side may hold writes that the other lacks.
    fn mismatches_of_writes(&self) -> impl Iterator<Item = &Mismatch> {
        (self.mismatches().into_iter()).filter(|mismatch| mismatch.is_about_writes())
    }

    /// Whether some members may lack writes that others have. Those others may hold the only copy,
    /// so no member may then be removed unless a person asks for it.
    pub fn writes_differ(&self) -> bool {
        self.mismatches_of_writes().next().is_some() || self.only_copies().next().is_some()
    }

    /// Whether some members are known to lack writes, whatever a majority says. That is so if a
    /// founder with data comes late, and by a verdict that release 0.4.0 has stored with the data.
    pub fn has_lower_side(&self) -> bool {
        (self.mismatches().iter()).any(|mismatch| !mismatch.undecided && !mismatch.is_outvoted())
    }

    /// Whether two members hold different data, and nothing says that either is wrong.
    pub fn has_undecided_mismatch(&self) -> bool {
        let mismatches = self.mismatches();
        !mismatches.is_empty() && mismatches.iter().all(|mismatch| mismatch.undecided)
    }

    /// The side of a mismatch that the slot's member is on. An undecided mismatch has no sides, and
    /// the members of a majority have no standing.
    pub fn standing(&self, slot: &Slot) -> Option<Standing> {
        let standings = self.mismatches().into_iter().filter_map(|mismatch| {
            match mismatch.standing_of(slot.member_id()?)? {
                verdict::Standing::Lower => Some(Standing::Lower),
                verdict::Standing::Outvoted => Some(Standing::Outvoted),
                verdict::Standing::Higher => Some(Standing::Higher),
                verdict::Standing::Tied | verdict::Standing::OfMajority => None,
            }
        });

        (standings.min()).or_else(|| self.recorded(slot)?.mismatch)
    }

    /// Whether the member may hold the only copy of some writes, and no majority agrees with it.
    /// Its revision says nothing about that.
    pub fn may_hold_only_copy(&self, slot: &Slot) -> bool {
        let standings: Vec<_> = (self.mismatches_of_writes())
            .filter_map(|mismatch| mismatch.standing_of(slot.member_id()?))
            .collect();
        let is = |standing| standings.contains(&standing);
        let is_reported = is(verdict::Standing::Outvoted)
            || (is(verdict::Standing::Tied) && !is(verdict::Standing::OfMajority));

        is_reported || (self.recorded(slot)).is_some_and(|member| member.only_copy == Some(true))
    }

    /// The members for which [`Self::may_hold_only_copy`] holds.
    pub fn only_copies(&self) -> impl Iterator<Item = &Slot> {
        (self.slots.values()).filter(|slot| self.may_hold_only_copy(slot))
    }

    /// Those of them against which a majority has decided.
    pub fn outvoted_only_copies(&self) -> Vec<&Slot> {
        (self.only_copies().filter(|slot| self.is_wrong(slot))).collect()
    }

    /// What the status says of a silent member, if no peer can be relied on to say it: without a
    /// quorum, or for an outvoted member. An operator may have recorded that under release 0.4.0,
    /// whose majority stored nothing about it.
    fn recorded(&self, slot: &Slot) -> Option<&MemberStatus> {
        let id = slot.member_id().filter(|_| slot.report().is_none())?;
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
