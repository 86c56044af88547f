//! Keeps the marks on claims and pods true. This also adopts the objects of earlier releases.
//!
//! ```text
//! the member is listed -> its ID is on its claim -> it votes -> its pod gets clients
//! ```
//!
//! No client can therefore write to a store whose cluster ID was not recorded.

use super::Step;
use crate::cluster::view::{PodMarks, Presence, Slot, View, VolumeMarks};

pub(super) fn of_new_volume(view: &View) -> VolumeMarks {
    VolumeMarks {
        epoch: view.in_place.epoch,
        transport: Some(view.transport),
        // A new member joins with proven settings, and is then updated like the others. A restore
        // in place starts with the spec's, and may have been made by a newer release.
        inputs: (view.stable_inputs.clone()).filter(|stable| {
            view.in_place.epoch == 0 || view.pods().any(|pod| pod.inputs == *stable)
        }),
        size: Some(view.desired.storage_bytes),
        class: Some(
            view.desired
                .storage
                .storage_class_name
                .clone()
                .unwrap_or_default(),
        ),
        ..VolumeMarks::default()
    }
}

pub(super) fn volume(view: &View, slot: &Slot) -> Option<Step> {
    let volume = slot
        .volume
        .as_ref()
        .filter(|v| v.presence != Presence::Foreign)?;
    let mut marks = volume.marks.clone();
    if let Some(id) = view.other_cluster(slot) {
        let is_new = marks.other_cluster.replace(id) != Some(id);
        return is_new.then_some(Step::MarkVolume(slot.ordinal, marks));
    }
    let group = view.group.as_ref()?;
    (marks.epoch, marks.transport) = (view.in_place.epoch, Some(view.transport));
    if let Some(member) = &slot.member {
        marks.cluster_id = Some(group.cluster_id);
        marks.member_id = Some(member.id);
        marks.learner = member.learner;
        if let Some(restore) = &view.desired.restore {
            marks.restored_from = restore.source_name();
        }
        if let Some(pod) = slot.usable_pod() {
            marks.inputs = Some(pod.inputs.clone());
        }
    }
    marks.size = marks
        .size
        .max(Some(view.desired.storage_bytes.min(volume.requested)));
    marks.class = marks.class.or_else(|| of_new_volume(view).class);
    (marks != volume.marks).then_some(Step::MarkVolume(slot.ordinal, marks))
}

pub(super) fn pod(view: &View, slot: &Slot) -> Option<Step> {
    let pod = slot.usable_pod()?;
    let serving = if view.other_cluster(slot).is_some() {
        false
    } else {
        let recorded = view.last_status.cluster_id.is_some() && slot.marked_id().is_some();
        pod.marks.serving || (recorded && slot.is_voter() && slot.healthy)
    };
    let secret = view
        .secret_mark(slot.ordinal)
        .filter(|_| pod.transport.has_tls());
    let marks = PodMarks {
        serving,
        secret: secret.or_else(|| pod.marks.secret.clone()),
    };
    (marks != pod.marks || pod.presence == Presence::Differs)
        .then_some(Step::LabelPod(slot.ordinal, marks))
}
