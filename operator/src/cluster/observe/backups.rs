//! Reads the objects that concern a store's backups and its restore.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::PersistentVolumeClaim;
use kube::ResourceExt;
use kube::core::DeserializeGuard;

use super::Live;
use crate::cluster::backup_claim;
use crate::cluster::build::backup::{BACKUP_CONTAINER, run_pod_name};
use crate::cluster::build::helper::Helper;
use crate::cluster::desired::{Desired, DesiredBackup};
use crate::cluster::plan::{bucket_check, expired_backups};
use crate::cluster::view::View;
use crate::crd::labels::CLUSTER_LABEL;
use crate::crd::{RestoreSpec, StoreBackup, StoreCluster, StoreRestore};
use crate::objects::{Objects, RequestError};
use crate::pod_state;

/// Fills in `view.backups`. `restores` are the unfinished StoreRestores of the whole namespace.
pub(super) async fn observe(
    objects: &Objects<'_>,
    cluster: &StoreCluster,
    view: &mut View,
    live: &Live,
    restores: &[StoreRestore],
) -> Result<(), RequestError> {
    view.backups.all = list_backups(objects, view).await?;
    view.backups.running = view
        .backups
        .all
        .iter()
        .map(ResourceExt::name_any)
        .filter(|name| is_being_taken(name, live))
        .collect();

    let mut claims = BTreeMap::new();
    let backup_spec = view.desired.backup.as_ref();
    if let Some((claim_name, _)) = backup_spec.and_then(DesiredBackup::claim_to_create) {
        view.backups.volume = objects.get(claim_name).await?.map(Box::new);
        claims.insert(claim_name.to_owned(), view.backups.volume.clone());
    }
    doubt_files(objects, &mut view.backups.all, claims).await?;

    if let Some(name) = awaited_backup(cluster) {
        view.backups.restore_source = read_backup(objects, name).await?.map(Box::new);
    }
    read_helper_pods(objects, cluster, view, live).await?;

    view.backups.in_use = expired_but_in_use(objects, view, restores).await?;
    Ok(())
}

/// The StoreBackups of this store, without those of other stores that had its name.
async fn list_backups(
    objects: &Objects<'_>,
    view: &View,
) -> Result<Vec<StoreBackup>, RequestError> {
    let desired = &view.desired;
    let selector = format!("{CLUSTER_LABEL}={}", desired.name);
    let mut backups: Vec<StoreBackup> = objects.list(&selector).await?;

    let cluster_id = view.cluster_id().map(|id| id.to_string());
    backups.retain(|backup| is_backup_of(backup, desired, cluster_id.as_deref()));
    Ok(backups)
}

/// Marks the backups whose claim was deleted or replaced. Their own passes record that too, but may
/// come after this one has let an update begin. `claims` are those that were read already.
async fn doubt_files(
    objects: &Objects<'_>,
    backups: &mut [StoreBackup],
    mut claims: BTreeMap<String, Option<Box<PersistentVolumeClaim>>>,
) -> Result<(), RequestError> {
    let sound = backups.iter_mut().filter(|backup| backup.is_sound());
    let statuses: Vec<_> = sound.filter_map(|backup| backup.status.as_mut()).collect();
    for status in statuses {
        let Some(name) = status
            .location
            .as_ref()
            .map(|location| &location.claim_name)
        else {
            continue;
        };
        if !claims.contains_key(name) {
            claims.insert(name.clone(), objects.get(name).await?.map(Box::new));
        }

        let claim = claims[name].as_deref();
        status.file_unconfirmed =
            backup_claim::is_gone(claim) || backup_claim::has_changed(status, claim);
    }
    Ok(())
}

/// Whether the backup's pod is fetching a snapshot. The pods that check or prove the backup's file
/// have the same name, but another container.
fn is_being_taken(backup_name: &str, live: &Live) -> bool {
    live.pods
        .get(&run_pod_name(backup_name))
        .is_some_and(|pod| {
            pod_state::phase(pod) == "Running"
                && pod_state::container(pod, BACKUP_CONTAINER).is_some()
        })
}

/// Reads a StoreBackup by name. One that cannot be parsed counts as absent, and fails no pass.
pub(super) async fn read_backup(
    objects: &Objects<'_>,
    name: &str,
) -> Result<Option<StoreBackup>, RequestError> {
    let found = objects.get::<DeserializeGuard<StoreBackup>>(name).await?;
    Ok(found.and_then(|DeserializeGuard(parsed)| parsed.ok()))
}

/// Finds the pod that restores a new store, and the one that tests the bucket.
///
/// Another owner's pod lacks the labels by which the store's pods were listed. So while one of
/// these pods is needed and was not listed, it is also read by name.
async fn read_helper_pods(
    objects: &Objects<'_>,
    cluster: &StoreCluster,
    view: &mut View,
    live: &Live,
) -> Result<(), RequestError> {
    let restore_name = Helper::Restore.pod_name(&view.desired);
    view.backups.restore_pod = live.pods.get(&restore_name).cloned().map(Box::new);
    if view.backups.restore_pod.is_none() && pending_restore(cluster).is_some() {
        view.backups.restore_pod = objects.get(&restore_name).await?.map(Box::new);
    }

    let bucket_name = Helper::Bucket.pod_name(&view.desired);
    view.backups.bucket_pod = live.pods.get(&bucket_name).cloned().map(Box::new);
    let is_untested = || view.desired.bucket().is_some() && bucket_check(view).is_none();
    if view.backups.bucket_pod.is_none() && is_untested() {
        view.backups.bucket_pod = objects.get(&bucket_name).await?.map(Box::new);
    }
    Ok(())
}

/// The names of the expired backups that must not be deleted yet, because a store in the namespace
/// is being restored from them.
async fn expired_but_in_use(
    objects: &Objects<'_>,
    view: &View,
    restores: &[StoreRestore],
) -> Result<Vec<String>, RequestError> {
    // Most passes find no expired backup, and save the list of all stores.
    let expired = expired_backups(view);
    if expired.is_empty() {
        return Ok(Vec::new());
    }

    let stores = objects.list::<StoreCluster>("").await?;
    let of_new_stores = stores
        .iter()
        .filter_map(|store| pending_restore(store)?.source_name());
    let of_restores_in_place = restores
        .iter()
        .filter_map(|restore| restore.spec.source.as_bootstrap()?.source_name());
    let sources: Vec<String> = of_new_stores.chain(of_restores_in_place).collect();

    // A restore names its source by the StoreBackup, or by the URI of the file.
    let is_source = |backup: &StoreBackup| {
        let artifact = backup
            .status
            .as_ref()
            .and_then(|status| status.artifact.as_ref());
        sources.contains(&backup.name_any())
            || artifact.is_some_and(|artifact| sources.contains(&artifact.uri))
    };
    let in_use = expired.into_iter().filter(|backup| is_source(backup));
    Ok(in_use.map(ResourceExt::name_any).collect())
}

/// The StoreBackup from which the store is being restored.
pub(crate) fn awaited_backup(cluster: &StoreCluster) -> Option<&str> {
    Some(&pending_restore(cluster)?.backup_ref.as_ref()?.name)
}

/// The store's `bootstrap.restore`, until the store has first answered.
fn pending_restore(cluster: &StoreCluster) -> Option<&RestoreSpec> {
    let has_answered = cluster
        .status
        .as_ref()
        .is_some_and(|status| status.cluster_id.is_some());
    let restore = cluster.spec.bootstrap.as_ref()?.restore.as_ref();
    restore.filter(|_| !has_answered)
}

/// Whether the backup is one of this store. A store's name may be reused, so the name is enough
/// only for a backup that has not started, and has recorded nothing else.
fn is_backup_of(backup: &StoreBackup, desired: &Desired, cluster_id: Option<&str>) -> bool {
    let has_recorded_store = backup
        .status
        .as_ref()
        .is_some_and(|status| status.cluster_uid.is_some());
    backup.spec.cluster_ref.name == desired.name
        && (!has_recorded_store || backup.is_of(&desired.uid, cluster_id))
}
