//! Finalizes a deleted StoreCluster, even if its spec is invalid or its store is down.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret};
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde_json::json;

use super::build::neighbours::keep_from_pruning;
use super::build::secret::{Certificate, is_issued, issued_name};
use crate::crd::labels::CLUSTER_UID_LABEL;
use crate::objects::{Objects, RequestError, is_owned_by};

/// Timeout for pods to terminate, which a pod on a lost node never does. Kubernetes keeps the claim
/// for as long as the pod exists.
const PODS_TIMEOUT_SECS: i64 = 120;

/// Deletes the store's pods. Returns whether the finalizer may be removed.
pub(crate) async fn cleanup(
    objects: &Objects<'_>,
    cluster: &DynamicObject,
    now: i64,
) -> Result<bool, RequestError> {
    retain_volume(objects, cluster).await?;
    // `--cascade=orphan` sets this finalizer, and removes it after the owner references.
    let orphaning = cluster.finalizers().iter().any(|name| name == "orphan");
    if !orphaning {
        leave_secrets(objects, cluster).await?;
    }
    let since = cluster.metadata.deletion_timestamp.as_ref();
    if since.is_some_and(|since| now > since.0.as_second() + PODS_TIMEOUT_SECS) {
        return Ok(true);
    }
    let uid = cluster.uid().unwrap_or_default();
    let mut pods: Vec<Pod> = objects.list(&format!("{CLUSTER_UID_LABEL}={uid}")).await?;
    pods.retain(|pod| !orphaning && !pod.owner_references().is_empty());
    for pod in &pods {
        objects.delete(pod).await?;
    }
    Ok(pods.is_empty())
}

/// Retains the certificates with the volumes, and deletes the copies that cert-manager has issued,
/// which have no owner.
async fn leave_secrets(objects: &Objects<'_>, cluster: &DynamicObject) -> Result<(), RequestError> {
    let (spec, uid) = (&cluster.data["spec"], cluster.uid().unwrap_or_default());
    let listed = cluster.data["status"]["certificates"].as_array();
    for entry in listed.into_iter().flatten() {
        let Some(name) = entry["name"].as_str() else {
            continue;
        };
        if spec["tls"]["issuerRef"].is_object() {
            let ours = |certificate: &Certificate| is_owned_by(certificate, &uid);
            delete_issued(objects, &issued_name(name), ours).await?;
        }
        if spec["storage"]["whenDeleted"] != "Delete"
            && entry["notAfter"].is_string()
            && let Some(secret) = objects.get::<Secret>(name).await?
            && is_owned_by(&secret, &uid)
        {
            let mut kept = secret.metadata.clone();
            keep_from_pruning(&mut kept);
            let mut owners = secret.owner_references().to_vec();
            owners.retain(|owner| owner.uid != uid);
            let change = json!({ "annotations": kept.annotations, "ownerReferences": owners });
            objects
                .patch::<Secret>(&secret.metadata, json!({ "metadata": change }))
                .await?;
        }
    }
    Ok(())
}

/// Deletes a Certificate and the Secret that cert-manager wrote for it, unless another owns it.
pub(super) async fn delete_issued(
    objects: &Objects<'_>,
    name: &str,
    is_ours: impl FnOnce(&Certificate) -> bool,
) -> Result<(), RequestError> {
    // First, or cert-manager would write the Secret again.
    if let Some(certificate) = objects.get::<Certificate>(name).await? {
        if !is_ours(&certificate) {
            return Ok(());
        }
        objects.delete(&certificate).await?;
    }
    match objects.get::<Secret>(name).await?.filter(is_issued) {
        Some(secret) => objects.delete(&secret).await,
        None => Ok(()),
    }
}

/// Removes the owner reference from claims that must be retained. The planner does this too, but
/// the deletion may directly follow the change of policy. An unknown policy counts as `Retain`.
pub(crate) async fn retain_volume(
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
