//! Answers the questions about a store and its members that several procedures ask.

use ballast_api::supervision::exit;

use crate::cluster::desired::names::{Holder, Ordinal};
use crate::cluster::view::{PodState, Slot, View, Volume};
use crate::crd::Standing;
use crate::store::{Alarm, AlarmType};

/// A file system that has not been expanded online after this long needs a new mount.
const ONLINE_RESIZE_SECS: i64 = 300;

/// A new store is created only after it owns both of its Services.
pub(super) fn may_create(view: &View) -> bool {
    view.desired.replicas > 0 && view.peer_service.is_usable() && view.client_service.is_usable()
}

/// Whether the member's pod must be replaced.
pub fn is_outdated(view: &View, slot: &Slot) -> bool {
    let Some(pod) = slot.usable_pod().filter(|_| slot.volume.is_some()) else {
        return false;
    };
    pod.inputs != view.inputs
        || pod.transport != view.transport
        || pod.requests.restart
        || pod.lacks_pull_secret
        || needs_remount(view, slot)
        || (pod.always_founds && view.desired.replicas > 1)
}

/// Whether each wanted ordinal has a member that serves with the spec's inputs.
pub fn is_rolled_out(view: &View) -> bool {
    let is_done = |slot: &Slot| {
        slot.is_serving()
            && slot
                .usable_pod()
                .is_some_and(|pod| pod.inputs == view.inputs)
    };
    view.desired.replicas > 0
        && Ordinal::below(view.desired.replicas).all(|n| view.slots.get(&n).is_some_and(is_done))
}

/// Whether a pod for this slot would find a certificate, and the operator could talk to it.
pub(super) fn has_certificates(view: &View, slot: &Slot) -> bool {
    let has = |holder: &Holder| {
        view.certificates
            .leaves
            .get(holder)
            .is_some_and(|leaf| leaf.certificate.is_some())
    };
    !view.transport.has_tls() || (has(&Holder::Member(slot.ordinal)) && has(&Holder::Operator))
}

/// Whether the spec has changed to a smaller size or another class since the claim was marked.
pub(super) fn is_unsuitable(view: &View, volume: &Volume) -> bool {
    let (marks, class) = (&volume.marks, &view.desired.storage.storage_class_name);
    marks.size > Some(view.desired.storage_bytes)
        || (class.is_some()
            && marks.class.is_some()
            && *class != marks.class
            && *class != volume.class)
}

/// Whether the member's file system will grow only when a new pod mounts it.
pub(super) fn needs_remount(view: &View, slot: &Slot) -> bool {
    let pending = slot.volume.as_ref().and_then(|v| v.resize_pending_since);
    (slot.usable_pod().zip(pending))
        .is_some_and(|(pod, since)| pod.created < since && view.now - since >= ONLINE_RESIZE_SECS)
}

/// Why the slot's member cannot return.
pub(super) fn evidence_of_loss(view: &View, slot: &Slot) -> Option<&'static str> {
    // The leader names a member only if a majority agrees on another hash.
    let corrupt = slot.member.as_ref().map(|m| Alarm {
        member: Some(m.id),
        kind: AlarmType::Corrupt,
    });
    let is_named = (view.group.as_ref().zip(corrupt))
        .is_some_and(|(group, alarm)| group.alarms.contains(&alarm));
    if is_named || view.standing(slot) == Some(Standing::Outvoted) {
        return Some("its data differs from the majority's");
    }
    if slot.healthy {
        return None;
    }
    let Some(volume) = slot
        .volume
        .as_ref()
        .filter(|v| !v.lost && !slot.volume_is_terminating())
    else {
        return Some("its volume is gone");
    };
    let pod = slot.pod.as_ref()?;
    match pod.state {
        PodState::Failing {
            exit_status: Some(exit::DATA_LOST),
            ..
        } => Some("its volume came back empty"),
        // Under an image that no healthy member runs, the image may be at fault.
        PodState::Failing {
            exit_status: Some(exit::DAMAGED),
            ..
        } => {
            let mut healthy = view
                .voters()
                .filter(|other| other.healthy)
                .filter_map(Slot::usable_pod);
            healthy
                .any(|other| other.image == pod.image)
                .then_some("its data is damaged")
        }
        _ => {
            let waited = view.now - volume.stranded_since?;
            (waited >= view.desired.repair.replacement_delay_secs)
                .then_some("the node of its volume no longer exists")
        }
    }
}
