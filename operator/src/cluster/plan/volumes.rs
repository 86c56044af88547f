//! Plans the expansion and the owner of data claims, and the backup claim.
//!
//! Expansion does not wait for a healthy store, which a full disk prevents. A claim's request is
//! never lowered: a smaller volume takes a new member.

use kube::ResourceExt;

use super::questions::{is_unsuitable, may_create};
use super::{ReasonExt, Step};
use crate::cluster::build::volume::{is_pending, requested_bytes};
use crate::cluster::ownership::presence;
use crate::cluster::view::{Presence, Slot, View};
use crate::cluster::wait::Reason;
use crate::crd::WhenDeleted;
use crate::quantity::{self, human};

/// Protects the claims of earlier releases, including those that the store no longer uses.
pub(super) fn protection(view: &View) -> Vec<Step> {
    let claims = view.prunable_claims.iter().cloned();
    claims.map(Step::ProtectVolume).collect()
}

/// `Retain` removes the owner immediately. A retained claim is adopted only after the new store has
/// answered: deleting a StoreCluster that never ran must not delete the data of an earlier one.
pub(super) fn owner(view: &View, slot: &Slot) -> Option<Step> {
    let volume = slot.usable_volume()?;
    let to_be_owned = view.desired.storage.when_deleted == WhenDeleted::Delete;
    let wrong = volume.owned != to_be_owned || volume.presence == Presence::Differs;
    let is_in_use =
        || view.last_status.cluster_id.is_some() && (!volume.inherited || slot.member.is_some());
    (wrong && (volume.owned || is_in_use())).then(|| Step::SetVolumeOwner(volume.name.clone()))
}

pub(super) fn growth(view: &View, slot: &Slot) -> Option<Step> {
    // Kubernetes expands only bound claims. One that is due for replacement is expanded only if it
    // is full, because the replacement needs working members.
    let volume = slot
        .usable_volume()
        .filter(|v| !v.pending && (!is_unsuitable(view, v) || slot.disk_is_full()))?;
    if volume.requested < view.desired.storage_bytes {
        return Some(Step::UpdateVolume(slot.ordinal));
    }
    let capacity = volume.capacity.filter(|bytes| *bytes < volume.requested)?;
    Some(Reason::VolumeResizing.wait(format!(
        "resizing volume {} from {} to {}: {}",
        volume.name,
        human(capacity),
        human(volume.requested),
        volume.resize_message.as_deref().unwrap_or("waiting for its storage driver")
    )))
}

/// Does not wait for an expansion: the file system is resized when the next backup mounts it.
pub(super) fn backups(view: &View) -> Option<Step> {
    let (_, target) = view.desired.backup.as_ref()?.claim_to_create()?;
    let Some(live) = view.backups.volume.as_deref() else {
        return may_create(view).then_some(Step::CreateBackupVolume);
    };
    if !presence(&view.desired, Some(live), |_| true).is_usable() {
        return None;
    }
    let class = &target.storage_class_name;
    if class.is_some() && *class != live.spec.as_ref()?.storage_class_name {
        return Some(Reason::InvalidSpec.wait(format!(
            "backup.storage.pvc.storageClassName: claim {} exists with another class",
            live.name_any()
        )));
    }
    let wanted = quantity::bytes(target.size.as_ref()?).ok()?;
    (requested_bytes(live)? < wanted && !is_pending(live)).then_some(Step::UpdateBackupVolume)
}
