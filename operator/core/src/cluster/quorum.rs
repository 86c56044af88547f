//! Decides which member may be stopped, removed, added or promoted. The only quorum arithmetic.
//!
//! A listed member that has no slot counts as an unhealthy voter.

use super::view::{Slot, View};
use super::wait::{Reason, Wait};
use crate::store::Group;

/// The smallest group that keeps its quorum while a member is stopped.
pub const FAULT_TOLERANT_SIZE: u32 = 3;

fn majority(voters: usize) -> usize {
    voters / 2 + 1
}

/// Whether `count` of these voters can decide, so that the others cannot.
pub fn is_majority(count: usize, voters: usize) -> bool {
    count >= majority(voters)
}

/// Whether a voter may be stopped. All others must be serving: with five voters the majority alone
/// would allow two at once. A single voter can only be stopped by interrupting the store.
pub fn may_stop(view: &View, group: &Group, slot: &Slot) -> Result<(), Wait> {
    let voters = group.voters();
    // Clients lose nothing with a member that refuses them, so the others need only vote.
    if slot.refuses_clients() {
        let needed = majority(voters).max(voters.saturating_sub(1));
        return require(view, "stop", Some(slot), needed, |other| other.healthy);
    }

    let needed = if voters == 1 {
        0
    } else {
        majority(voters).max(voters - 1)
    };
    require(view, "stop", Some(slot), needed, Slot::is_serving)
}

/// Whether a voter that is lost or down may be removed.
pub fn may_remove(view: &View, group: &Group, slot: &Slot) -> Result<(), Wait> {
    require(
        view,
        "remove",
        Some(slot),
        majority(group.voters() - 1),
        |other| other.healthy,
    )
}

/// Whether a working voter may be removed, which is never urgent.
pub fn may_retire(view: &View, group: &Group, slot: &Slot) -> Result<(), Wait> {
    require(
        view,
        "remove",
        Some(slot),
        (group.voters() - 1).max(1),
        Slot::is_serving,
    )
}

/// Whether a learner may be added. Like the server, this requires a majority of the larger group.
pub fn may_add(view: &View, group: &Group) -> Result<(), Wait> {
    let needed = majority(group.voters() + 1).min(group.voters());
    require(view, "add", None, needed, |voter| voter.healthy)
}

/// Whether a healthy learner may be promoted.
pub fn may_promote(view: &View, group: &Group, slot: &Slot) -> Result<(), Wait> {
    require(
        view,
        "promote",
        Some(slot),
        majority(group.voters() + 1) - 1,
        |voter| voter.healthy,
    )
}

/// How many learners catch up together on the way to `size` voters. Two voters survive no failure,
/// so a single voter gets two learners, which are promoted back to back.
pub fn learners_at_once(group: &Group, size: u32) -> usize {
    1 + usize::from(group.voters() == 1 && size >= FAULT_TOLERANT_SIZE)
}

/// The voters that an eviction must leave running. A single member may be evicted, or its node
/// could never be drained.
pub fn min_available(voters: usize, replicas: u32) -> usize {
    match voters.max(replicas as usize) {
        0 | 1 => 0,
        size => majority(size).max(voters.saturating_sub(1)),
    }
}

/// Whether so many voters have been running since `time` that they should have elected a leader.
/// Without a quorum, only the claims and the last status tell who the voters are.
pub fn majority_runs_since(view: &View, time: i64) -> bool {
    let is_voter = |slot: &&Slot| {
        view.has_member(slot) && slot.volume.as_ref().is_some_and(|v| !v.marks.learner)
    };
    let voters = || view.slots.values().filter(is_voter);
    let recorded = view.last_status.members.iter().filter(|m| m.id.is_some());
    let running = voters().filter(|slot| slot.started_at().is_some_and(|at| at <= time));
    running.count() >= majority(voters().count().max(recorded.count()))
}

/// Requires `needed` voters, other than `subject`, for which `counts` holds.
fn require(
    view: &View,
    verb: &str,
    subject: Option<&Slot>,
    needed: usize,
    counts: fn(&Slot) -> bool,
) -> Result<(), Wait> {
    let others = || {
        view.voters()
            .filter(|slot| subject.is_none_or(|s| s.ordinal != slot.ordinal))
    };
    if others().filter(|slot| counts(slot)).count() >= needed {
        return Ok(());
    }
    let subject = subject.map_or_else(|| "a member".to_owned(), |slot| view.name(slot));
    let missing: Vec<String> = others()
        .filter(|slot| !counts(slot))
        .map(|slot| view.name(slot))
        .collect();
    Err(Reason::WaitingForMembers.because(if missing.is_empty() {
        format!("cannot {verb} {subject}: too few other members would be left")
    } else {
        format!(
            "waiting for {} to be healthy, to {verb} {subject}",
            missing.join(" and ")
        )
    }))
}
