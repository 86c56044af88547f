//! Applies one planned step, through the Kubernetes API or the store's API.
//!
//! No step waits for long work: it starts the work, and a later pass observes the result.

mod claims;
mod dry_run;
mod in_place;
mod members;
mod pods;
mod secrets;

use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kube::ResourceExt;
use serde::Serialize;
use serde_json::{Value, json};

use super::build::archive::{build_archive_restore_pod, build_archiver};
use super::build::backup::{build_backup, build_scheduled_backup, build_survivor_backup};
use super::build::budget::build_budget;
use super::build::helper::{build_bucket_pod, build_restore_pod, build_search_pod};
use super::build::marks::volume_annotations_patch;
use super::build::service::{build_client_service, build_peer_service};
use super::build::volume::build_data_volume;
use super::cleanup::disown_data;
use super::desired::names::Ordinal;
use super::memory::StoreMemory;
use super::observe::Live;
use super::plan::{Singleton, Step, comeback};
use super::shared_claims::{ClaimInUse, SharedClaims};
use super::view::{Slot, View, Volume};
use crate::crd::labels::{DELETE_FILE_REQUEST, LEAD_REQUEST};
use crate::objects::{Kind, Objects, RequestError};
use crate::store::accounts::AccountChange;
use crate::store::{Alarm, AlarmType, Change, StoreClient, StoreError};

/// A failure to apply a step.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ApplyError {
    #[error(transparent)]
    Request(#[from] RequestError),
    /// A dry run without an answer counts too, because a webhook that hangs may be the cause.
    #[error(
        "nothing is stopped, because the new pod fails its dry run: {0}; remove that cause, or \
         take the change back"
    )]
    NotAdmitted(String),
    #[error(
        "nothing is stopped, because the new pod could not get to its volume: {0}; remove that \
         cause, or replace the member"
    )]
    NoNode(String),
    #[error("nothing is stopped, because the new volume fails its dry run: {0}")]
    NoVolume(String),
    #[error(transparent)]
    ClaimInUse(#[from] ClaimInUse),
    #[error(transparent)]
    Store(#[from] StoreError),
    #[error("cannot issue a certificate: {0}")]
    Certificate(#[from] rcgen::Error),
    #[error("cannot create a Certificate: cert-manager is not installed")]
    NoCertManager,
    #[error("the step needs an object that was not observed, or a member that does not answer")]
    NotObserved,
}

impl ApplyError {
    /// Whether a retry is unlikely to help.
    pub(crate) fn is_refusal(&self) -> bool {
        match self {
            Self::Request(error) => error.is_refusal(),
            Self::NotAdmitted(_)
            | Self::NoNode(_)
            | Self::NoVolume(_)
            | Self::Store(StoreError::Refused(_))
            | Self::Certificate(_)
            | Self::NoCertManager => true,
            Self::ClaimInUse(_) | Self::Store(_) | Self::NotObserved => false,
        }
    }
}

type Applied = Result<(), ApplyError>;

/// The clients and the state that a step needs.
pub(crate) struct Applier<'a> {
    pub objects: &'a Objects<'a>,
    pub store: &'a Arc<dyn StoreClient>,
    pub view: &'a View,
    pub live: &'a Live,
    pub claims: &'a SharedClaims,
}

impl Applier<'_> {
    // Long because it is the table from steps to calls.
    pub(crate) async fn apply(&self, step: &Step, memory: &mut StoreMemory) -> Applied {
        let (view, desired) = (self.view, &self.view.desired);
        if let Some(comeback) = comeback(view, step) {
            self.admit(comeback).await?;
        }

        match step {
            Step::Idle | Step::Wait(_) => Ok(()),
            Step::Apply(object) => Ok(self.apply_singleton(*object).await?),

            Step::CreateVolume(ordinal, marks) => {
                let name = view.next_volume_name(*ordinal);
                let bytes = view.new_volume_bytes();
                self.create(&build_data_volume(desired, name, bytes, marks))
                    .await
            }
            Step::MarkVolume(ordinal, marks) => {
                self.annotate(self.claim(*ordinal)?, volume_annotations_patch(marks))
                    .await
            }
            Step::RecordProgress(ordinal) => self.record_progress(*ordinal).await,
            Step::UpdateVolume(ordinal) => {
                self.grow(self.claim(*ordinal)?, &desired.storage.size)
                    .await
            }
            Step::KeepData => {
                Ok(disown_data(self.objects, &desired.uid, &view.certificates.owned).await?)
            }
            Step::SetVolumeOwner(name) => self.set_volume_owner(name).await,
            Step::GrowVolume(ordinal, bytes) => self.auto_grow(*ordinal, *bytes).await,
            Step::ProtectVolume(name) => self.protect_volume(name).await,
            Step::DeleteVolume(name) => self.delete(self.live.claims.get(name)).await,
            Step::RetainVolume(name) => self.retain_volume(name).await,

            Step::CreatePod {
                ordinal,
                start,
                stable,
            } => self.create_pod(*ordinal, *start, *stable).await,
            Step::LabelPod(ordinal, marks) => self.mark_pod(*ordinal, marks).await,
            Step::DeletePod(ordinal, cause) => self.delete_pod(*ordinal, *cause).await,
            Step::Hibernate(ordinals) => self.hibernate(ordinals).await,
            Step::CheckUpdate(ordinal) => self.check_update(*ordinal).await,
            Step::DeleteHelper(helper) => self.delete_helper(*helper).await,

            Step::AddLearner { ordinal, scheme } => {
                let peer_url = desired.peer_url(*ordinal, *scheme);
                self.change(Change::AddLearner { peer_url }).await
            }
            Step::PromoteLearner(ordinal) => self.change(Change::Promote(self.id(*ordinal)?)).await,
            Step::RemoveMember(ordinal, _) => self.change(Change::Remove(self.id(*ordinal)?)).await,
            Step::SetPeerUrl { ordinal, scheme } => {
                let (id, peer_url) = (self.id(*ordinal)?, desired.peer_url(*ordinal, *scheme));
                self.change(Change::SetPeerUrl { id, peer_url }).await
            }
            Step::MoveLeader(ordinal) => self.change(Change::MoveLeader(self.id(*ordinal)?)).await,
            Step::ConfirmLeader(ordinal) => self.clear_request(*ordinal, LEAD_REQUEST).await,

            Step::TrustAuthority => self.trust_authority().await,
            Step::RetireAuthority => self.retire_authority().await,
            Step::RequestCertificate(holder) => self.request_certificate(holder).await,
            Step::IssueCertificate(holder) => self.issue_certificate(holder).await,
            Step::UpdateSecret(holder) => self.update_secret(holder).await,
            Step::DeleteSecret(name) => self.delete_secret(name).await,

            Step::UpdateAccounts(changes) => self.change_accounts(changes).await,
            Step::EnableAuth => self.change_accounts(&[AccountChange::Enable]).await,
            Step::DisableAuth => self.change_accounts(&[AccountChange::Disable]).await,
            Step::ConfirmAccounts(role) => {
                self.change_accounts(&[AccountChange::AddRole(role.clone())])
                    .await
            }

            Step::Defragment(ordinal, cause) => self.defragment(*ordinal, *cause, memory).await,
            Step::Compact(revision) => self.change(Change::Compact(*revision)).await,
            Step::DisarmNoSpace => self.disarm_no_space().await,
            Step::DisarmCorrupt(id) => {
                let (member, kind) = (Some(*id), AlarmType::Corrupt);
                self.change(Change::Disarm(Alarm { member, kind })).await
            }
            Step::ReportLoss(seen_revision) => self.report_loss(*seen_revision).await,
            Step::AcceptLoss => self.change(Change::AcceptLoss).await,

            Step::CreateBackupVolume => self.create_backup_volume().await,
            Step::UpdateBackupVolume => self.grow_backup_volume().await,
            Step::CheckBucket => {
                self.create_helper(&build_bucket_pod(desired, required(desired.bucket())?))
                    .await
            }
            Step::SearchBucket => {
                let pod = build_search_pod(desired, required(desired.archive_bucket())?);
                self.create_helper(&pod).await
            }
            Step::RestorePod(source) => {
                self.create_helper(&build_restore_pod(
                    view,
                    &self.volume(Ordinal::FIRST)?.name,
                    source,
                ))
                .await
            }
            Step::RestoreArchive(restore) => {
                let claim = &self.volume(Ordinal::FIRST)?.name;
                self.create_helper(&build_archive_restore_pod(view, claim, restore))
                    .await
            }
            Step::RecordRestore => self.record_restore().await,
            Step::StartMirror(task) => self.start_mirror(task).await,
            Step::RecordSwitch => self.record_switch().await,
            Step::CreateBackup { name, due } => {
                self.create(&build_scheduled_backup(desired, name, *due))
                    .await
            }
            Step::CreateSafetyBackup { name } => self.create(&build_backup(desired, name)).await,
            Step::SaveSurvivor { name, ordinal } => {
                self.create(&build_survivor_backup(desired, name, *ordinal))
                    .await
            }
            Step::DeleteBackup { name } => {
                let backup = required(view.backups.all.iter().find(|b| b.name_any() == *name))?;
                self.annotate(backup, json!({ DELETE_FILE_REQUEST: "true" }))
                    .await?;
                self.delete(Some(backup)).await
            }

            Step::InPlace(step) => self.restore_in_place(step).await,

            Step::StartArchiver => {
                self.create_helper(&build_archiver(view, required(desired.archive())?))
                    .await
            }
            Step::StopArchiver(_) => self.delete(view.archiver.pod.as_deref()).await,
            Step::AbandonArchiver => {
                let pod = required(view.archiver.pod.as_deref())?;
                Ok(self.objects.force_delete(pod).await?)
            }
        }
    }

    async fn apply_singleton(&self, object: Singleton) -> Result<(), RequestError> {
        let (objects, desired) = (self.objects, &self.view.desired);
        match object {
            Singleton::PeerService => objects.apply(&build_peer_service(desired)).await,
            Singleton::ClientService => {
                objects
                    .apply(&build_client_service(desired, &self.live.routes))
                    .await
            }
            Singleton::Budget => objects.apply(&build_budget(self.view)).await,
        }
    }

    fn slot(&self, ordinal: Ordinal) -> Result<&Slot, ApplyError> {
        required(self.view.slots.get(&ordinal))
    }

    fn volume(&self, ordinal: Ordinal) -> Result<&Volume, ApplyError> {
        required(self.slot(ordinal)?.volume.as_ref())
    }

    fn pod(&self, ordinal: Ordinal) -> Result<&Pod, ApplyError> {
        required(self.live.pods.get(&self.view.desired.member_name(ordinal)))
    }

    async fn create<K: Kind + Serialize>(&self, object: &K) -> Applied {
        Ok(self.objects.create(object).await?)
    }

    async fn patch<K: Kind>(&self, live: &K, change: Value) -> Applied {
        Ok(self.objects.patch::<K>(live.meta(), change).await?)
    }

    async fn annotate<K: Kind>(&self, live: &K, annotations: Value) -> Applied {
        self.patch(live, json!({ "metadata": { "annotations": annotations } }))
            .await
    }

    async fn delete<K: Kind>(&self, live: Option<&K>) -> Applied {
        Ok(self.objects.delete(required(live)?).await?)
    }
}

fn required<T>(value: Option<T>) -> Result<T, ApplyError> {
    value.ok_or(ApplyError::NotObserved)
}
