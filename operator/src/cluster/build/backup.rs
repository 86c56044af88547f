//! The StoreBackups that the operator makes. They have no owner: backups are what is left when the
//! StoreCluster is gone.

use kube::ResourceExt;

use super::{CLUSTER_LABEL, CLUSTER_UID_LABEL};
use crate::clock;
use crate::cluster::validate::Desired;
use crate::crd::{ClusterRef, StoreBackup, StoreBackupSpec};

/// Marks a StoreBackup the schedule made, and that retention may delete.
pub const SCHEDULED_LABEL: &str = "ballast.dev/scheduled";
/// The moment it was made for.
const SCHEDULED_AT_ANNOTATION: &str = "ballast.dev/scheduled-at";

/// A backup that retention never deletes.
pub fn build_backup(desired: &Desired, name: &str) -> StoreBackup {
    let cluster_ref = ClusterRef {
        name: desired.name.clone(),
    };
    let mut backup = StoreBackup::new(name, StoreBackupSpec { cluster_ref });
    backup.metadata.namespace = Some(desired.namespace.clone());
    backup.labels_mut().extend([
        (CLUSTER_LABEL.to_owned(), desired.name.clone()),
        (CLUSTER_UID_LABEL.to_owned(), desired.uid.clone()),
    ]);
    backup
}

/// The backup of one moment of the schedule.
pub fn build_scheduled_backup(desired: &Desired, name: &str, due: i64) -> StoreBackup {
    let mut backup = build_backup(desired, name);
    backup
        .labels_mut()
        .insert(SCHEDULED_LABEL.to_owned(), "true".to_owned());
    backup.annotations_mut().insert(
        SCHEDULED_AT_ANNOTATION.to_owned(),
        clock::at(due).0.to_string(),
    );
    backup
}
