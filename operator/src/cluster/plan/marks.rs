//! Keeps the operator's annotations and labels on claims and pods true. This also completes the
//! claims that older operators made.
//!
//! ```text
//! the member is listed -> its ID is on its claim -> it votes -> its pod gets clients
//! ```
//!
//! A pod gets clients last, so none can write to a store whose cluster ID was not recorded.
//!
//! `VolumeMarks` and `PodMarks` are these annotations and labels. They have nothing to do with the
//! marks of an archive.

use super::Step;
use crate::cluster::desired::deletion::DeletionPolicy;
use crate::cluster::view::{MemberPod, PodMarks, Presence, Slot, View, VolumeMarks};

/// The annotations of a claim that has no member yet.
pub(super) fn of_new_volume(view: &View) -> VolumeMarks {
    VolumeMarks {
        epoch: view.in_place.epoch,
        transport: Some(view.transport),
        inputs: inputs_of_new_member(view),
        size: Some(view.desired.storage_bytes),
        class: Some(class_in_spec(view)),
        awaits_accounts: view.awaits_confirmation(),
        is_closed_by_default: view.remembers_closing(),
        has_known_policy: has_known_policy(view),
        ..VolumeMarks::default()
    }
}

/// The inputs with which a new member joins, or None for the spec's.
///
/// A new member gets the inputs that all members last ran, and is then updated like the others.
/// Only its placement is the spec's at once, because its volume may never move again.
///
/// A store that was restored in place starts with the spec's inputs, and a newer release may have
/// written its data. There the earlier inputs apply only if a pod of the store runs them.
fn inputs_of_new_member(view: &View) -> Option<String> {
    let stable = view.stable_inputs.as_ref()?;
    let was_restored_in_place = view.in_place.epoch > 0;
    let placed = view.relocated_inputs.as_ref().unwrap_or(stable);
    let is_running = view
        .pods()
        .any(|pod| [stable, placed].contains(&&pod.inputs));
    (!was_restored_in_place || is_running).then(|| placed.clone())
}

fn has_known_policy(view: &View) -> bool {
    view.desired.deletion != DeletionPolicy::Unconfirmed
}

/// `storage.storageClassName`, or an empty string if it is not set.
fn class_in_spec(view: &View) -> String {
    let class = view.desired.storage.storage_class_name.clone();
    class.unwrap_or_default()
}

/// Annotates the slot's claim with what the operator must know when there is no quorum to ask.
pub(super) fn volume(view: &View, slot: &Slot) -> Option<Step> {
    let volume = slot
        .volume
        .as_ref()
        .filter(|volume| volume.presence != Presence::Foreign)?;
    let mut wanted = volume.marks.clone();

    // `pods.rs` stops a member with another cluster's data, and then only the claim remembers why.
    // Such a claim gets none of this store's annotations.
    if let Some(other_cluster) = view.other_cluster(slot) {
        wanted.other_cluster = Some(other_cluster);
        return (wanted != volume.marks).then_some(Step::MarkVolume(slot.ordinal, wanted));
    }

    wanted.awaits_accounts = view.awaits_confirmation();
    wanted.is_closed_by_default = view.remembers_closing();
    wanted.has_known_policy = has_known_policy(view);

    // Without a quorum the other annotations are the best that is known, so they stay as they are.
    let Some(group) = &view.group else {
        return (wanted != volume.marks).then_some(Step::MarkVolume(slot.ordinal, wanted));
    };
    wanted.epoch = view.in_place.epoch;
    wanted.transport = Some(view.transport);

    if let Some(member) = &slot.member {
        wanted.cluster_id = Some(group.cluster_id);
        wanted.member_id = Some(member.id);
        wanted.learner = member.learner;
        if let Some(restore) = &view.desired.restore {
            wanted.restored_from = restore.source_name();
        }
        if let Some(pod) = slot.usable_pod() {
            wanted.inputs = Some(pod.inputs.clone());
        }
    }

    // The size never falls and the class never changes, so that `is_unsuitable` can tell when the
    // spec asks for another volume. A larger size counts only once the claim has requested it.
    let applied_bytes = view.desired.storage_bytes.min(volume.requested);
    wanted.size = wanted.size.max(Some(applied_bytes));
    wanted.class.get_or_insert_with(|| class_in_spec(view));

    (wanted != volume.marks).then_some(Step::MarkVolume(slot.ordinal, wanted))
}

/// Labels the slot's pod for the client Service, and annotates it with the state of its Secret.
pub(super) fn pod(view: &View, slot: &Slot) -> Option<Step> {
    let pod = slot.usable_pod()?;

    // A change of this annotation makes the kubelet refresh the pod's certificate files at once.
    let secret_digest = view
        .secret_mark(slot.ordinal)
        .filter(|_| pod.transport.has_tls());
    let wanted = PodMarks {
        serving: should_get_clients(view, slot, pod),
        secret: secret_digest.or_else(|| pod.marks.secret.clone()),
    };

    (wanted != pod.marks || pod.presence == Presence::Differs)
        .then_some(Step::LabelPod(slot.ordinal, wanted))
}

/// Whether the client Service should select the pod.
fn should_get_clients(view: &View, slot: &Slot, pod: &MemberPod) -> bool {
    if view.other_cluster(slot).is_some() {
        return false;
    }
    // The label stays through a failure, because the pod's readiness keeps clients away then.
    if pod.marks.serving {
        return true;
    }

    let ids_are_recorded = view.last_status.cluster_id.is_some() && slot.marked_id().is_some();
    ids_are_recorded && slot.is_voter() && slot.healthy
}
