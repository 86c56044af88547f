//! Answers the questions about a store and its members that several procedures ask.

use ballast_api::supervision::exit;

use crate::cluster::build::inputs::PodInputs;
use crate::cluster::desired::names::{Holder, Ordinal};
use crate::cluster::version::image_tag;
use crate::cluster::view::{AccountsRead, MemberPod, PodState, Slot, View, Volume};
use crate::crd::{AuthMode, Standing};
use crate::store::{Alarm, AlarmType};

/// A file system that has not been expanded online after this long needs a new mount.
const ONLINE_RESIZE_SECS: i64 = 300;
/// The reason for the removal of a member that a user wants replaced.
pub(super) const REQUESTED: &str = "its replacement was requested";
/// The advice for a store whose clients have permissions that it does not check.
pub(super) const DECIDE_ON_AUTH: &str = "set spec.auth.mode to Enabled, which limits each client \
    to its permissions, or to Disabled, which lets every client use all keys";

/// Whether a new store may be created. It must own both of its Services first, and must not
/// start open if it should be closed.
pub(super) fn may_create(view: &View) -> bool {
    view.desired.replicas > 0
        && view.auth_refusal().is_none()
        && view.peer_service.is_usable()
        && view.client_service.is_usable()
}

/// Whether the spec's version must wait for a decision on `spec.auth`. An update that has reached a
/// member goes on.
pub(super) fn is_version_refused(view: &View) -> bool {
    if !view.ignores_permissions() {
        return false;
    }

    let is_wanted = |image: &str| image_tag(image) == image_tag(&view.desired.image);
    let ran_it = PodInputs::stable(&view.last_status).is_some_and(|last| is_wanted(&last.image));
    !ran_it && !view.pods().any(|pod| is_wanted(&pod.image))
}

/// Whether the member's pod must be replaced.
pub fn is_outdated(view: &View, slot: &Slot) -> bool {
    let Some(pod) = slot.usable_pod() else {
        return false;
    };
    // Without a claim, no other pod could take this one's place.
    if slot.volume.is_none() {
        return false;
    }

    pod.inputs != view.inputs
        || pod.transport != view.transport
        || pod.requests.restart
        || pod.lacks_pull_secret
        || needs_remount(view, slot)
        || awaits_in_vain(view, slot, pod)
}

/// Whether only a new pod can open the member, as `spec.auth` asks, because the operator lacks the
/// certificate with which it confirms accounts.
fn awaits_in_vain(view: &View, slot: &Slot, pod: &MemberPod) -> bool {
    pod.awaited_role.is_some()
        && view.desired.auth.mode == Some(AuthMode::Disabled)
        && slot.report().is_some()
        && view.is_closed()
        && view.accounts_read == AccountsRead::NoCertificate
}

/// Whether the claims have yet to record that the store starts closed. No member may start before
/// that, because nothing else would tell its next pod.
pub(super) fn lacks_mark_of_closing(view: &View) -> bool {
    view.awaits_confirmation() && !view.has_awaiting_volume()
}

/// Whether each wanted ordinal has a member that serves with the spec's inputs.
pub fn is_rolled_out(view: &View) -> bool {
    let is_done = |slot: &Slot| {
        slot.is_serving()
            && slot
                .usable_pod()
                .is_some_and(|pod| pod.inputs == view.inputs)
    };

    let replicas = view.desired.replicas;
    replicas > 0
        && Ordinal::below(replicas).all(|ordinal| view.slots.get(&ordinal).is_some_and(is_done))
}

/// Whether a pod for this slot would find a certificate, and the operator could talk to it.
pub(super) fn has_certificates(view: &View, slot: &Slot) -> bool {
    if !view.transport.has_tls() {
        return true;
    }

    let has_certificate = |holder: &Holder| {
        let leaf = view.certificates.leaves.get(holder);
        leaf.is_some_and(|leaf| leaf.certificate.is_some())
    };
    has_certificate(&Holder::Member(slot.ordinal)) && has_certificate(&Holder::Operator)
}

/// Whether the spec has changed to a smaller size or another class since the claim was annotated.
/// Kubernetes can make neither change to a claim, so its member needs a new one.
pub(super) fn is_unsuitable(view: &View, volume: &Volume) -> bool {
    // The claim's own size does not count, because an autoscaler may have expanded it.
    let size_was_lowered = volume.marks.size > Some(view.desired.storage_bytes);

    // A spec that begins to name the class which the claim got by default asks for no change.
    let wanted_class = &view.desired.storage.storage_class_name;
    let class_was_changed = wanted_class.is_some()
        && volume.marks.class.is_some()
        && *wanted_class != volume.marks.class
        && *wanted_class != volume.class;

    size_was_lowered || class_was_changed
}

/// Whether the member is due to be replaced for the sake of `spec.storage`. A fence keeps the
/// member's volume and its place, so that replacement waits until the fence is lifted.
pub(super) fn needs_other_volume(view: &View, slot: &Slot) -> bool {
    let volume = slot.usable_volume();
    volume.is_some_and(|volume| is_unsuitable(view, volume)) && !view.is_fenced(slot)
}

/// Why a working member has to give up its volume, if it has to.
pub(super) fn why_volume_must_go(view: &View, slot: &Slot) -> Option<&'static str> {
    if slot.replace_requested() {
        return Some(REQUESTED);
    }
    if slot.volume_is_terminating() {
        let is_automatic = view.desired.repair.automatic;
        return is_automatic.then_some("its volume is being deleted");
    }
    needs_other_volume(view, slot).then_some("its volume does not match spec.storage")
}

/// Whether a member with sound data is to be replaced, and nothing shows yet that its successor
/// would find a node with the spec's new placement.
pub fn is_relocating(view: &View, slot: &Slot) -> bool {
    let (Some(relocated), Some(pod)) = (&view.relocated_inputs, slot.usable_pod()) else {
        return false;
    };

    let has_new_placement = [relocated, &view.inputs].contains(&&pod.inputs);
    let is_unproven = if matches!(pod.state, PodState::Unschedulable(_)) {
        has_new_placement
    } else {
        slot.healthy && !has_new_placement
    };
    let is_replaced = (slot.replace_requested() || needs_other_volume(view, slot))
        && slot.usable_volume().is_some()
        && view.voters().count() > 1;
    is_replaced && is_unproven && !view.writes_differ() && evidence_of_loss(view, slot).is_none()
}

/// Whether the member's file system will grow only when a new pod mounts it.
pub(super) fn needs_remount(view: &View, slot: &Slot) -> bool {
    let (Some(pod), Some(volume)) = (slot.usable_pod(), &slot.volume) else {
        return false;
    };
    let Some(pending_since) = volume.resize_pending_since else {
        return false;
    };

    // A pod that is newer than the expansion is that new mount, so another would not help.
    pod.created < pending_since && view.now - pending_since >= ONLINE_RESIZE_SECS
}

/// Why the slot's member cannot return with the right data. None if it still might: a member is
/// never given up merely for being down.
pub(super) fn evidence_of_loss(view: &View, slot: &Slot) -> Option<&'static str> {
    if view.may_hold_only_copy(slot) {
        return None;
    }

    // Wrong data is the only loss that a healthy member can have.
    if has_corrupt_alarm(view, slot) || view.standing(slot) == Some(Standing::Outvoted) {
        return Some("its data differs from the majority's");
    }
    if slot.healthy {
        return None;
    }

    let remaining_volume = slot
        .volume
        .as_ref()
        .filter(|volume| !volume.lost && !slot.volume_is_terminating());
    let Some(volume) = remaining_volume else {
        return Some("its volume is gone");
    };

    // The claim exists, so only a pod that tries to use it can show that it is of no use.
    let pod = slot.pod.as_ref()?;
    match slot.exit_status() {
        // A rolled-back member has this status only if the leader holds all that it committed.
        Some(exit::DATA_LOST) if slot.is_rolled_back() => Some("its volume was set back"),
        Some(exit::DATA_LOST) => Some("its volume came back empty"),
        // Under an image that no healthy voter runs, the image may be at fault instead of the data.
        Some(exit::DAMAGED) => image_is_proven(view, pod).then_some("its data is damaged"),
        // A Node object may be deleted for a moment only, so the member gets time to come back.
        _ => {
            let stranded_secs = view.now - volume.stranded_since?;
            (stranded_secs >= view.desired.repair.replacement_delay_secs)
                .then_some("the node of its volume no longer exists")
        }
    }
}

/// Whether the CORRUPT alarm names the slot's member. The leader names a member only if a majority
/// agrees on another hash.
fn has_corrupt_alarm(view: &View, slot: &Slot) -> bool {
    let (Some(group), Some(member)) = (&view.group, &slot.member) else {
        return false;
    };
    group.alarms.contains(&Alarm {
        member: Some(member.id),
        kind: AlarmType::Corrupt,
    })
}

/// Whether a healthy voter runs the same image as this pod.
fn image_is_proven(view: &View, pod: &MemberPod) -> bool {
    view.voters()
        .filter(|voter| voter.healthy)
        .filter_map(Slot::usable_pod)
        .any(|healthy_pod| healthy_pod.image == pod.image)
}
