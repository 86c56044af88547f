//! Asks the API server whether it would admit a pod in place of those that a step is about to stop.

use k8s_openapi::api::core::v1::Pod;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use super::{Applied, Applier, ApplyError, required};
use crate::cluster::build::archive::build_archiver;
use crate::cluster::build::inputs::PodInputs;
use crate::cluster::build::pod::{Start, build_pod};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::desired::pod_settings::{limit, request};
use crate::cluster::helper_pod::fit_helper;
use crate::cluster::plan::Comeback;
use crate::cluster::view::Volume;
use crate::quantity;

/// Amounts are in thousandths, also those that count pods.
const ONE_POD: i64 = 1000;

impl Applier<'_> {
    pub(super) async fn admit(&self, comeback: Comeback) -> Applied {
        let view = self.view;
        match comeback {
            Comeback::Member { ordinal, stable } => {
                // `create_pod` takes whichever of the two inputs is admitted.
                if let Some(inputs) = PodInputs::stable(&view.last_status).filter(|_| stable)
                    && self.admit_member(ordinal, &inputs).await.is_ok()
                {
                    return Ok(());
                }
                self.admit_member(ordinal, &PodInputs::of(&view.desired))
                    .await
            }
            Comeback::RestoredStore => {
                // A recovery stages its claim later. Admission does not look the claim up.
                let volume = Volume {
                    name: view.next_volume_name(Ordinal::FIRST),
                    ordinal: Ordinal::FIRST,
                    ..Volume::default()
                };
                let pod = build_pod(view, &volume, &PodInputs::of(&view.desired), Start::Joining);
                let running = (view.slots.values()).filter(|slot| slot.usable_pod().is_some());
                let stopped: Vec<&Pod> = running
                    .filter_map(|slot| self.live.pods.get(&view.name(slot)))
                    .collect();
                self.admit_in_place_of(&pod, &stopped).await
            }
            Comeback::Archiver => {
                let pod = build_archiver(view, required(view.desired.archive())?);
                let pod = fit_helper(self.objects, &pod).await?;
                let stopped = required(view.archiver.pod.as_deref())?;
                self.admit_in_place_of(&pod, &[stopped]).await
            }
        }
    }

    pub(super) async fn admit_member(&self, ordinal: Ordinal, inputs: &PodInputs) -> Applied {
        let pod = build_pod(self.view, self.volume(ordinal)?, inputs, Start::Existing);
        self.admit_in_place_of(&pod, &[self.pod(ordinal)?]).await
    }

    async fn admit_in_place_of(&self, pod: &Pod, stopped: &[&Pod]) -> Applied {
        match self.objects.dry_run(pod).await {
            // A ResourceQuota is the last stage of admission, so all others have agreed.
            Err(error) if fits_quota_without(error.why(), stopped) == Some(true) => Ok(()),
            result => result.map_err(ApplyError::NotAdmitted),
        }
    }
}

/// Whether a pod that a ResourceQuota has refused with `message` fits once `stopped` are gone,
/// which the dry run still counts. None if the message is not that of an exceeded quota:
///
/// ```text
/// exceeded quota: q, requested: limits.cpu=1,pods=1, used: limits.cpu=3,pods=3, limited: ...
/// ```
fn fits_quota_without(message: &str, stopped: &[&Pod]) -> Option<bool> {
    let (_, rest) = message.split_once("exceeded quota: ")?;
    let (_, rest) = rest.split_once(", requested: ")?;
    let (requested, rest) = rest.split_once(", used: ")?;
    let (used, limited) = rest.split_once(", limited: ")?;

    for entry in requested.split(',') {
        let (resource, _) = entry.split_once('=')?;
        let freed: i64 = stopped.iter().map(|pod| usage(pod, resource)).sum();
        let remaining = (amount(used, resource)? - freed).max(0);
        if remaining.saturating_add(amount(requested, resource)?) > amount(limited, resource)? {
            return Some(false);
        }
    }
    Some(true)
}

/// The amount of `resource` in a list such as `limits.cpu=1,pods=1`.
fn amount(list: &str, resource: &str) -> Option<i64> {
    let mut entries = list.split(',');
    let text = entries.find_map(|entry| entry.strip_prefix(resource)?.strip_prefix('='))?;
    quantity::millis(&Quantity(text.to_owned()))
}

/// What the pod counts against a quota's `resource`, with all that admission has added to it.
fn usage(pod: &Pod, resource: &str) -> i64 {
    if matches!(resource, "pods" | "count/pods") {
        return ONE_POD;
    }
    let Some(spec) = &pod.spec else { return 0 };

    // A quota's bare name, such as `cpu`, means the request.
    let limited_name = resource.strip_prefix("limits.");
    let name = (limited_name.or(resource.strip_prefix("requests."))).unwrap_or(resource);
    let read = if limited_name.is_some() {
        limit
    } else {
        request
    };

    // Sidecars run beside the containers. The other init containers run before them, one by one.
    let (mut together, mut alone) = (0, 0);
    for container in spec.init_containers.iter().flatten() {
        let own = container.resources.as_ref().and_then(|all| read(all, name));
        if container.restart_policy.as_deref() == Some("Always") {
            together += own.unwrap_or(0);
        } else {
            alone = alone.max(together + own.unwrap_or(0));
        }
    }
    let containers = spec.containers.iter();
    together += containers
        .filter_map(|container| read(container.resources.as_ref()?, name))
        .sum::<i64>();

    let of_whole_pod = spec.resources.as_ref().and_then(|all| read(all, name));
    let overhead = spec.overhead.as_ref().and_then(|all| all.get(name));
    of_whole_pod.unwrap_or(together.max(alone)) + overhead.and_then(quantity::millis).unwrap_or(0)
}
