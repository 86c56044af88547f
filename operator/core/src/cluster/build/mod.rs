//! Builds Kubernetes objects from `Desired`, one file per kind. Pure.
//!
//! Promises: the same input gives the same bytes, because their hash decides whether a live object
//! is up to date. No builder reads a clock or the network.

pub mod archive;
mod arguments;
pub mod backup;
pub mod backup_file;
pub mod budget;
pub mod check;
mod common_flags;
pub mod helper;
pub mod in_place;
pub mod inputs;
pub mod limits;
pub mod marks;
pub mod mirror;
pub mod neighbours;
pub mod pod;
mod rehearsal;
pub mod scratch;
pub mod secret;
pub mod service;
mod spread;
pub mod volume;

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use serde::Serialize;
use sha2::{Digest, Sha256};

use super::desired::Desired;
use crate::crd::labels::{CLUSTER_LABEL, CLUSTER_UID_LABEL, HASH_ANNOTATION, SERVING_LABEL};
use crate::objects::MANAGER;

/// The program that created an object.
pub const MANAGED_BY_LABEL: &str = "app.kubernetes.io/managed-by";
/// The role of a pod: `store`, `backup`, `restore`, `bucket`, `check` or `mirror`.
pub const COMPONENT_LABEL: &str = "app.kubernetes.io/component";
pub const BACKUP_COMPONENT: &str = "backup";

/// The labels that select the store's members.
pub fn store_selector(name: &str) -> BTreeMap<String, String> {
    [
        ("app.kubernetes.io/name", "ballast"),
        ("app.kubernetes.io/instance", name),
        (COMPONENT_LABEL, "store"),
    ]
    .map(|(k, v)| (k.to_owned(), v.to_owned()))
    .into()
}

/// The labels that select the voters which may serve clients.
pub fn serving_selector(name: &str) -> BTreeMap<String, String> {
    let mut labels = store_selector(name);
    labels.insert(SERVING_LABEL.to_owned(), "true".to_owned());
    labels
}

/// Labels of every object of a store.
pub fn store_labels(desired: &Desired) -> BTreeMap<String, String> {
    let mut labels = store_selector(&desired.name);
    labels.extend(desired.metadata.labels.clone());
    labels.insert(MANAGED_BY_LABEL.to_owned(), MANAGER.to_owned());
    labels.insert(CLUSTER_LABEL.to_owned(), desired.name.clone());
    labels.insert(CLUSTER_UID_LABEL.to_owned(), desired.uid.clone());
    labels
}

/// Metadata of an object that is garbage-collected with the StoreCluster.
pub fn owned(desired: &Desired, name: String) -> ObjectMeta {
    ObjectMeta {
        name: Some(name),
        namespace: Some(desired.namespace.clone()),
        labels: Some(store_labels(desired)),
        annotations: Some(desired.metadata.annotations.clone()).filter(|all| !all.is_empty()),
        owner_references: Some(vec![desired.owner.clone()]),
        ..ObjectMeta::default()
    }
}

/// A short hash of a built object, stable across processes and releases.
pub fn hash(object: &impl Serialize) -> String {
    let json = serde_json::to_vec(object).expect("a built object is plain data");
    hex::encode(&Sha256::digest(json)[..8])
}

/// Sets the object's `HASH_ANNOTATION`.
pub fn set_hash(meta: &mut ObjectMeta, hash: String) {
    meta.annotations
        .get_or_insert_default()
        .insert(HASH_ANNOTATION.to_owned(), hash);
}
