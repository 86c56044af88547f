//! Asks the API server whether it would admit a pod in place of those that a step is about to stop.

use k8s_openapi::api::core::v1::{LimitRange, Node, Pod, ResourceQuota};

use super::{Applied, Applier, ApplyError, required};
use crate::cluster::build::archive::build_archiver;
use crate::cluster::build::inputs::PodInputs;
use crate::cluster::build::pod::{Start, build_pod, with_distinct_ports};
use crate::cluster::build::volume::build_data_volume;
use crate::cluster::desired::names::Ordinal;
use crate::cluster::helper_pod::fit_helper;
use crate::cluster::node_fit;
use crate::cluster::observe::any_node_of;
use crate::cluster::plan::Comeback;
use crate::cluster::quota::Exchange;
use crate::cluster::view::{Volume, VolumeMarks};
use crate::objects::RequestError;

impl Applier<'_> {
    pub(super) async fn admit(&self, comeback: Comeback) -> Applied {
        let view = self.view;
        match comeback {
            Comeback::Member {
                ordinal,
                stable,
                keeps_volume,
            } => {
                let inputs = self.admitted_inputs(ordinal, stable).await?;
                if keeps_volume {
                    self.require_node(ordinal, &inputs).await?;
                }
                Ok(())
            }
            Comeback::RestoredStore => {
                self.admit_staged_claim().await?;

                // Admission does not look the pod's claim up.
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

    /// A recovery stages its claim only after the stop, when a refusal would keep the store closed.
    async fn admit_staged_claim(&self) -> Applied {
        let view = self.view;
        if view.in_place.outside.iter().any(Volume::is_staged) {
            return Ok(());
        }

        let name = view.next_volume_name(Ordinal::FIRST);
        let claim = build_data_volume(
            &view.desired,
            name,
            view.new_volume_bytes(),
            &VolumeMarks::default(),
        );
        self.objects
            .dry_run(&claim)
            .await
            .map_err(|error| ApplyError::NoVolume(error.to_string()))
    }

    /// The inputs that `create_pod` will take for the member's next pod.
    async fn admitted_inputs(
        &self,
        ordinal: Ordinal,
        stable: bool,
    ) -> Result<PodInputs, ApplyError> {
        if let Some(inputs) =
            PodInputs::kept_by(self.view, self.volume(ordinal)?).filter(|_| stable)
            && self.admit_member(ordinal, &inputs).await.is_ok()
        {
            return Ok(inputs);
        }

        let inputs = PodInputs::of(&self.view.desired);
        self.admit_member(ordinal, &inputs).await?;
        Ok(inputs)
    }

    pub(super) async fn admit_member(&self, ordinal: Ordinal, inputs: &PodInputs) -> Applied {
        let pod = build_pod(self.view, self.volume(ordinal)?, inputs, Start::Existing);
        self.admit_in_place_of(&pod, &[self.pod(ordinal)?]).await
    }

    /// Tries the same forms of a member's pod as `create_pod`.
    pub(super) async fn dry_run_pod(&self, pod: &Pod) -> Result<(), RequestError> {
        match self.objects.dry_run(pod).await {
            Err(error) if error.is_about_duplicate_port() => {
                self.objects.dry_run(&with_distinct_ports(pod)).await
            }
            result => result,
        }
    }

    async fn admit_in_place_of(&self, pod: &Pod, stopped: &[&Pod]) -> Applied {
        let Err(error) = self.dry_run_pod(pod).await else {
            return Ok(());
        };

        // The quotas are the last stage of admission, so if one has refused, all others have
        // agreed.
        let exchange = Exchange { new: pod, stopped };
        if exchange.fits_refusal(error.why()) != Some(true) {
            return Err(ApplyError::NotAdmitted(error.to_string()));
        }

        let quotas: Vec<ResourceQuota> = self.objects.list("").await?;
        let ranges: Vec<LimitRange> = self.objects.list("").await?;
        let objection = exchange.objection(&quotas, &ranges);
        objection.map_or(Ok(()), |why| Err(ApplyError::NotAdmitted(why)))
    }

    /// Fails if the member has a node, but no node that can reach its volume would take its next
    /// pod.
    async fn require_node(&self, ordinal: Ordinal, inputs: &PodInputs) -> Applied {
        let spec = self.pod(ordinal)?.spec.as_ref();
        if spec.is_none_or(|spec| spec.node_name.is_none()) {
            return Ok(());
        }

        let next = build_pod(self.view, self.volume(ordinal)?, inputs, Start::Existing);
        let mut first_obstacle = None;
        let takes_pod = |node: &Node| match node_fit::obstacle(node, &next) {
            Some(obstacle) => {
                first_obstacle.get_or_insert(obstacle);
                false
            }
            None => true,
        };

        let has_node = any_node_of(self.objects, self.claim(ordinal)?, takes_pod).await;
        match first_obstacle {
            Some(obstacle) if has_node == Some(false) => Err(ApplyError::NoNode(obstacle)),
            _ => Ok(()),
        }
    }
}
