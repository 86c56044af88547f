//! Reads the objects that concern a store's backups and its restore.

use kube::core::DeserializeGuard;

use crate::cluster::build::CLUSTER_LABEL;
use crate::cluster::build::helper::Helper;
use crate::cluster::plan::expired_backups;
use crate::cluster::validate::Desired;
use crate::cluster::view::View;
use crate::crd::{StoreBackup, StoreCluster};
use crate::objects::{Objects, RequestError};

pub(super) async fn observe(
    objects: &Objects<'_>,
    cluster: &StoreCluster,
    view: &mut View,
) -> Result<(), RequestError> {
    let (desired, backups) = (&view.desired, &mut view.backups);
    backups.all = objects
        .list(&format!("{CLUSTER_LABEL}={}", desired.name))
        .await?;
    backups.all.retain(|backup| is_backup_of(backup, desired));
    if let Some(backup) = desired
        .backup
        .as_ref()
        .filter(|b| b.claim_to_create.is_some())
    {
        backups.volume = objects.get(&backup.claim).await?.map(Box::new);
    }
    if let Some(name) = awaited_backup(cluster) {
        let backup = objects.get::<DeserializeGuard<StoreBackup>>(name).await?;
        backups.restore_source = backup.and_then(|guard| guard.0.ok()).map(Box::new);
        backups.restore_pod = objects
            .get(&Helper::Restore.pod_name(desired))
            .await?
            .map(Box::new);
    }
    if !expired_backups(view).is_empty() {
        let stores = objects.list::<StoreCluster>("").await?;
        view.backups.in_use = stores
            .iter()
            .filter_map(awaited_backup)
            .map(str::to_owned)
            .collect();
    }
    Ok(())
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

/// Matches by UID, because names are reused. A backup that has not started has only the name.
fn is_backup_of(backup: &StoreBackup, desired: &Desired) -> bool {
    let uid = backup.status.as_ref().and_then(|s| s.cluster_uid.as_ref());
    backup.spec.cluster_ref.name == desired.name && uid.is_none_or(|uid| *uid == desired.uid)
}
