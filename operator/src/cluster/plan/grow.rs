//! Plans growth: fills the lowest missing ordinal with a learner.
//!
//! ```text
//! create the claim -> add the learner -> (marks.rs, pods.rs: start it) -> (learner.rs: promote it)
//! ```

use super::questions::{has_certificates, is_outdated, is_unsuitable};
use super::{Next, Step, blocker, leader, marks};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::quorum::{self, FAULT_TOLERANT_SIZE};
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::Reason;
use crate::store::{Group, Member, Scheme};

/// The number of members that the store should have now. It exceeds `replicas` while temporary
/// members cover for one that must be restarted or replaced.
pub(super) fn size(view: &View) -> u32 {
    if cannot_replicate(view) {
        return 1;
    }
    let desired = &view.desired;
    let replicas = desired.replicas;
    let any = |needs: &dyn Fn(&Slot) -> bool| {
        view.voters()
            .any(|slot| slot.ordinal.is_below(replicas) && needs(slot))
    };
    let unsuitable = |slot: &Slot| slot.usable_volume().is_some_and(|v| is_unsuitable(view, v));
    if replicas >= FAULT_TOLERANT_SIZE {
        // Under a required anti-affinity there may be no node for one more member.
        return replicas + u32::from(any(&unsuitable) && !desired.pod.requires_anti_affinity());
    }
    // Two members lose their quorum in a restart, so they always surge.
    let surges = desired.update.surge || replicas == 2;
    let needs_cover = |slot: &Slot| {
        unsuitable(slot)
            || slot.replace_requested()
            || (surges && (is_outdated(view, slot) || slot.volume_is_terminating()))
    };
    if any(&needs_cover) {
        FAULT_TOLERANT_SIZE
    } else {
        replicas
    }
}

/// Release 0.1, which reports no release, may not send restored data to a new member.
pub(super) fn cannot_replicate(view: &View) -> bool {
    view.last_status.restore.is_some()
        && view.voters().count() == 1
        && view.reports().any(|report| report.release.is_none())
}

pub(super) fn plan(view: &View, group: &Group) -> Next {
    let size = size(view);
    let is_missing = |n: &Ordinal| view.slots.get(n).is_none_or(|slot| slot.member.is_none());
    let Some(ordinal) = Ordinal::below(size).find(is_missing) else {
        return Ok(None);
    };
    let wait = |why: &str| {
        let name = view.desired.member_name(ordinal);
        Err(Reason::WaitingForMembers.because(format!("waiting for {why}, to add {name}")))
    };
    if group.learners() >= quorum::learners_at_once(view, group, size) {
        return wait("another learner");
    }
    if view.voters().any(|voter| voter.marked_id().is_none()) {
        return wait("every member to have an annotated volume");
    }
    // Until then the first pod would found a second cluster on a disk that came back empty.
    if !view.pods().any(|pod| pod.marks.serving) {
        return wait("the first member's pod to be labelled");
    }
    // The leader fills the learner, and would pass wrong data on, or win a majority for its own.
    if view.has_undecided_mismatch() {
        return wait("a decision on which member's content is right");
    }
    if let Some(wrong) = view.leader().filter(|slot| !view.is_trusted(slot)) {
        return match leader::successor(view, wrong) {
            Some(successor) => Ok(Some(Step::MoveLeader(successor.ordinal))),
            None => wait("a member with the right data to lead"),
        };
    }
    quorum::may_add(view, group)?;
    let slot = view.slots.get(&ordinal);
    if let Some(pod) = slot.and_then(|slot| slot.pod.as_ref()) {
        let blocked = blocker(pod.presence, "Pod", || view.desired.member_name(ordinal));
        return blocked.map_or_else(
            || wait("the former member's pod to stop"),
            |step| Ok(Some(step)),
        );
    }
    let Some((slot, volume)) = slot.and_then(|slot| Some((slot, slot.volume.as_ref()?))) else {
        return Ok(Some(Step::CreateVolume(
            ordinal,
            marks::of_new_volume(view),
        )));
    };
    if let Some(blocked) = blocker(volume.presence, "PersistentVolumeClaim", || {
        volume.name.clone()
    }) {
        return Ok(Some(blocked));
    }
    if !has_certificates(view, slot) {
        return wait("a certificate");
    }
    // Every member can dial any scheme that is already in the list.
    let mut listed = group.members.iter().map(Member::scheme);
    let scheme = listed
        .find(|scheme| *scheme == Scheme::Https)
        .unwrap_or(Scheme::Http);
    Ok(Some(Step::AddLearner { ordinal, scheme }))
}
