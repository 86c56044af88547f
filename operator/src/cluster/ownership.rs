//! Decides whether a live object belongs to a store, and whether it is up to date.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference};
use kube::{Resource, ResourceExt};

use super::build::neighbours::{is_as_specified, keep_from_pruning};
use super::build::{MANAGED_BY_LABEL, store_labels};
use super::desired::Desired;
use super::view::Presence;
use crate::crd::labels::{CLUSTER_LABEL, CLUSTER_UID_LABEL};
use crate::objects::{MANAGER, has_label, is_owned_by, is_terminating};

/// Whether an object belongs to this store. The owner reference decides. An object without a
/// controller (a retained claim, or after `--cascade=orphan`) is matched by the operator's labels.
/// For a claim, which a user may prepare, the label with the store's name is enough. A Secret
/// that is handed back with its former owner is taken before the garbage collector finds it.
pub(crate) fn is_ours<K: Resource<DynamicType = ()>>(desired: &Desired, object: &K) -> bool {
    let controlled = object
        .owner_references()
        .iter()
        .filter(|o| K::kind(&()) != "Secret" || !is_namesake(desired, o))
        .any(|o| o.controller == Some(true));
    let named = has_label(object, CLUSTER_LABEL, &desired.name)
        && (has_label(object, MANAGED_BY_LABEL, MANAGER)
            || K::kind(&()) == "PersistentVolumeClaim");
    is_owned_by(object, &desired.uid) || (!controlled && (named || names_uid(object, &desired.uid)))
}

/// Whether the object records this UID. Without the annotation, a retained object would count as
/// somebody else's as soon as a tool had replaced its labels.
pub(crate) fn names_uid(object: &impl Resource, uid: &str) -> bool {
    let annotated = object.annotations().get(CLUSTER_UID_LABEL);
    has_label(object, CLUSTER_UID_LABEL, uid) || annotated.is_some_and(|found| found == uid)
}

/// Prepares the metadata of an object that is to outlast the StoreCluster with this UID.
pub(crate) fn mark_as_retained(metadata: &mut ObjectMeta, uid: &str) {
    keep_from_pruning(metadata);
    let annotations = metadata.annotations.get_or_insert_default();
    annotations.insert(CLUSTER_UID_LABEL.to_owned(), uid.to_owned());
}

/// Whether the owner is this StoreCluster, or an earlier one of its name.
pub(crate) fn is_namesake(desired: &Desired, owner: &OwnerReference) -> bool {
    owner.kind == desired.owner.kind && owner.name == desired.name
}

/// Classifies the object that has one of the store's names.
pub(crate) fn presence<K: Resource<DynamicType = ()>>(
    desired: &Desired,
    live: Option<&K>,
    is_current: impl FnOnce(&K) -> bool,
) -> Presence {
    match live {
        None => Presence::Absent,
        Some(live) if is_terminating(live) => Presence::Terminating,
        Some(live) if !is_ours(desired, live) => Presence::Foreign,
        Some(live) if is_current(live) => Presence::Current,
        Some(_) => Presence::Differs,
    }
}

/// Whether the object has the store's labels, and these annotations.
pub(crate) fn has_metadata(
    desired: &Desired,
    annotations: &BTreeMap<String, String>,
    live: &impl Resource,
) -> bool {
    store_labels(desired)
        .iter()
        .all(|(key, value)| has_label(live, key, value))
        && annotations.iter().all(|(key, value)| {
            let found = live.annotations().get(key);
            found.is_some_and(|found| is_as_specified(key, value, found))
        })
}
