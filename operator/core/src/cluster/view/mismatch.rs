//! Says whose data can be relied on, by the mismatches that the members report.
//!
//! What the operator does about a mismatch is in the planner.

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::{Kind, Side};
use ballast_text::mismatch::distinct;

use super::{Slot, View};
use crate::crd::Standing;

fn id_of(side: Option<&Side>) -> Option<MemberId> {
    side.map(|side| MemberId(side.member_id))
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

    /// Whether some members lack writes that others have. Those others may hold the only copy, so
    /// no member may then be removed unless a person asks for it.
    pub fn revisions_differ(&self) -> bool {
        (self.mismatches().iter()).any(|mismatch| mismatch.kind() == Kind::Revision)
    }

    /// Whether two members hold different content, and nothing says that either is wrong.
    pub fn has_undecided_mismatch(&self) -> bool {
        let mismatches = self.mismatches();
        !mismatches.is_empty() && mismatches.iter().all(|mismatch| mismatch.undecided)
    }

    /// The side of a mismatch that the slot's member is on. An undecided mismatch has no sides.
    pub fn standing(&self, slot: &Slot) -> Option<Standing> {
        let listed = slot.member.as_ref().map(|member| member.id);
        let id = listed.or(slot.marked_id())?;
        let is_own = |side: &Option<Side>| id_of(side.as_ref()) == Some(id);

        let mismatches = self.mismatches().into_iter();
        let standings = mismatches.filter_map(|mismatch| match mismatch.kind() {
            Kind::Revision if is_own(&mismatch.wrong) => Some(Standing::Lower),
            Kind::Revision if is_own(&mismatch.other) => Some(Standing::Higher),
            Kind::Content if is_own(&mismatch.wrong) && !mismatch.undecided => {
                Some(Standing::Outvoted)
            }
            Kind::Revision | Kind::Content => None,
        });
        standings.min().or_else(|| self.recorded_standing(slot, id))
    }

    /// A recovery chooses among members that are all stopped, so only the status can still tell.
    fn recorded_standing(&self, slot: &Slot, id: MemberId) -> Option<Standing> {
        if self.group.is_some() || slot.report().is_some() {
            return None;
        }

        self.last_status
            .members
            .iter()
            .find_map(|member| (member.mismatch).filter(|_| member.id == Some(id.to_string())))
    }

    /// Whether the member is known to hold wrong data.
    pub fn is_wrong(&self, slot: &Slot) -> bool {
        self.standing(slot).is_some_and(Standing::is_wrong)
    }

    /// Whether the member's data may be copied: to a backup, or by leading to a new member. Where
    /// revisions differ, a member that was not compared may be on either side.
    pub fn is_trusted(&self, slot: &Slot) -> bool {
        match self.standing(slot) {
            Some(standing) => !standing.is_wrong(),
            None => !self.revisions_differ(),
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

    /// Whether revisions differ, and no member of the higher side serves. A quorum is then of no
    /// use, because only the lower side could fill a new member.
    pub fn lacks_higher_side(&self) -> bool {
        self.revisions_differ()
            && !(self.voters()).any(|slot| slot.is_serving() && self.is_trusted(slot))
    }
}
