//! Reads the objects that concern a store's backups and its restore.

use kube::ResourceExt;
use kube::core::DeserializeGuard;

use super::Live;
use crate::cluster::build::backup::{BACKUP_CONTAINER, run_pod_name};
use crate::cluster::build::helper::Helper;
use crate::cluster::desired::{Desired, DesiredBackup};
use crate::cluster::plan::{bucket_check, expired_backups};
use crate::cluster::view::View;
use crate::crd::labels::CLUSTER_LABEL;
use crate::crd::{RestoreSpec, StoreBackup, StoreCluster, StoreRestore};
use crate::objects::{Objects, RequestError};
use crate::pod_state;

pub(super) async fn observe(
    objects: &Objects<'_>,
    cluster: &StoreCluster,
    view: &mut View,
    live: &Live,
    restores: &[StoreRestore],
) -> Result<(), RequestError> {
    let cluster_id = view.cluster_id().map(|id| id.to_string());
    let (desired, backups) = (&view.desired, &mut view.backups);
    backups.all = objects
        .list(&format!("{CLUSTER_LABEL}={}", desired.name))
        .await?;
    backups
        .all
        .retain(|backup| is_backup_of(backup, desired, cluster_id.as_deref()));
    backups.running = backups.all.iter().map(ResourceExt::name_any).collect();
    backups.running.retain(|name| {
        live.pods.get(&run_pod_name(name)).is_some_and(|pod| {
            pod_state::phase(pod) == "Running"
                && pod_state::container(pod, BACKUP_CONTAINER).is_some()
        })
    });
    if let Some((claim, _)) = desired
        .backup
        .as_ref()
        .and_then(DesiredBackup::claim_to_create)
    {
        backups.volume = objects.get(claim).await?.map(Box::new);
    }
    if let Some(name) = awaited_backup(cluster) {
        let backup = objects.get::<DeserializeGuard<StoreBackup>>(name).await?;
        backups.restore_source = backup.and_then(|guard| guard.0.ok()).map(Box::new);
    }
    let restore_pod = Helper::Restore.pod_name(desired);
    backups.restore_pod = match live.pods.get(&restore_pod) {
        None if pending_restore(cluster).is_some() => objects.get(&restore_pod).await?,
        listed => listed.cloned(),
    }
    .map(Box::new);
    let bucket_pod = Helper::Bucket.pod_name(desired);
    backups.bucket_pod = live.pods.get(&bucket_pod).cloned().map(Box::new);
    // A pod of another owner has no labels to be listed by.
    if backups.bucket_pod.is_none() && desired.bucket().is_some() && bucket_check(view).is_none() {
        view.backups.bucket_pod = objects.get(&bucket_pod).await?.map(Box::new);
    }
    let mut expired = expired_backups(view);
    if !expired.is_empty() {
        let stores = objects.list::<StoreCluster>("").await?;
        let sources: Vec<String> = stores
            .iter()
            .filter_map(|store| pending_restore(store)?.source_name())
            .chain(
                restores
                    .iter()
                    .filter_map(|it| it.spec.source.as_bootstrap()?.source_name()),
            )
            .collect();
        expired.retain(|backup| {
            let artifact = backup.status.as_ref().and_then(|s| s.artifact.as_ref());
            sources.contains(&backup.name_any())
                || artifact.is_some_and(|a| sources.contains(&a.uri))
        });
        view.backups.in_use = expired.into_iter().map(ResourceExt::name_any).collect();
    }
    Ok(())
}

/// The StoreBackup from which the store is being restored.
pub(crate) fn awaited_backup(cluster: &StoreCluster) -> Option<&str> {
    Some(&pending_restore(cluster)?.backup_ref.as_ref()?.name)
}

/// The store's restore, until the store has first answered.
fn pending_restore(cluster: &StoreCluster) -> Option<&RestoreSpec> {
    let answered = cluster
        .status
        .as_ref()
        .is_some_and(|s| s.cluster_id.is_some());
    let restore = cluster.spec.bootstrap.as_ref()?.restore.as_ref();
    restore.filter(|_| !answered)
}

/// Names are reused, but a backup that has not started has only the name.
fn is_backup_of(backup: &StoreBackup, desired: &Desired, cluster_id: Option<&str>) -> bool {
    let uid = backup.status.as_ref().and_then(|s| s.cluster_uid.as_ref());
    backup.spec.cluster_ref.name == desired.name
        && (uid.is_none() || backup.is_of(&desired.uid, cluster_id))
}
