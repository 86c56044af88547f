//! Asks the API server whether it would admit a pod in place of those that a step is about to stop.

use k8s_openapi::api::core::v1::{LimitRange, Pod, ResourceQuota};

use super::{Applied, Applier, ApplyError, required};
use crate::cluster::build::archive::build_archiver;
use crate::cluster::build::inputs::PodInputs;
use crate::cluster::build::pod::{Start, build_pod};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::helper_pod::fit_helper;
use crate::cluster::node_fit;
use crate::cluster::observe::nodes_of;
use crate::cluster::plan::Comeback;
use crate::cluster::quota::Exchange;
use crate::cluster::view::Volume;

impl Applier<'_> {
    pub(super) async fn admit(&self, comeback: Comeback) -> Applied {
        let view = self.view;
        match comeback {
            Comeback::Member {
                ordinal,
                stable,
                keeps_volume,
            } => {
                if keeps_volume {
                    self.require_node(ordinal).await?;
                }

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
        let Err(error) = self.objects.dry_run(pod).await else {
            return Ok(());
        };

        // The quotas are the last stage of admission, so if one has refused, all others have
        // agreed.
        let exchange = Exchange { new: pod, stopped };
        if exchange.fits_refusal(error.why()) != Some(true) {
            return Err(ApplyError::NotAdmitted(error.to_string()));
        }

        let quotas: Vec<ResourceQuota> = self.objects.list_if_allowed().await?;
        let ranges: Vec<LimitRange> = self.objects.list_if_allowed().await?;
        let objection = exchange.objection(&quotas, &ranges);
        objection.map_or(Ok(()), |why| Err(ApplyError::NotAdmitted(why)))
    }

    /// Fails if the member has a node, but no node that can reach its volume would take its next
    /// pod.
    async fn require_node(&self, ordinal: Ordinal) -> Applied {
        let spec = self.pod(ordinal)?.spec.as_ref();
        if spec.is_none_or(|spec| spec.node_name.is_none()) {
            return Ok(());
        }

        let inputs = PodInputs::of(&self.view.desired);
        let next = build_pod(self.view, self.volume(ordinal)?, &inputs, Start::Existing);
        let nodes = nodes_of(self.objects, self.claim(ordinal)?)
            .await
            .unwrap_or_default();
        let obstacles: Option<Vec<String>> = nodes
            .iter()
            .map(|node| node_fit::obstacle(node, &next))
            .collect();

        let first = obstacles.and_then(|obstacles| obstacles.into_iter().next());
        first.map_or(Ok(()), |why| Err(ApplyError::NoNode(why)))
    }
}
