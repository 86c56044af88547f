//! Models members whose writes differ, how they report that, and a store that is set back.
//!
//! Other content at equal revisions is left out: the operator repairs it as it does CORRUPT.

use ballast_api::MemberId;
use ballast_api::ballast::v1::mismatch::{Kind, Side};
use ballast_api::ballast::v1::{Loss, Mismatch};
use ballast_operator::cluster::desired::names::Ordinal;

use super::World;
use super::group::{Process, Raft};

#[derive(Clone, Default)]
pub(crate) struct Sides {
    /// The members that lack writes, whether or not that was found.
    pub lower: Vec<MemberId>,
    /// The lower and the higher member of each finding. Both ends report it until one is removed.
    pub found: Vec<(MemberId, MemberId)>,
    pub fork: Option<Fork>,
    /// The members' notices of lost writes.
    pub losses: Vec<Loss>,
    /// All volumes were set back in this epoch.
    pub was_set_back: bool,
}

/// A member that a majority has outvoted. It holds the only copy of some writes.
#[derive(Clone, Copy)]
pub(crate) struct Fork {
    pub id: MemberId,
    pub kind: Kind,
    /// Its revision, which may be above or below the majority's.
    pub revision: i64,
}

impl Sides {
    pub(crate) fn is_stopped(&self, id: MemberId) -> bool {
        self.is_outvoted(id) || self.found.iter().any(|(lower, _)| *lower == id)
    }

    pub(crate) fn differ(&self) -> bool {
        self.fork.is_some() || !self.found.is_empty()
    }

    pub(crate) fn is_outvoted(&self, id: MemberId) -> bool {
        self.fork.is_some_and(|fork| fork.id == id)
    }

    /// Whether the member exchanges no vote or entry. It answers calls without a leader.
    pub(crate) fn is_isolated(&self, id: MemberId) -> bool {
        self.fork
            .is_some_and(|fork| fork.id == id && fork.kind != Kind::Revision)
    }

    /// Whether the member may lead: there is no finding, or one has it on the higher side.
    pub(crate) fn is_right(&self, id: MemberId) -> bool {
        !self.is_outvoted(id)
            && (self.found.is_empty() || self.found.iter().any(|(_, higher)| *higher == id))
    }
}

impl Raft {
    pub(crate) fn revision_of(&self, id: MemberId) -> i64 {
        let fork = self.sides.fork.filter(|fork| fork.id == id);
        fork.map_or(self.revision, |fork| fork.revision)
    }

    /// Whether lost writes keep all members from serving keys.
    pub(crate) fn awaits_choice(&self) -> bool {
        let stops = |loss: &Loss| loss.stops && self.revision < loss.seen_revision;
        self.sides.losses.iter().any(stops)
    }

    /// The mismatches that this member reports.
    pub(crate) fn mismatches_of(&self, id: MemberId) -> Vec<Mismatch> {
        let side = |member: MemberId, revision| Side {
            member_id: member.0,
            name: member.to_string(),
            revision,
            keys: 1,
            latest_revision: self.revision_of(member),
            latest_keys: 1,
            unapplied: 0,
        };

        if let Some(fork) = self.sides.fork {
            let others = self.voters().map(|peer| peer.entry.id);
            let own = others.filter(|other| *other != fork.id && [fork.id, *other].contains(&id));
            let outvote = |other| Mismatch {
                kind: fork.kind.into(),
                wrong: Some(side(fork.id, 1)),
                other: Some(side(other, 2)),
                by_majority: true,
                ..Mismatch::default()
            };
            return own.map(outvote).collect();
        }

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

    /// Gives the member other data, which is `ahead` by so many revisions.
    pub(crate) fn outvote(&mut self, number: u32, kind: Kind, ahead: i64) {
        self.log(format_args!("FAULT s-{number} is outvoted for {kind:?}"));
        let id = self.raft.at(Ordinal(number)).unwrap().entry.id;
        let revision = (self.raft.revision + ahead).max(1);
        self.raft.sides.fork = Some(Fork { id, kind, revision });
        self.tick(0);
    }

    /// Sets all volumes back by so many revisions. No member can notice that.
    pub(crate) fn set_back(&mut self, revisions: i64) {
        self.log(format_args!("FAULT all volumes are set back"));
        self.raft.revision -= revisions;
        self.raft.sides.was_set_back = true;
    }

    pub(super) fn compare_members(&mut self) {
        let fork = self.raft.sides.fork;
        self.raft.sides.fork = fork.filter(|fork| self.raft.member(fork.id).is_some());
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
