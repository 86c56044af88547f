//! Plans the first member of a store that never ran. Larger stores grow from that member.
//!
//! ```text
//! create claim 0 -> restore or mirror onto it -> create pod 0 -> record the ID -> admit clients
//! ```
//!
//! `marks.rs` takes the last two steps.

use super::questions::{has_certificates, is_unsuitable, lacks_mark_of_closing, may_create};
use super::{Step, StopCause, blocker, marks, mirror, restore};
use crate::cluster::build::pod::Start;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::view::{PodState, Slot, View, Volume};

/// Creates the first member's claim, or replaces one that can never be bound.
pub(super) fn volume(view: &View) -> Option<Step> {
    if view.has_run() {
        return None;
    }

    let slot = view.slots.get(&Ordinal::FIRST);
    let Some(volume) = slot.and_then(|slot| slot.volume.as_ref()) else {
        return may_create(view)
            .then(|| Step::CreateVolume(Ordinal::FIRST, marks::of_new_volume(view)));
    };

    // A mistyped StorageClass leaves a claim that was never bound, and so holds nothing. A claim
    // that a backup program has handed back is pending too, but has a cluster ID.
    let is_empty = volume.pending && volume.marks.cluster_id.is_none();
    if is_empty && volume.presence.is_usable() && is_unsuitable(view, volume) {
        return Some(Step::DeleteVolume(volume.name.clone()));
    }

    blocker(volume.presence, "PersistentVolumeClaim", || {
        volume.name.clone()
    })
}

/// Creates the first member's pod, once its claim has the data that the spec asks for.
pub(super) fn pod(view: &View) -> Option<Step> {
    if view.has_run() || !may_create(view) {
        return None;
    }

    let slot = view.slots.get(&Ordinal::FIRST)?;
    if slot.volume_is_terminating() {
        return release_deleted_claim(slot);
    }

    let volume = slot.usable_volume()?;
    if slot.pod.is_some()
        || view.is_fenced(slot)
        || !has_certificates(view, slot)
        || lacks_mark_of_closing(view)
    {
        return None;
    }
    Some(Step::CreatePod {
        ordinal: Ordinal::FIRST,
        start: first_start(view, volume)?,
        stable: false,
    })
}

/// Deletes a failing pod that only keeps its deleted claim from being replaced. The claim goes with
/// the pod, so the pod stays if the claim may hold data.
fn release_deleted_claim(slot: &Slot) -> Option<Step> {
    let pod = slot.usable_pod()?;
    let volume = slot.volume.as_ref()?;

    let may_hold_data = pod.marks.serving || volume.inherited;
    let is_failing = matches!(pod.state, PodState::Failing { .. });
    (is_failing && !may_hold_data).then_some(Step::DeletePod(Ordinal::FIRST, StopCause::Terminated))
}

/// How the first member starts, or None while a restore or a mirror is not done with its claim.
/// Only `Start::New` lets the member found an empty store.
fn first_start(view: &View, volume: &Volume) -> Option<Start> {
    if let Some(spec) = &view.desired.restore {
        if !restore::is_done(view) {
            return None;
        }
        // With `ifExists`, a restore that finds no archive succeeds and leaves the volume empty.
        let found_nothing = spec.is_optional() && volume.restored_point.is_none();
        return Some(if found_nothing {
            Start::New
        } else {
            Start::Joining
        });
    }

    if view.desired.mirror.is_some() {
        let is_done = mirror::has_switched(view) && view.mirror.pod.is_none();
        return is_done.then_some(Start::Joining);
    }

    Some(Start::New)
}
