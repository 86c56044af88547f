//! Reads the current state of a store and its Kubernetes objects, on every pass.
//!
//! Reads go to the API server, not to a cache: a stale cache makes an operator create twice, and a
//! pass needs only a handful of reads. The store is queried at its pod's address, so the response
//! comes from that member whatever the Service selects. Decisions are left to `plan/`.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Service};
use kube::core::DeserializeGuard;
use kube::{Resource, ResourceExt};

use super::build::helper::Helper;
use super::build::service::CLIENT_PORT;
use super::build::{CLUSTER_LABEL, CLUSTER_UID_LABEL, MANAGED_BY_LABEL};
use super::plan::{Attempt, expired_backups};
use super::validate::Desired;
use crate::crd::{LastDefragmentation, StoreBackup, StoreCluster, StoreClusterStatus};
use crate::memory::StoreMemory;
use crate::objects::{MANAGER, Objects, RequestError, has_label, is_owned_by, is_terminating};
use crate::store_client::{StoreClient, StoreReport};

/// The progress of the defragmentation that this process started.
#[derive(Clone, Debug, PartialEq)]
pub enum Defragmentation {
    Running,
    Ended(LastDefragmentation),
    Failed(String),
}

/// The result of querying the store.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum StoreView {
    /// There is no running pod with an address.
    #[default]
    NoAddress,
    Unreachable(String),
    Up(StoreReport),
}

impl StoreView {
    /// The report, if the store answered.
    pub fn report(&self) -> Option<&StoreReport> {
        match self {
            Self::Up(report) => Some(report),
            Self::NoAddress | Self::Unreachable(_) => None,
        }
    }
}

/// The observed state: the planner's input, together with `Desired`.
#[derive(Clone, Debug, Default)]
pub struct Observed {
    /// Seconds since the epoch.
    pub now: i64,
    pub client_service: Option<Service>,
    pub peer_service: Option<Service>,
    pub volume: Option<PersistentVolumeClaim>,
    pub backup_volume: Option<PersistentVolumeClaim>,
    pub pod: Option<Pod>,
    pub restore_pod: Option<Pod>,
    pub check_pod: Option<Pod>,
    pub store: StoreView,
    /// The StoreBackups of this StoreCluster, excluding those of earlier stores of the same name.
    pub backups: Vec<StoreBackup>,
    /// The backup from which this new store is restored.
    pub restore_backup: Option<StoreBackup>,
    /// Backups that stores in the namespace are restoring. Read only when a backup has expired.
    pub backups_in_use: Vec<String>,
    /// The status that the previous pass wrote.
    pub last_status: StoreClusterStatus,
    pub attempts: Vec<Attempt>,
    pub defragmentation: Option<Defragmentation>,
}

impl Observed {
    /// Whether the store has ever answered.
    pub fn has_answered(&self) -> bool {
        self.last_status.cluster_id.is_some()
    }

    pub fn helper(&self, helper: Helper) -> Option<&Pod> {
        match helper {
            Helper::Restore => self.restore_pod.as_ref(),
            Helper::Check => self.check_pod.as_ref(),
        }
    }
}

/// Reads the state of one StoreCluster.
pub async fn observe(
    objects: &Objects<'_>,
    store: &dyn StoreClient,
    cluster: &StoreCluster,
    desired: &Desired,
    memory: &StoreMemory,
    now: i64,
) -> Result<Observed, RequestError> {
    let pod: Option<Pod> = objects.get(&desired.member_name()).await?;
    let mut observed = Observed {
        now,
        client_service: objects.get(&desired.client_service()).await?,
        peer_service: objects.get(&desired.peer_service()).await?,
        volume: objects.get(&desired.volume_name()).await?,
        check_pod: objects.get(&Helper::Check.pod_name(desired)).await?,
        backups: objects
            .list(&format!("{CLUSTER_LABEL}={}", desired.name))
            .await?,
        // Read before querying the store, so the store's sizes are at least as new as the result.
        defragmentation: memory.defragmentation.as_ref().map(|run| match run.get() {
            None => Defragmentation::Running,
            Some(Ok(figures)) => Defragmentation::Ended(figures.clone()),
            Some(Err(error)) => Defragmentation::Failed(error.clone()),
        }),
        store: query_store(store, pod.as_ref().filter(|pod| is_ours(desired, *pod))).await,
        pod,
        last_status: cluster.status.clone().unwrap_or_default(),
        attempts: memory.attempts.clone(),
        ..Observed::default()
    };
    observed
        .backups
        .retain(|backup| is_backup_of(backup, desired));
    if let Some(backup) = desired
        .backup
        .as_ref()
        .filter(|b| b.claim_to_create.is_some())
    {
        observed.backup_volume = objects.get(&backup.claim).await?;
    }
    if let Some(name) = awaited_backup(cluster) {
        let backup = objects.get::<DeserializeGuard<StoreBackup>>(name).await?;
        observed.restore_backup = backup.and_then(|guard| guard.0.ok());
        observed.restore_pod = objects.get(&Helper::Restore.pod_name(desired)).await?;
    }
    if !expired_backups(desired, &observed).is_empty() {
        let stores = objects.list::<StoreCluster>("").await?;
        observed.backups_in_use = stores
            .iter()
            .filter_map(awaited_backup)
            .map(str::to_owned)
            .collect();
    }
    Ok(observed)
}

/// The backup from which the store is restored, until the store has first answered.
pub fn awaited_backup(cluster: &StoreCluster) -> Option<&str> {
    let answered = cluster
        .status
        .as_ref()
        .is_some_and(|s| s.cluster_id.is_some());
    let restore = &cluster.spec.bootstrap.as_ref()?.restore;
    (!answered).then_some(&restore.backup_ref.name)
}

/// Whether an object belongs to this store. The owner reference decides. An object without a
/// controller (a retained claim, or after `--cascade=orphan`) is matched by the operator's labels.
/// For a claim, which a user may prepare, the label with the store's name is enough.
pub fn is_ours<K: Resource<DynamicType = ()>>(desired: &Desired, object: &K) -> bool {
    let controlled = object
        .owner_references()
        .iter()
        .any(|o| o.controller == Some(true));
    let named = has_label(object, CLUSTER_LABEL, &desired.name)
        && (has_label(object, MANAGED_BY_LABEL, MANAGER)
            || K::kind(&()) == "PersistentVolumeClaim");
    is_owned_by(object, &desired.uid)
        || (!controlled && (named || has_label(object, CLUSTER_UID_LABEL, &desired.uid)))
}

/// Matches by UID, because names are reused. A backup that has not started has only the name.
fn is_backup_of(backup: &StoreBackup, desired: &Desired) -> bool {
    let uid = backup.status.as_ref().and_then(|s| s.cluster_uid.as_ref());
    backup.spec.cluster_ref.name == desired.name && uid.is_none_or(|uid| *uid == desired.uid)
}

async fn query_store(store: &dyn StoreClient, pod: Option<&Pod>) -> StoreView {
    let Some(endpoint) = pod.and_then(pod_endpoint) else {
        return StoreView::NoAddress;
    };
    match store.report(&endpoint).await {
        Ok(report) => StoreView::Up(report),
        Err(error) => StoreView::Unreachable(error.to_string()),
    }
}

/// The client URL at the pod's own IP address.
pub fn pod_endpoint(pod: &Pod) -> Option<String> {
    let status = pod.status.as_ref()?;
    if is_terminating(pod) || status.phase.as_deref() != Some("Running") {
        return None;
    }
    let ip = status.pod_ip.as_deref()?;
    // An IPv6 address needs brackets in a URL.
    Some(if ip.contains(':') {
        format!("http://[{ip}]:{CLIENT_PORT}")
    } else {
        format!("http://{ip}:{CLIENT_PORT}")
    })
}
