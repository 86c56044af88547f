//! Plans the first member of a store that never ran. Larger stores grow from that member.
//!
//! ```text
//! create claim 0 -> restore or mirror onto it -> create pod 0 -> record the ID -> admit clients
//! ```
//!
//! `marks.rs` takes the last two steps.

use super::questions::{has_certificates, is_unsuitable, may_create};
use super::{Step, StopCause, blocker, marks, mirror, restore};
use crate::cluster::build::pod::Start;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::view::{PodState, View};

pub(super) fn volume(view: &View) -> Option<Step> {
    if view.has_run() {
        return None;
    }
    match view
        .slots
        .get(&Ordinal::FIRST)
        .and_then(|slot| slot.volume.as_ref())
    {
        // A mistyped StorageClass leaves a claim that was never bound, and so holds nothing. One
        // that a backup program has handed back is pending too, but has a cluster ID.
        Some(volume)
            if volume.pending
                && volume.presence.is_usable()
                && volume.marks.cluster_id.is_none()
                && is_unsuitable(view, volume) =>
        {
            Some(Step::DeleteVolume(volume.name.clone()))
        }
        Some(volume) => blocker(volume.presence, "PersistentVolumeClaim", || {
            volume.name.clone()
        }),
        None => {
            may_create(view).then(|| Step::CreateVolume(Ordinal::FIRST, marks::of_new_volume(view)))
        }
    }
}

pub(super) fn pod(view: &View) -> Option<Step> {
    let slot = view
        .slots
        .get(&Ordinal::FIRST)
        .filter(|_| !view.has_run() && may_create(view))?;
    if slot.volume_is_terminating() {
        // A failing pod that never had clients only keeps the deleted claim from being replaced.
        let pod = slot.usable_pod()?;
        let may_hold_data =
            pod.marks.serving || pod.always_founds || slot.volume.as_ref()?.inherited;
        return (matches!(pod.state, PodState::Failing { .. }) && !may_hold_data)
            .then_some(Step::DeletePod(Ordinal::FIRST, StopCause::Terminated));
    }
    let volume = slot.usable_volume()?;
    if slot.pod.is_some() || view.is_fenced(slot) || !has_certificates(view, slot) {
        return None;
    }
    let start = match &view.desired.restore {
        Some(_) if !restore::is_done(view) => return None,
        Some(spec) if !spec.is_optional() || volume.restored_point.is_some() => Start::Joining,
        None if view.desired.mirror.is_some() => {
            (mirror::has_switched(view) && view.mirror.pod.is_none()).then_some(Start::Joining)?
        }
        _ => Start::New,
    };
    Some(Step::CreatePod {
        ordinal: Ordinal::FIRST,
        start,
        stable: false,
    })
}
