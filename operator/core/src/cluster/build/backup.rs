//! Builds the StoreBackups that the operator creates.
//!
//! They have no owner, because backups must outlive their StoreCluster.

use kube::ResourceExt;

use super::owned;
use crate::clock;
use crate::cluster::desired::Desired;
use crate::cluster::desired::names::Ordinal;
use crate::crd::labels::{
    CLUSTER_LABEL, CLUSTER_UID_LABEL, SCHEDULED_AT_ANNOTATION, SCHEDULED_LABEL,
    WITHOUT_QUORUM_REQUEST,
};
use crate::crd::{ClusterRef, StoreBackup, StoreBackupSpec};

/// The container that writes a backup's file.
pub const BACKUP_CONTAINER: &str = "backup";
/// The container that removes the file; also the agent's subcommand.
pub const REMOVE_CONTAINER: &str = "remove";
/// The container that looks for the file; also the agent's subcommand.
pub const FIND_CONTAINER: &str = "find";
/// The container that proves the file; also the agent's subcommand.
pub const VERIFY_CONTAINER: &str = "verify";

/// A backup that retention never deletes.
pub fn build_backup(desired: &Desired, name: &str) -> StoreBackup {
    let cluster_ref = ClusterRef {
        name: desired.name.clone(),
    };
    let mut backup = StoreBackup::new(name, StoreBackupSpec { cluster_ref });
    backup.metadata.namespace = Some(desired.namespace.clone());
    backup.metadata.annotations = owned(desired, String::new()).annotations;
    backup.labels_mut().extend(desired.metadata.labels.clone());
    backup.labels_mut().extend([
        (CLUSTER_LABEL.to_owned(), desired.name.clone()),
        (CLUSTER_UID_LABEL.to_owned(), desired.uid.clone()),
    ]);
    backup
}

/// The backup for the scheduled time `due`.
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

/// The backup of the member that has the most data after a lost quorum.
pub fn build_survivor_backup(desired: &Desired, name: &str, ordinal: Ordinal) -> StoreBackup {
    let mut backup = build_backup(desired, name);
    backup.annotations_mut().insert(
        WITHOUT_QUORUM_REQUEST.to_owned(),
        desired.member_name(ordinal),
    );
    backup
}

/// Name of the pod that writes a backup's file, and of those that later look for it.
pub fn run_pod_name(backup: &str) -> String {
    format!("{backup}-run")
}
