//! Applies the steps that change claims.
//!
//! A claim's size and owner are patched separately, so a refusal of one cannot block the other.

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use kube::ResourceExt;
use serde_json::json;

use super::{Applied, Applier, ApplyError, required};
use crate::clock;
use crate::cluster::build::helper::restored_revision;
use crate::cluster::build::neighbours::keep_from_pruning;
use crate::cluster::build::store_labels;
use crate::cluster::build::volume::build_backup_volume;
use crate::cluster::desired::names::Ordinal;
use crate::crd::labels::{
    GROWN_ANNOTATION, PROGRESS_ANNOTATION, RESTORED_FOR_ANNOTATION, RESTORED_POINT_ANNOTATION,
    RESTORED_REVISION_ANNOTATION, RETIRED_ANNOTATION,
};
use crate::quantity;

impl Applier<'_> {
    pub(super) fn claim(&self, ordinal: Ordinal) -> Result<&PersistentVolumeClaim, ApplyError> {
        required(self.live.claims.get(&self.volume(ordinal)?.name))
    }

    pub(super) async fn grow(&self, claim: &PersistentVolumeClaim, size: &Quantity) -> Applied {
        let change = json!({ "spec": { "resources": { "requests": { "storage": size } } } });
        self.patch(claim, change).await
    }

    /// One patch, so that no claim is marked whose expansion was refused.
    pub(super) async fn auto_grow(&self, ordinal: Ordinal, bytes: i64) -> Applied {
        let mark = format!("{}/{bytes}", self.view.now);
        let change = json!({
            "metadata": { "annotations": { GROWN_ANNOTATION: mark } },
            "spec": { "resources": { "requests": { "storage": quantity::exact(bytes) } } },
        });
        self.patch(self.claim(ordinal)?, change).await
    }

    pub(super) async fn set_volume_owner(&self, name: &str) -> Applied {
        let (desired, claim) = (&self.view.desired, required(self.live.claims.get(name))?);
        let change = json!({ "metadata": {
            "labels": store_labels(desired),
            "annotations": desired.claim_annotations,
            "ownerReferences": self.other_owners(claim),
        } });
        self.patch(claim, change).await
    }

    pub(super) async fn protect_volume(&self, name: &str) -> Applied {
        let claim = required(self.live.claims.get(name))?;
        let mut metadata = claim.metadata.clone();
        keep_from_pruning(&mut metadata);
        self.annotate(claim, json!(metadata.annotations)).await
    }

    pub(super) async fn retain_volume(&self, name: &str) -> Applied {
        let claim = required(self.live.claims.get(name))?;
        let change = json!({ "metadata": {
            "annotations": { RETIRED_ANNOTATION: clock::at(self.view.now) },
            "ownerReferences": self.other_owners(claim),
        } });
        self.patch(claim, change).await
    }

    pub(super) async fn record_progress(&self, ordinal: Ordinal) -> Applied {
        let applied = required(self.slot(ordinal)?.progress)?.applied;
        let progress = json!({ PROGRESS_ANNOTATION: format!("{}/{applied}", self.view.now) });
        self.annotate(self.claim(ordinal)?, progress).await
    }

    pub(super) async fn record_restore(&self) -> Applied {
        let pod = required(self.view.backups.restore_pod.as_deref())?;
        let desired = &self.view.desired;
        // The pod of an archive's restore reports a point in place of a revision.
        let result = match required(desired.restore.as_ref())?.archive {
            Some(_) => RESTORED_POINT_ANNOTATION,
            None => RESTORED_REVISION_ANNOTATION,
        };
        let restored =
            json!({ RESTORED_FOR_ANNOTATION: desired.uid, result: restored_revision(pod) });
        self.annotate(self.claim(Ordinal::FIRST)?, restored).await
    }

    pub(super) async fn record_switch(&self) -> Applied {
        let revision = self.view.mirror.state().map(|it| it.revision.to_string());
        let uid = &self.view.desired.uid;
        let filled =
            json!({ RESTORED_FOR_ANNOTATION: uid, RESTORED_REVISION_ANNOTATION: revision });
        self.annotate(self.claim(Ordinal::FIRST)?, filled).await
    }

    pub(super) async fn create_backup_volume(&self) -> Applied {
        let desired = &self.view.desired;
        let claim = desired
            .backup
            .as_ref()
            .and_then(|backup| build_backup_volume(desired, backup));
        self.create(&required(claim)?).await
    }

    pub(super) async fn grow_backup_volume(&self) -> Applied {
        let backup = self.view.desired.backup.as_ref();
        let size = backup.and_then(|backup| backup.claim_to_create()?.1.size.as_ref());
        self.grow(
            required(self.view.backups.volume.as_deref())?,
            required(size)?,
        )
        .await
    }

    fn other_owners(&self, claim: &PersistentVolumeClaim) -> Vec<OwnerReference> {
        let mut owners = claim.owner_references().to_vec();
        owners.retain(|owner| owner.uid != self.view.desired.uid);
        owners
    }
}
