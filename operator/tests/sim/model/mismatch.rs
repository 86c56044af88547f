//! Models members that lack writes, and how they and their peers find and report that.
//!
//! Other content at equal revisions is left out: the operator repairs it as it does CORRUPT.

use ballast_api::MemberId;
use ballast_api::ballast::v1::Mismatch;
use ballast_api::ballast::v1::mismatch::Side;
use ballast_operator::cluster::desired::names::Ordinal;

use super::World;
use super::group::{Process, Raft};

#[derive(Clone, Default)]
pub(crate) struct Sides {
    /// The members that lack writes, whether or not that was found.
    pub lower: Vec<MemberId>,
    /// The lower and the higher member of each finding. Both ends report it until one is removed.
    pub found: Vec<(MemberId, MemberId)>,
}

impl Sides {
    pub(crate) fn is_stopped(&self, id: MemberId) -> bool {
        self.found.iter().any(|(lower, _)| *lower == id)
    }

    /// Whether the member may lead: there is no finding, or one has it on the higher side.
    pub(crate) fn is_right(&self, id: MemberId) -> bool {
        self.found.is_empty() || self.found.iter().any(|(_, higher)| *higher == id)
    }
}

impl Raft {
    /// The mismatches that this member reports.
    pub(crate) fn mismatches_of(&self, id: MemberId) -> Vec<Mismatch> {
        let side = |member: MemberId, revision| Side {
            member_id: member.0,
            name: member.to_string(),
            revision,
            keys: 1,
        };
        let own =
            (self.sides.found.iter()).filter(|(lower, higher)| [*lower, *higher].contains(&id));
        own.map(|(lower, higher)| Mismatch {
            wrong: Some(side(*lower, 1)),
            other: Some(side(*higher, 2)),
            ..Mismatch::default()
        })
        .collect()
    }
}

impl World {
    /// Lets these members lack writes, as if they had started empty beside a restored one.
    pub(crate) fn lose_writes(&mut self, ordinals: &[u32]) {
        self.log(format_args!("FAULT the members {ordinals:?} lack writes"));
        let id = |number: &u32| self.raft.at(Ordinal(*number)).unwrap().entry.id;
        self.raft.sides.lower = ordinals.iter().map(id).collect();
        self.tick(0);
    }

    pub(super) fn compare_members(&mut self) {
        if self.raft.sides.lower.is_empty() {
            return;
        }

        let mut sides = self.raft.sides.clone();
        let is_listed = |id: &MemberId| self.raft.member(*id).is_some();
        (sides.found).retain(|(lower, higher)| is_listed(lower) && is_listed(higher));

        let running = (self.raft.members.iter()).filter_map(|peer| self.process(peer));
        let active: Vec<&Process> = running
            .filter(|process| process.active_since.is_some() && process.answers)
            .collect();
        let (lower, higher): (Vec<_>, Vec<_>) =
            (active.iter().map(|process| process.id)).partition(|id| sides.lower.contains(id));
        for pair in lower
            .iter()
            .flat_map(|low| higher.iter().map(|high| (*low, *high)))
        {
            if !sides.found.contains(&pair) {
                sides.found.push(pair);
            }
        }

        // Without a higher member, the data of the lower side is the store's.
        if (self.raft.members.iter()).all(|peer| sides.lower.contains(&peer.entry.id)) {
            sides.lower.clear();
        }

        let can_lead = |process: &&&Process| process.is_working() && !sides.is_stopped(process.id);
        let successor = active.iter().find(can_lead).map(|process| process.id);
        if self.raft.leader.is_some_and(|id| sides.is_stopped(id)) {
            self.raft.leader = successor.or(self.raft.leader);
        }
        self.raft.sides = sides;
    }
}
