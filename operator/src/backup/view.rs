//! What is known of a StoreBackup and its store when a step is chosen.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};

use crate::cluster::desired::Desired;
use crate::crd::{StoreBackup, StoreClusterStatus};

/// Deadline of a running backup after `spec.backup` was removed from its StoreCluster.
pub(super) const FALLBACK_DEADLINE_SECS: i64 = 3600;

/// The planner's input.
#[derive(Clone, Debug)]
pub(crate) struct View {
    /// Seconds since the epoch.
    pub now: i64,
    pub backup: StoreBackup,
    /// The StoreCluster, or a message on why it cannot be backed up.
    pub cluster: Result<Desired, String>,
    /// The status of that StoreCluster.
    pub store: StoreClusterStatus,
    /// The pod with the name of this backup's pod. It may belong to another owner.
    pub pod: Option<Pod>,
    /// The claim with the name that the backup has recorded.
    pub claim: Option<PersistentVolumeClaim>,
    /// The other StoreBackups of that StoreCluster.
    pub others: Vec<StoreBackup>,
}
