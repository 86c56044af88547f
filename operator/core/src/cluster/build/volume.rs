//! Builds the claims for a member's data and for backups.
//!
//! The StoreCluster owns a data claim only if its deletion is to take the data along. Otherwise the
//! claim has no owner, and a later StoreCluster of the same name adopts it. The backup claim never
//! has an owner, because backups must outlive the store.

use k8s_openapi::api::core::v1::{
    PersistentVolumeClaim, PersistentVolumeClaimSpec, VolumeResourceRequirements,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::marks::volume_annotations;
use super::neighbours::keep_from_pruning;
use super::{COMPONENT_LABEL, owned};
use crate::cluster::desired::{Desired, DesiredBackup};
use crate::cluster::view::VolumeMarks;
use crate::quantity;

/// The data claim of a member. It has no owner, because only the finalizer may decide to delete it.
pub fn build_data_volume(
    desired: &Desired,
    name: String,
    bytes: i64,
    marks: &VolumeMarks,
) -> PersistentVolumeClaim {
    let mut metadata = owned(desired, name);
    let mut annotations = desired.claim_annotations.clone();
    annotations.extend(volume_annotations(marks));
    metadata.annotations = Some(annotations);
    keep_from_pruning(&mut metadata);
    metadata.owner_references = None;
    let size = if bytes == desired.storage_bytes {
        desired.storage.size.clone()
    } else {
        Quantity(bytes.to_string())
    };
    let class = desired.storage.storage_class_name.clone();
    PersistentVolumeClaim {
        metadata,
        spec: Some(claim_spec(&size, class)),
        status: None,
    }
}

/// The backup claim, or None if the spec names an existing claim.
pub fn build_backup_volume(
    desired: &Desired,
    backup: &DesiredBackup,
) -> Option<PersistentVolumeClaim> {
    let (name, target) = backup.claim_to_create()?;
    let mut metadata = owned(desired, name.to_owned());
    metadata.owner_references = None;
    keep_from_pruning(&mut metadata);
    let labels = metadata.labels.get_or_insert_default();
    labels.insert(COMPONENT_LABEL.to_owned(), "backup".to_owned());
    Some(PersistentVolumeClaim {
        metadata,
        spec: Some(claim_spec(
            target.size.as_ref()?,
            target.storage_class_name.clone(),
        )),
        status: None,
    })
}

pub(super) fn claim_spec(size: &Quantity, class: Option<String>) -> PersistentVolumeClaimSpec {
    PersistentVolumeClaimSpec {
        access_modes: Some(vec!["ReadWriteOnce".to_owned()]),
        storage_class_name: class,
        resources: Some(VolumeResourceRequirements {
            requests: Some([("storage".to_owned(), size.clone())].into()),
            limits: None,
        }),
        ..PersistentVolumeClaimSpec::default()
    }
}

/// The claim's requested size.
pub fn requested_bytes(claim: &PersistentVolumeClaim) -> Option<i64> {
    let requests = claim.spec.as_ref()?.resources.as_ref()?.requests.as_ref()?;
    quantity::bytes(requests.get("storage")?).ok()
}

/// The claim's actual size, known once it is bound.
pub fn capacity_bytes(claim: &PersistentVolumeClaim) -> Option<i64> {
    quantity::bytes(claim.status.as_ref()?.capacity.as_ref()?.get("storage")?).ok()
}

/// Whether the claim is still waiting for a volume.
pub fn is_pending(claim: &PersistentVolumeClaim) -> bool {
    claim
        .status
        .as_ref()
        .and_then(|status| status.phase.as_deref())
        == Some("Pending")
}
