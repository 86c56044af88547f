//! Finalizes a deleted StoreCluster, even if its spec is invalid or its store is down.
//!
//! Promises: the volumes and the certificates follow `whenDeleted` as it stands at the deletion.
//! That is why they have no owner: Kubernetes would still act on a policy that has just changed.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod, Secret, Service};
use kube::ResourceExt;
use kube::api::DynamicObject;
use serde::Deserialize;
use serde_json::json;

use super::build::secret::{Certificate, is_issued, issued_name};
use super::desired::deletion::DeletionPolicy;
use super::desired::names::parse_volume_name;
use super::ownership::{mark_as_retained, names_uid};
use crate::crd::labels::{CLUSTER_UID_LABEL, REPLACED_ANNOTATION, RETIRED_ANNOTATION};
use crate::crd::{CertificateStatus, WhenDeleted};
use crate::objects::{Kind, Objects, RequestError, is_owned_by};

/// Timeout for pods to terminate, which a pod on a lost node never does. Kubernetes keeps the claim
/// for as long as the pod exists.
const PODS_TIMEOUT_SECS: i64 = 120;

/// Deletes the store's pods, and its data if the owner has asked for that. Returns whether the
/// finalizer may be removed.
pub(crate) async fn cleanup(
    objects: &Objects<'_>,
    cluster: &DynamicObject,
    now: i64,
) -> Result<bool, RequestError> {
    let uid = cluster.uid().unwrap_or_default();
    let of_store = format!("{CLUSTER_UID_LABEL}={uid}");
    disown_data(objects, &uid, &certificate_secrets(cluster)).await?;

    // `--cascade=orphan` sets this finalizer, and removes it after the owner references. From then
    // on only the Services tell of it, which any other deletion leaves owned or takes away.
    let services: Vec<Service> = objects.list(&of_store).await?;
    let awaits_orphaning = cluster.finalizers().iter().any(|name| name == "orphan");
    let is_orphaning = awaits_orphaning
        || (!services.is_empty() && !services.iter().any(|service| is_owned_by(service, &uid)));
    if !is_orphaning {
        delete_issued_secrets(objects, cluster).await?;
    }
    if !is_orphaning && deletes_data(cluster) {
        delete_volumes(objects, cluster).await?;
        delete_certificates(objects, cluster).await?;
    }

    let since = cluster.metadata.deletion_timestamp.as_ref();
    if since.is_some_and(|since| now > since.0.as_second() + PODS_TIMEOUT_SECS) {
        return Ok(true);
    }
    let mut pods: Vec<Pod> = objects.list(&of_store).await?;
    pods.retain(|pod| !awaits_orphaning && !pod.owner_references().is_empty());
    for pod in &pods {
        objects.delete(pod).await?;
    }
    Ok(pods.is_empty())
}

/// Deletes the members' claims, except those that `whenScaled` or an earlier store has left.
async fn delete_volumes(
    objects: &Objects<'_>,
    cluster: &DynamicObject,
) -> Result<(), RequestError> {
    for claim in objects.list::<PersistentVolumeClaim>("").await? {
        let has = |annotation| claim.annotations().contains_key(annotation);
        let is_retained = has(RETIRED_ANNOTATION) && !has(REPLACED_ANNOTATION);
        let is_of_member = parse_volume_name(&cluster.name_any(), &claim.name_any()).is_some();

        if is_of_member && !is_retained && belongs_only_to(cluster, &claim) {
            objects.delete(&claim).await?;
        }
    }
    Ok(())
}

async fn delete_certificates(
    objects: &Objects<'_>,
    cluster: &DynamicObject,
) -> Result<(), RequestError> {
    // A store that has never answered leaves the volumes of an earlier one, and so its CA too.
    let has_answered = cluster.data["status"]["clusterID"].is_string();
    let is_inherited = |secret: &Secret| {
        !has_answered && secret.creation_timestamp() < cluster.creation_timestamp()
    };

    for listed in listed_certificates(cluster) {
        if let Some(secret) = objects.get::<Secret>(&listed.name).await?
            && belongs_only_to(cluster, &secret)
            && !is_inherited(&secret)
        {
            objects.delete(&secret).await?;
        }
    }
    Ok(())
}

/// An object with an owner of its own lasts as long as that owner does.
fn belongs_only_to(cluster: &DynamicObject, object: &impl Kind) -> bool {
    names_uid(object, &cluster.uid().unwrap_or_default()) && object.owner_references().is_empty()
}

/// The entries of `status.certificates`. The operator may not list Secrets.
fn listed_certificates(cluster: &DynamicObject) -> Vec<CertificateStatus> {
    Vec::deserialize(&cluster.data["status"]["certificates"]).unwrap_or_default()
}

/// Deletes the copies of certificates that cert-manager has issued, which have no owner.
async fn delete_issued_secrets(
    objects: &Objects<'_>,
    cluster: &DynamicObject,
) -> Result<(), RequestError> {
    if !cluster.data["spec"]["tls"]["issuerRef"].is_object() {
        return Ok(());
    }

    let uid = cluster.uid().unwrap_or_default();
    for listed in listed_certificates(cluster) {
        let ours = |certificate: &Certificate| is_owned_by(certificate, &uid);
        delete_issued(objects, &issued_name(&listed.name), ours).await?;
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

/// Whether the deletion of this StoreCluster takes its data along. An unknown policy does not.
pub(crate) fn deletes_data(cluster: &DynamicObject) -> bool {
    let (spec, status) = (&cluster.data["spec"], &cluster.data["status"]);
    let when_deleted = WhenDeleted::deserialize(&spec["storage"]["whenDeleted"]);
    let conditions = Vec::deserialize(&status["conditions"]).unwrap_or_default();

    let when_deleted = when_deleted.unwrap_or(WhenDeleted::Retain);
    DeletionPolicy::of(when_deleted, &cluster.metadata, &conditions)
        .after(&conditions)
        .deletes_data()
}

/// The Secrets in `status.certificates` that hold a certificate.
pub(crate) fn certificate_secrets(cluster: &DynamicObject) -> Vec<String> {
    let listed = listed_certificates(cluster).into_iter();
    let with_certificate = listed.filter(|listed| listed.not_after.is_some());
    with_certificate.map(|listed| listed.name).collect()
}

/// Takes the StoreCluster with this UID from the owners of all claims, and of these Secrets.
///
/// This is for stored data: operators up to release 0.6.0 made it their owner, so Kubernetes would
/// delete them with it. Such objects last as long as their store, whatever its members run.
pub(crate) async fn disown_data(
    objects: &Objects<'_>,
    uid: &str,
    secrets: &[String],
) -> Result<(), RequestError> {
    // Not by label: a claim that has lost its labels would still be garbage-collected.
    for claim in objects.list::<PersistentVolumeClaim>("").await? {
        disown(objects, &claim, uid).await?;
    }

    for name in secrets {
        if let Some(secret) = objects.get::<Secret>(name).await? {
            disown(objects, &secret, uid).await?;
        }
    }
    Ok(())
}

/// Takes `uid` from the object's owners, if it is one.
async fn disown<K: Kind>(objects: &Objects<'_>, object: &K, uid: &str) -> Result<(), RequestError> {
    if !is_owned_by(object, uid) {
        return Ok(());
    }

    let mut kept = object.meta().clone();
    mark_as_retained(&mut kept, uid);
    let mut owners = object.owner_references().to_vec();
    owners.retain(|owner| owner.uid != uid);

    let change = json!({ "annotations": kept.annotations, "ownerReferences": owners });
    objects
        .patch::<K>(object.meta(), json!({ "metadata": change }))
        .await
}
