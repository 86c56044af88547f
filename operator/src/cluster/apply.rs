//! Applies one planned step, through the Kubernetes API or the store's API.
//!
//! No step waits for long work: a defragmentation is started here, and a later pass reads its
//! result. A claim's size and owner are patched separately, so a refusal of one cannot block the
//! other.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use serde::Serialize;
use serde_json::{Value, json};

use super::build::backup::{build_backup, build_scheduled_backup};
use super::build::helper::{
    RESTORED_FOR_ANNOTATION, REVISION_ANNOTATION, build_check_pod, build_restore_pod,
};
use super::build::pod::{Start, build_pod};
use super::build::service::{build_client_service, build_peer_service};
use super::build::store_labels;
use super::build::volume::{build_backup_volume, build_data_volume};
use super::observe::{Observed, pod_endpoint};
use super::plan::{ServiceKind, Step};
use super::validate::Desired;
use crate::clock;
use crate::crd::{LastDefragmentation, WhenDeleted};
use crate::memory::{DefragmentationResult, StoreMemory};
use crate::objects::{Kind, Objects, RequestError};
use crate::quantity::human;
use crate::store_client::{StoreClient, StoreError, StoreReport};

/// A failure to apply a step.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    #[error(transparent)]
    Request(#[from] RequestError),
    #[error("cannot disarm the NOSPACE alarm: {0}")]
    Disarm(StoreError),
    #[error("internal error: the step refers to an object that was not observed")]
    NotObserved,
}

/// On success, the note for the step's event.
type Applied = Result<String, ApplyError>;

/// The clients and the state that a step needs.
pub struct Applier<'a> {
    pub objects: &'a Objects<'a>,
    pub store: &'a Arc<dyn StoreClient>,
    pub desired: &'a Desired,
    pub observed: &'a Observed,
}

impl Applier<'_> {
    /// Applies the step and describes the change.
    pub async fn apply(&self, step: &Step, memory: &mut StoreMemory) -> Applied {
        let (desired, observed) = (self.desired, self.observed);
        let backup_volume = || {
            required(
                desired
                    .backup
                    .as_ref()
                    .and_then(|b| build_backup_volume(desired, b)),
            )
        };
        match step {
            Step::Idle | Step::Wait(_) => Ok("nothing".to_owned()),
            Step::ApplyService(kind) => {
                let service = match kind {
                    ServiceKind::Client => build_client_service(desired),
                    ServiceKind::Peer => build_peer_service(desired),
                };
                self.objects.apply(&service).await?;
                Ok(format!("applied Service {}", service.name_any()))
            }
            Step::CreateVolume => self.create(&build_data_volume(desired)).await,
            Step::CreateBackupVolume => self.create(&backup_volume()?).await,
            Step::UpdateVolume => {
                self.grow(observed.volume.as_ref(), build_data_volume(desired))
                    .await
            }
            Step::UpdateBackupVolume => {
                self.grow(observed.backup_volume.as_ref(), backup_volume()?)
                    .await
            }
            Step::SetVolumeOwner => self.set_volume_owner().await,
            Step::RestorePod(source) => self.create(&build_restore_pod(desired, source)).await,
            Step::RecordRestore => self.record_restore().await,
            Step::CheckUpdate => {
                self.objects
                    .admit(&build_pod(desired, &Start::Existing))
                    .await?;
                self.create(&build_check_pod(desired, required(observed.pod.as_ref())?))
                    .await
            }
            Step::DeleteHelper(helper) => self.delete(observed.helper(*helper), "not needed").await,
            Step::CreatePod(start) => self.create(&build_pod(desired, start)).await,
            Step::LabelPod => {
                let change = json!({ "metadata": { "labels": store_labels(desired) } });
                self.patch::<Pod>(observed.pod.as_ref(), change, "restored the labels of")
                    .await
            }
            Step::DeletePod(fault) => {
                self.delete(observed.pod.as_ref(), &format!("{fault:?}"))
                    .await
            }
            Step::Defragment(_) => self.start_defragmentation(memory),
            Step::DisarmNoSpace => self.disarm().await,
            Step::CreateBackup { name, due } => {
                self.create(&build_scheduled_backup(desired, name, *due))
                    .await
            }
            Step::CreateLastBackup { name } => self.create(&build_backup(desired, name)).await,
            Step::DeleteBackup { name } => {
                let backup = observed.backups.iter().find(|b| b.name_any() == *name);
                self.delete(backup, "expired").await
            }
        }
    }

    async fn grow(
        &self,
        live: Option<&PersistentVolumeClaim>,
        built: PersistentVolumeClaim,
    ) -> Applied {
        let change = json!({ "spec": { "resources": required(built.spec)?.resources } });
        self.patch(live, change, "requested more storage for").await
    }

    async fn set_volume_owner(&self) -> Applied {
        let claim = self.observed.volume.as_ref();
        let policy = self.desired.storage.when_deleted;
        let mut owners = required(claim)?.owner_references().to_vec();
        owners.retain(|owner| owner.uid != self.desired.uid);
        owners.extend((policy == WhenDeleted::Delete).then(|| self.desired.owner.clone()));
        let labels = store_labels(self.desired);
        let change = json!({ "metadata": { "labels": labels, "ownerReferences": owners } });
        self.patch(
            claim,
            change,
            &format!("applied whenDeleted: {policy:?} to"),
        )
        .await
    }

    async fn record_restore(&self) -> Applied {
        let pod = required(self.observed.restore_pod.as_ref())?;
        let change = json!({ "metadata": { "annotations": {
            RESTORED_FOR_ANNOTATION: self.desired.uid,
            REVISION_ANNOTATION: pod.annotations().get(REVISION_ANNOTATION),
        } } });
        self.patch(
            self.observed.volume.as_ref(),
            change,
            "restored the backup to",
        )
        .await
    }

    fn start_defragmentation(&self, memory: &mut StoreMemory) -> Applied {
        let (endpoint, report) = self.reachable_store()?;
        let (store, before) = (self.store.clone(), report.clone());
        let result = DefragmentationResult::default();
        memory.defragmentation = Some(result.clone());
        tokio::spawn(async move {
            let ended = defragment(store.as_ref(), &endpoint, &before).await;
            result.get_or_init(|| ended.map_err(|error| error.to_string()));
        });
        Ok(format!(
            "defragmenting a database of {}",
            human(report.db_size)
        ))
    }

    async fn disarm(&self) -> Applied {
        let (endpoint, report) = self.reachable_store()?;
        for member in &report.no_space_members {
            self.store
                .disarm_no_space(&endpoint, *member)
                .await
                .map_err(ApplyError::Disarm)?;
        }
        Ok("disarmed the NOSPACE alarm: the database is below 90% of its quota".to_owned())
    }

    fn reachable_store(&self) -> Result<(String, &StoreReport), ApplyError> {
        let endpoint = self.observed.pod.as_ref().and_then(pod_endpoint);
        required(endpoint.zip(self.observed.store.report()))
    }

    async fn create<K: Kind + Serialize>(&self, object: &K) -> Applied {
        self.objects.create(object).await?;
        Ok(note("created", object))
    }

    async fn patch<K: Kind>(&self, live: Option<&K>, change: Value, what: &str) -> Applied {
        let live = required(live)?;
        self.objects.patch::<K>(live.meta(), change).await?;
        Ok(note(what, live))
    }

    async fn delete<K: Kind>(&self, live: Option<&K>, why: &str) -> Applied {
        let live = required(live)?;
        self.objects.delete(live).await?;
        Ok(format!("{} ({why})", note("deleted", live)))
    }
}

async fn defragment(
    store: &dyn StoreClient,
    endpoint: &str,
    before: &StoreReport,
) -> Result<LastDefragmentation, StoreError> {
    store.defragment(endpoint).await?;
    let after = store.report(endpoint).await?;
    Ok(LastDefragmentation {
        time: clock::now(),
        before_bytes: before.db_size,
        after_bytes: after.db_size,
        // Records that were compacted during the run may already have been copied.
        in_use_bytes: Some(before.db_size_in_use.max(after.db_size_in_use)),
    })
}

fn required<T>(value: Option<T>) -> Result<T, ApplyError> {
    value.ok_or(ApplyError::NotObserved)
}

fn note<K: Kind>(what: &str, object: &K) -> String {
    format!("{what} {} {}", K::kind(&()), object.name_any())
}
