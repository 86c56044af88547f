//! What the cluster serves and holds now, as far as a plan depends on it.

use std::collections::{BTreeMap, BTreeSet};

use ballast_operator_core::crd::labels::UNDELETED_ANNOTATION;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::Value;

use super::body::Body;
use super::object::{DEFINITION, Id, Object, split};

/// How the API server serves a kind.
#[derive(Clone, Debug)]
pub struct Resource {
    pub plural: String,
    pub is_namespaced: bool,
    /// The preferred one first.
    pub versions: Vec<String>,
}

#[derive(Debug, Default)]
pub struct Live {
    /// By group and kind.
    pub resources: BTreeMap<(String, String), Resource>,
    /// Those of the [`Live::questions`] that exist.
    pub objects: BTreeMap<Id, Value>,
}

impl Live {
    pub(super) fn resource(&self, id: &Id) -> Option<&Resource> {
        self.resources.get(&(id.group.clone(), id.kind.clone()))
    }

    /// The objects whose state decides what becomes of `object`.
    pub(super) fn questions(&self, object: &Object) -> BTreeSet<Id> {
        let owners = object.owners.iter();
        let owners = owners.map(|owner| self.owner_id(object, owner));
        let others = [object.id.home(), object.volume(), object.definition()];
        owners
            .chain(others.into_iter().flatten())
            .chain([object.id.clone()])
            .collect()
    }

    /// An owner is in its dependent's namespace, or in none.
    pub(super) fn owner_id(&self, object: &Object, owner: &OwnerReference) -> Id {
        let kind = (split(&owner.api_version).0, owner.kind.as_str());
        let mut id = Id::new(kind, &object.id.namespace, &owner.name);
        if self.resource(&id).is_some_and(|it| !it.is_namespaced) {
            id.namespace.clear();
        }
        id
    }

    /// Adds what a CRD will serve once it is back.
    pub(super) fn define(&mut self, object: &Object) {
        let (DEFINITION, Body::Json(definition)) = (object.id.kind(), &object.body) else {
            return;
        };
        let spec = &definition["spec"];
        let versions = spec["versions"].as_array().into_iter().flatten();
        let served = versions.filter(|version| version["served"] == true);
        let resource = Resource {
            plural: text(&spec["names"]["plural"]).to_owned(),
            is_namespaced: spec["scope"] == "Namespaced",
            versions: served.map(|it| text(&it["name"]).to_owned()).collect(),
        };
        let kind = (text(&spec["group"]), text(&spec["names"]["kind"]));
        if !resource.versions.is_empty() {
            let key = (kind.0.to_owned(), kind.1.to_owned());
            self.resources.entry(key).or_insert(resource);
        }
        let found = self.objects.entry(object.id.clone());
        found.or_insert_with(|| definition.clone());
    }

    /// `owner` with this UID, and with a version that the garbage collector can look up.
    pub(super) fn reference(&self, owner: &OwnerReference, uid: &str) -> OwnerReference {
        let (group, version) = split(&owner.api_version);
        let resource = self.resource(&Id::new((group, &owner.kind), "", ""));
        let served = resource.map_or(&[][..], |resource| &resource.versions);
        let mut owner = owner.clone();
        if let Some(first) = served
            .first()
            .filter(|_| !served.iter().any(|v| v == version))
        {
            owner.api_version = api_version(group, first);
        }
        uid.clone_into(&mut owner.uid);
        owner
    }
}

pub(super) fn api_version(group: &str, version: &str) -> String {
    if group.is_empty() {
        version.to_owned()
    } else {
        format!("{group}/{version}")
    }
}

pub(super) fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

pub(super) fn uid(found: &Value) -> &str {
    text(&found["metadata"]["uid"])
}

pub(super) fn is_terminating(found: &Value) -> bool {
    !found["metadata"]["deletionTimestamp"].is_null()
}

/// Whether an undelete made `found` from the object with the UID `old`.
pub(super) fn is_undeleted(found: &Value, old: &str) -> bool {
    found["metadata"]["annotations"][UNDELETED_ANNOTATION] == old
}
