//! Finalizes a deleted StoreCluster, even if its spec is invalid or its store is down.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::json;

use super::build::CLUSTER_UID_LABEL;
use crate::objects::{Objects, RequestError, is_owned_by};

/// Timeout for pods to terminate, which a pod on a lost node never does. Kubernetes keeps the claim
/// for as long as the pod exists.
const PODS_TIMEOUT_SECS: i64 = 120;

/// Deletes the store's pods. Returns whether the finalizer may be removed.
pub(super) async fn cleanup(
    objects: &Objects<'_>,
    cluster: &DynamicObject,
    now: i64,
) -> Result<bool, RequestError> {
    retain_volume(objects, cluster).await?;
    let since = cluster.metadata.deletion_timestamp.as_ref();
    if since.is_some_and(|since| now > since.0.as_second() + PODS_TIMEOUT_SECS) {
        return Ok(true);
    }
    let uid = cluster.uid().unwrap_or_default();
    let mut pods: Vec<Pod> = objects.list(&format!("{CLUSTER_UID_LABEL}={uid}")).await?;
    // `--cascade=orphan` sets this finalizer, and removes it after the owner references.
    let orphaning = cluster.finalizers().iter().any(|name| name == "orphan");
    pods.retain(|pod| !orphaning && !pod.owner_references().is_empty());
    for pod in &pods {
        objects.delete(pod).await?;
    }
    Ok(pods.is_empty())
}

/// Removes the owner reference from claims that must be retained. The planner does this too, but
/// the deletion may directly follow the change of policy. An unknown policy counts as `Retain`.
pub async fn retain_volume(
    objects: &Objects<'_>,
    cluster: &DynamicObject,
) -> Result<(), RequestError> {
    if cluster.data["spec"]["storage"]["whenDeleted"] == "Delete" {
        return Ok(());
    }
    let uid = cluster.uid().unwrap_or_default();
    // Not by label: a claim that has lost its labels would still be garbage-collected.
    let claims: Vec<PersistentVolumeClaim> = objects.list("").await?;
    for claim in claims.iter().filter(|claim| is_owned_by(*claim, &uid)) {
        let others: Vec<_> = claim
            .owner_references()
            .iter()
            .filter(|o| o.uid != uid)
            .collect();
        let change = json!({ "metadata": { "ownerReferences": others } });
        objects
            .patch::<PersistentVolumeClaim>(&claim.metadata, change)
            .await?;
    }
    Ok(())
}
