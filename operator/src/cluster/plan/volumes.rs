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
use crate::quantity::{self, human};

/// Keeps Argo CD from pruning claims that lack the annotation against it. Earlier releases have
/// left such claims, and the store may no longer use some of them.
pub(super) fn protection(view: &View) -> Vec<Step> {
    let claims = view.prunable_claims.iter().cloned();
    claims.map(Step::ProtectVolume).collect()
}

/// Frees the data from the owner that an older operator has given it, with which Kubernetes would
/// delete it. A deletion in the foreground does not wait for the finalizer to do this.
pub(super) fn retention(view: &View) -> Option<Step> {
    let owns_data =
        view.all_volumes().any(|volume| volume.owned) || !view.certificates.owned.is_empty();
    owns_data.then_some(Step::KeepData)
}

/// Gives a claim the store's labels. From then on it follows this store's `whenDeleted`.
pub(super) fn owner(view: &View, slot: &Slot) -> Option<Step> {
    let volume = slot.usable_volume()?;
    if volume.presence != Presence::Differs {
        return None;
    }

    // A claim of another store is adopted only after the new store has answered: deleting a
    // StoreCluster that never ran must not delete the data of an earlier one.
    let has_answered = view.last_status.cluster_id.is_some();
    let is_in_use = has_answered && (!volume.inherited || slot.member.is_some());
    (volume.owned || is_in_use).then(|| Step::SetVolumeOwner(volume.name.clone()))
}

/// Expands a data claim to the spec's size, and then waits for its storage driver.
pub(super) fn growth(view: &View, slot: &Slot) -> Option<Step> {
    let volume = slot.usable_volume()?;

    // Kubernetes expands only bound claims. A claim that is due for replacement is expanded only if
    // it is full, because the replacement needs working members.
    let can_await_replacement = is_unsuitable(view, volume) && !slot.disk_is_full();
    if volume.pending || can_await_replacement {
        return None;
    }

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

/// Creates or expands the claim for backups, if the spec gives it a size. No wait follows an
/// expansion, because the file system is resized only when the next backup mounts it.
pub(super) fn backups(view: &View) -> Option<Step> {
    let (_name, spec) = view.desired.backup.as_ref()?.claim_to_create()?;
    let Some(claim) = view.backups.volume.as_deref() else {
        return may_create(view).then_some(Step::CreateBackupVolume);
    };
    if !presence(&view.desired, Some(claim), |_| true).is_usable() {
        return None;
    }

    // A claim's class cannot be changed, and replacing the claim would delete the backups.
    let wanted_class = &spec.storage_class_name;
    if wanted_class.is_some() && *wanted_class != claim.spec.as_ref()?.storage_class_name {
        return Some(Reason::InvalidSpec.wait(format!(
            "backup.storage.pvc.storageClassName: claim {} exists with another class",
            claim.name_any()
        )));
    }

    // Kubernetes expands only bound claims.
    let wanted_bytes = quantity::bytes(spec.size.as_ref()?).ok()?;
    let is_too_small = requested_bytes(claim)? < wanted_bytes;
    (is_too_small && !is_pending(claim)).then_some(Step::UpdateBackupVolume)
}
