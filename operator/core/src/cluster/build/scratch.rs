//! Gives a pod the scratch space that the spec asks for: on the node's disk, or on a claim.

use k8s_openapi::api::core::v1::{
    EmptyDirVolumeSource, EphemeralVolumeSource, PersistentVolumeClaimTemplate, Pod,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::volume::claim_spec;
use crate::cluster::desired::DesiredArchive;
use crate::quantity;

pub(super) const DISK: &str = "ephemeral-storage";

/// Sizes the volume `scratch` as the archive's settings say.
pub(super) fn size_for_archive(pod: &mut Pod, archive: Option<&DesiredArchive>) {
    let size = archive.and_then(|it| it.scratch_size.as_ref());
    size_scratch(pod, size, archive.and_then(|it| it.scratch_class.as_ref()));
}

/// Sizes the volume `scratch`, which the pod's first container uses. Without a `class` the room is
/// requested too, because some platforms evict a pod at its request.
pub fn size_scratch(pod: &mut Pod, size: Option<&Quantity>, class: Option<&String>) {
    let (Some(size), Some(spec)) = (size, pod.spec.as_mut()) else {
        return;
    };
    let mut volumes = spec.volumes.iter_mut().flatten();
    let Some(volume) = volumes.find(|volume| volume.name == "scratch") else {
        return;
    };
    if let Some(class) = class {
        volume.empty_dir = None;
        volume.ephemeral = Some(claim(size, class));
        return;
    }
    volume.empty_dir = Some(EmptyDirVolumeSource {
        size_limit: Some(size.clone()),
        ..EmptyDirVolumeSource::default()
    });
    let resources = spec.containers[0].resources.get_or_insert_default();
    let is_less = |amount: &Quantity| quantity::millis(amount) < quantity::millis(size);
    let requests = resources.requests.get_or_insert_default();
    let request = requests
        .entry(DISK.to_owned())
        .or_insert_with(|| size.clone());
    let limit = resources.limits.as_mut().and_then(|all| all.get_mut(DISK));
    for amount in [request].into_iter().chain(limit).filter(|it| is_less(it)) {
        amount.clone_from(size);
    }
}

/// A claim that lives as long as its pod.
fn claim(size: &Quantity, class: &str) -> EphemeralVolumeSource {
    EphemeralVolumeSource {
        volume_claim_template: Some(PersistentVolumeClaimTemplate {
            metadata: None,
            spec: claim_spec(size, Some(class.to_owned())),
        }),
    }
}
