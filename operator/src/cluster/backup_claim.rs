//! Tells whether a backup's claim is still the one that held its file. Pure.
//!
//! A new claim of the same name is usually empty, but may be bound to the old volume. So it casts
//! doubt on a backup, and only a check of the file decides.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;

use crate::crd::StoreBackupStatus;
use crate::objects::is_terminating;

/// Stands for the UID of a claim that no pod can mount.
const NONE: &str = "none";

/// Whether the claim was deleted, is being deleted, or has lost its volume.
pub(crate) fn is_gone(claim: Option<&PersistentVolumeClaim>) -> bool {
    claim.is_none_or(|claim| {
        let phase = (claim.status.as_ref()).and_then(|status| status.phase.as_deref());
        is_terminating(claim) || phase == Some("Lost")
    })
}

/// The value of `status.claimUID` for the claim as it is now.
pub(crate) fn present_uid(claim: Option<&PersistentVolumeClaim>) -> &str {
    let uid = claim.and_then(|claim| claim.metadata.uid.as_deref());
    uid.filter(|_| !is_gone(claim)).unwrap_or(NONE)
}

/// The UID of the claim that the status speaks of. Where none is recorded, as by earlier releases,
/// that is the present claim unless it is younger than the file.
pub(crate) fn known_uid<'a>(
    status: &'a StoreBackupStatus,
    claim: Option<&'a PersistentVolumeClaim>,
) -> &'a str {
    let created = claim.and_then(|claim| claim.metadata.creation_timestamp.as_ref());
    match &status.claim_uid {
        Some(uid) => uid,
        None if created > status.completion_time.as_ref() => NONE,
        None => present_uid(claim),
    }
}

/// Whether the status of a backup on this claim is out of date.
pub(crate) fn has_changed(
    status: &StoreBackupStatus,
    claim: Option<&PersistentVolumeClaim>,
) -> bool {
    known_uid(status, claim) != present_uid(claim)
}
