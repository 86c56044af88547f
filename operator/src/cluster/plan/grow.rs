//! Plans growth: fills the lowest missing ordinal with a learner.
//!
//! ```text
//! create the claim -> add the learner -> (marks.rs, pods.rs: start it) -> (learner.rs: promote it)
//! ```

use super::questions::{has_certificates, is_outdated, needs_other_volume};
use super::{Next, Step, blocker, leader, marks};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::quorum::{self, FAULT_TOLERANT_SIZE};
use crate::cluster::view::{Slot, View};
use crate::cluster::wait::{Reason, Wait};
use crate::store::{Group, Scheme};

/// The number of members that the store should have now.
///
/// It exceeds `replicas` while temporary members cover for one that must be restarted or replaced.
/// Once none needs cover the size falls back, and `shrink.rs` removes the temporary members.
pub(super) fn size(view: &View) -> u32 {
    let desired = &view.desired;
    let replicas = desired.replicas;
    let mut permanent_voters = view.voters().filter(|slot| slot.ordinal.is_below(replicas));
    let has_unsuitable_volume = |slot: &Slot| needs_other_volume(view, slot);

    // A store that can spare a member gets only one more, which keeps it at its size while its
    // volumes are exchanged. Under a required anti-affinity there may be no node for that member.
    if replicas >= FAULT_TOLERANT_SIZE {
        let needs_spare =
            permanent_voters.any(has_unsuitable_volume) && !desired.pod.requires_anti_affinity();
        return replicas + u32::from(needs_spare);
    }

    // A smaller store must grow before it can replace a member. For a restart that is the user's
    // choice with one member. Two lose their quorum in a restart, so they always surge.
    let surges = desired.update.surge || replicas == 2;
    let needs_cover = |slot: &Slot| {
        has_unsuitable_volume(slot)
            || slot.replace_requested()
            || (surges && (is_outdated(view, slot) || slot.volume_is_terminating()))
    };
    if permanent_voters.any(needs_cover) {
        FAULT_TOLERANT_SIZE
    } else {
        replicas
    }
}

/// The next step towards a learner at the lowest ordinal that lacks a member.
pub(super) fn plan(view: &View, group: &Group) -> Next {
    let size = size(view);
    let lacks_member = |ordinal: &Ordinal| {
        let slot = view.slots.get(ordinal);
        slot.is_none_or(|slot| slot.member.is_none())
    };
    let Some(ordinal) = Ordinal::below(size).find(lacks_member) else {
        return Ok(None);
    };
    let wait_for = |what| Err(waiting_for(view, ordinal, what));

    if group.learners() >= quorum::learners_at_once(group, size) {
        return wait_for("another learner");
    }

    // Without a quorum, the IDs on the claims are all that tells which members to start.
    if view.voters().any(|voter| voter.marked_id().is_none()) {
        return wait_for("every member to have an annotated volume");
    }
    // Until the first pod is labelled, it would found a second cluster if its disk came back empty.
    if !view.pods().any(|pod| pod.marks.serving) {
        return wait_for("the first member's pod to be labelled");
    }

    // The leader fills the learner, so it must be known to have the right data. Otherwise it would
    // pass wrong data on, and might win a majority for it.
    if view.has_undecided_mismatch() {
        return wait_for("a decision on which member's data is right");
    }
    if let Some(untrusted) = view.leader().filter(|slot| !view.is_trusted(slot)) {
        return match leader::successor(view, untrusted) {
            Some(successor) => Ok(Some(Step::MoveLeader(successor.ordinal))),
            None => wait_for("a member with the right data to lead"),
        };
    }

    quorum::may_add(view, group)?;
    fill_slot(view, group, ordinal).map(Some)
}

/// Prepares what the learner needs in order to start, and then adds it to the member list.
fn fill_slot(view: &View, group: &Group, ordinal: Ordinal) -> Result<Step, Wait> {
    let create_volume = || Step::CreateVolume(ordinal, marks::of_new_volume(view));
    let Some(slot) = view.slots.get(&ordinal) else {
        return Ok(create_volume());
    };

    // The learner's pod needs the name of this one, which `leftovers.rs` deletes if it is ours.
    if let Some(pod) = &slot.pod {
        let pod_name = || view.desired.member_name(ordinal);
        return blocker(pod.presence, "Pod", pod_name)
            .ok_or_else(|| waiting_for(view, ordinal, "the former member's pod to stop"));
    }

    let Some(volume) = &slot.volume else {
        return Ok(create_volume());
    };
    let claim_name = || volume.name.clone();
    if let Some(wait) = blocker(volume.presence, "PersistentVolumeClaim", claim_name) {
        return Ok(wait);
    }

    if !has_certificates(view, slot) {
        return Err(waiting_for(view, ordinal, "a certificate"));
    }

    let scheme = scheme_of_new_member(group);
    Ok(Step::AddLearner { ordinal, scheme })
}

/// The scheme of a new member's peer URL. Every member can dial any scheme that is already in the
/// member list, which is not yet true of the spec's while the store is converted to or from TLS.
fn scheme_of_new_member(group: &Group) -> Scheme {
    let mut members = group.members.iter();
    if members.any(|member| member.scheme() == Scheme::Https) {
        Scheme::Https
    } else {
        Scheme::Http
    }
}

fn waiting_for(view: &View, ordinal: Ordinal, what: &str) -> Wait {
    let name = view.desired.member_name(ordinal);
    Reason::WaitingForMembers.because(format!("waiting for {what}, to add {name}"))
}
