//! Applies the steps that create, change and delete pods.

use futures::future::try_join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde_json::json;

use super::{Applied, Applier, ApplyError, required};
use crate::cluster::build::check::{build_check_pod, build_placement_check_pod};
use crate::cluster::build::helper::Helper;
use crate::cluster::build::inputs::PodInputs;
use crate::cluster::build::mirror::{Task, build_mirror};
use crate::cluster::build::neighbours::eviction_changes;
use crate::cluster::build::pod::{Start, build_pod, with_distinct_ports};
use crate::cluster::build::{marks, store_labels};
use crate::cluster::desired::names::Ordinal;
use crate::cluster::plan::{StopCause, is_relocating};
use crate::cluster::view::PodMarks;
use crate::crd::CutoverSpec;
use crate::crd::labels::{
    CLUSTER_STATE_ANNOTATION, INPUTS_ANNOTATION, MEMBER_LABEL, SECRET_ANNOTATION, SERVING_LABEL,
};
use crate::pod_state;

impl Applier<'_> {
    pub(super) async fn create_pod(&self, ordinal: Ordinal, start: Start, stable: bool) -> Applied {
        let (view, volume) = (self.view, self.volume(ordinal)?);
        let create = async |inputs: &PodInputs| {
            let pod = build_pod(view, volume, inputs, start);
            match self.objects.create(&pod).await {
                Err(error) if error.is_about_duplicate_port() => {
                    self.objects.create(&with_distinct_ports(&pod)).await
                }
                result => result,
            }
        };

        if let Some(inputs) = PodInputs::kept_by(view, volume).filter(|_| stable) {
            match create(&inputs).await {
                // The spec may have changed because Kubernetes no longer admits the earlier pod.
                // A webhook that fails for a moment is no reason to spread an unchecked spec.
                Err(error) if error.is_refusal() && !error.is_webhook_failure() => {}
                result => return Ok(result?),
            }
        }
        Ok(create(&PodInputs::of(&view.desired)).await?)
    }

    pub(super) async fn mark_pod(&self, ordinal: Ordinal, wanted: &PodMarks) -> Applied {
        let desired = &self.view.desired;
        let mut labels = json!(store_labels(desired));
        labels[SERVING_LABEL] = json!(wanted.serving.then_some("true"));
        let mut annotations = desired.metadata.annotations.clone();
        annotations.extend(marks::present([
            (SECRET_ANNOTATION, wanted.secret.clone()),
            (
                CLUSTER_STATE_ANNOTATION,
                wanted.serving.then(|| "existing".to_owned()),
            ),
        ]));
        let mut change = json!({ "metadata": { "labels": labels, "annotations": annotations } });
        for (key, value) in eviction_changes(desired, self.pod(ordinal)?.annotations()) {
            change["metadata"]["annotations"][key] = json!(value);
        }
        // After `--cascade=orphan`, or restored by a tool such as Velero.
        if self.pod(ordinal)?.owner_references().is_empty() {
            change["metadata"]["ownerReferences"] = json!([desired.owner]);
        }
        self.patch(self.pod(ordinal)?, change).await
    }

    pub(super) async fn clear_request(&self, ordinal: Ordinal, request: &str) -> Applied {
        self.annotate(self.pod(ordinal)?, json!({ request: null }))
            .await
    }

    pub(super) async fn delete_pod(&self, ordinal: Ordinal, cause: StopCause) -> Applied {
        let pod = self.pod(ordinal)?;
        if cause == StopCause::Abandoned {
            return Ok(self.objects.force_delete(pod).await?);
        }
        if cause == StopCause::OutOfDate {
            // Lets the next pod have the spec's inputs. It fails if the claim was deleted
            // meanwhile.
            self.annotate(
                self.claim(ordinal)?,
                json!({ INPUTS_ANNOTATION: self.view.inputs }),
            )
            .await?;
        }
        if cause.evicts(self.view, ordinal) {
            return Ok(self.objects.evict(pod).await?);
        }
        self.delete(Some(pod)).await
    }

    pub(super) async fn check_update(&self, ordinal: Ordinal) -> Applied {
        let (view, volume) = (self.view, self.volume(ordinal)?);
        // The restart asks again. Asking now spares the check pod, and the backup of an upgrade.
        self.admit_member(ordinal, &PodInputs::of(&view.desired))
            .await?;

        // The check pod's affinity must tell this member from the others.
        let member = self.pod(ordinal)?;
        if !member.labels().contains_key(MEMBER_LABEL) {
            let labels = json!({ MEMBER_LABEL: member.name_any() });
            match self
                .patch(member, json!({ "metadata": { "labels": labels } }))
                .await
            {
                // The check is then only less exact, and the update replaces this pod.
                Err(ApplyError::Request(error)) if error.is_about_duplicate_port() => {}
                result => result?,
            }
        }

        let check = if is_relocating(view, self.slot(ordinal)?) {
            build_placement_check_pod(view, ordinal, member)
        } else {
            build_check_pod(view, volume, member)
        };
        self.create_helper(&check).await
    }

    pub(super) async fn hibernate(&self, ordinals: &[Ordinal]) -> Applied {
        let mut deletions = Vec::new();
        for ordinal in ordinals {
            deletions.push(self.delete(Some(self.pod(*ordinal)?)));
        }
        try_join_all(deletions).await.map(drop)
    }

    pub(super) async fn start_mirror(&self, task: &Task) -> Applied {
        let (view, desired) = (self.view, &self.view.desired);

        // The first member's pod is created only when the source has stopped, which is too late to
        // learn that Kubernetes refuses it.
        let cutover = desired.cutover.as_ref();
        if matches!(task, Task::CutOver { .. }) && cutover.is_some_and(CutoverSpec::is_rehearsed) {
            let volume = self.volume(Ordinal::FIRST)?;
            let member = build_pod(view, volume, &PodInputs::of(desired), Start::Joining);
            let admitted = self.dry_run_pod(&member).await;
            admitted.map_err(|error| ApplyError::NotAdmitted(error.to_string()))?;
        }

        let pod = build_mirror(view, required(desired.mirror.as_ref())?, task);
        self.create_helper(&pod).await
    }

    pub(super) async fn create_helper(&self, pod: &Pod) -> Applied {
        let creating = self.claims.create(self.objects, pod);
        Ok(Box::pin(creating).await??)
    }

    pub(super) async fn delete_helper(&self, helper: Helper) -> Applied {
        let pod = match helper {
            Helper::Restore => self.view.backups.restore_pod.as_deref(),
            Helper::Bucket => self.view.backups.bucket_pod.as_deref(),
            Helper::Mirror => return self.delete_mirror().await,
            Helper::Check => self.live.pods.get(&helper.pod_name(&self.view.desired)),
        };
        self.delete(pod).await
    }

    async fn delete_mirror(&self) -> Applied {
        let pod = required(self.view.mirror.pod.as_deref())?;

        // After a cut-over, writes are paused until the first member runs, and that member waits
        // for this deletion. The mirror has exited and is not restarted, so nothing is gained by
        // waiting for the kubelet to tear the pod down. Any other mirror needs its grace period to
        // lift the write block.
        if pod_state::outcome(pod, Helper::Mirror.name()).has_succeeded() {
            return Ok(self.objects.force_delete(pod).await?);
        }
        self.delete(Some(pod)).await
    }
}
