//! Plans the data and backup claims: creates them, expands them and sets their owner.
//!
//! A lost data claim is never recreated, because the store would silently start empty. Expansion
//! does not wait for a healthy store, which a full disk prevents. A claim's request is never
//! lowered.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;

use super::{Step, Wait, blocker, has_store_labels, may_create, usable};
use crate::cluster::build::volume::{capacity_bytes, requested_bytes};
use crate::cluster::observe::Observed;
use crate::cluster::validate::Desired;
use crate::crd::WhenDeleted;
use crate::objects::{is_owned_by, is_terminating};
use crate::quantity::{self, human};

pub(super) fn data(desired: &Desired, observed: &Observed) -> Option<Step> {
    let volume = desired.volume_name();
    match &observed.volume {
        None if observed.has_answered() => Some(Step::Wait(Wait::VolumeLost { volume })),
        None => may_create(desired, observed).then_some(Step::CreateVolume),
        Some(live) if is_terminating(live) && observed.has_answered() => {
            Some(Step::Wait(Wait::VolumeTerminating { volume }))
        }
        Some(live) => blocker(desired, live),
    }
}

/// `Retain` removes the owner immediately. A retained claim is adopted only after the new store has
/// answered: deleting a StoreCluster that never ran must not delete the data of an earlier one.
pub(super) fn owner(desired: &Desired, observed: &Observed) -> Option<Step> {
    let live = usable(desired, observed.volume.as_ref())?;
    let owned = is_owned_by(live, &desired.uid);
    let to_be_owned = desired.storage.when_deleted == WhenDeleted::Delete;
    let wrong = owned != to_be_owned || !has_store_labels(desired, live);
    (wrong && (owned || observed.has_answered())).then_some(Step::SetVolumeOwner)
}

pub(super) fn growth(desired: &Desired, observed: &Observed) -> Option<Step> {
    let live = usable(desired, observed.volume.as_ref())?;
    grow(live, desired.storage_bytes, Step::UpdateVolume).or_else(|| resizing(live))
}

/// Does not wait for an expansion: the file system is resized when the next backup mounts it.
pub(super) fn backups(desired: &Desired, observed: &Observed) -> Option<Step> {
    let target = desired.backup.as_ref()?.claim_to_create.as_ref()?;
    if observed.backup_volume.is_none() {
        return may_create(desired, observed).then_some(Step::CreateBackupVolume);
    }
    let live = usable(desired, observed.backup_volume.as_ref())?;
    let class = &target.storage_class_name;
    if class.is_some() && *class != live.spec.as_ref()?.storage_class_name {
        return Some(Step::Wait(Wait::InvalidSpec(format!(
            "backup.storage.pvc.storageClassName: claim {} exists with another class",
            live.name_any()
        ))));
    }
    grow(
        live,
        quantity::bytes(target.size.as_ref()?).ok()?,
        Step::UpdateBackupVolume,
    )
}

/// Kubernetes expands only bound claims.
fn grow(live: &PersistentVolumeClaim, wanted: i64, step: Step) -> Option<Step> {
    let pending = live.status.as_ref().and_then(|s| s.phase.as_deref()) == Some("Pending");
    (requested_bytes(live)? < wanted && !pending).then_some(step)
}

fn resizing(live: &PersistentVolumeClaim) -> Option<Step> {
    let (has, wanted) = (capacity_bytes(live)?, requested_bytes(live)?);
    if has >= wanted {
        return None;
    }
    let mut conditions = live.status.as_ref()?.conditions.iter().flatten();
    let message =
        conditions.find_map(|c| c.message.as_deref().filter(|_| c.type_.contains("Resiz")));
    Some(Step::Wait(Wait::VolumeResizing(format!(
        "resizing volume {} from {} to {}: {}",
        live.name_any(),
        human(has),
        human(wanted),
        message.unwrap_or("waiting for its storage driver")
    ))))
}
