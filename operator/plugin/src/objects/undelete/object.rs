//! A deleted object: its identity, its owners, and the edits that make it new again.

use std::collections::BTreeMap;
use std::fmt;

use anyhow::{Result, ensure};
use ballast_operator_core::crd::labels::UNDELETED_ANNOTATION;
use ballast_text::kube_value;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::OwnerReference;
use serde_json::{Value, json};

use super::body::{Body, Edit, Field, Part, field};
use crate::objects::stored::Stored;

pub(super) const METADATA: Field = field("metadata", 1);
pub(super) const SPEC: Field = field("spec", 2);
pub(super) const STATUS: Field = field("status", 3);
pub(super) const NAME: Field = field("name", 1);
pub(super) const LABELS: Field = field("labels", 11);
pub(super) const ANNOTATIONS: Field = field("annotations", 12);
const OWNERS: Field = field("ownerReferences", 13);
const OWNER_UID: Field = field("uid", 4);
const OWNER_VERSION: Field = field("apiVersion", 5);

/// A group and a kind.
pub(super) type Kind<'a> = (&'a str, &'a str);

pub(super) const NAMESPACE: Kind<'_> = ("", "Namespace");
pub(super) const DEFINITION: Kind<'_> = ("apiextensions.k8s.io", "CustomResourceDefinition");
pub(super) const ACCOUNT: Kind<'_> = ("", "ServiceAccount");
pub(super) const CLAIM: Kind<'_> = ("", "PersistentVolumeClaim");
pub(super) const ENDPOINTS: Kind<'_> = ("", "Endpoints");
pub(super) const JOB: Kind<'_> = ("batch", "Job");
pub(super) const POD: Kind<'_> = ("", "Pod");
pub(super) const SECRET: Kind<'_> = ("", "Secret");
pub(super) const SERVICE: Kind<'_> = ("", "Service");
pub(super) const VOLUME: Kind<'_> = ("", "PersistentVolume");

/// Names an object in a cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    pub group: String,
    pub kind: String,
    /// Empty for an object of the whole cluster.
    pub namespace: String,
    pub name: String,
}

impl Id {
    pub fn new((group, kind): (&str, &str), namespace: &str, name: &str) -> Self {
        Self {
            group: group.to_owned(),
            kind: kind.to_owned(),
            namespace: namespace.to_owned(),
            name: name.to_owned(),
        }
    }

    pub(super) fn kind(&self) -> Kind<'_> {
        (&self.group, &self.kind)
    }

    /// The namespace that holds the object.
    pub(super) fn home(&self) -> Option<Self> {
        (!self.namespace.is_empty()).then(|| Self::new(NAMESPACE, "", &self.namespace))
    }
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.namespace.is_empty() {
            write!(f, "{}/", self.namespace)?;
        }
        match self.kind() {
            DEFINITION => write!(f, "crd/{}", self.name),
            _ => write!(f, "{}/{}", self.kind.to_lowercase(), self.name),
        }
    }
}

/// Splits an `apiVersion` into its group and its version.
pub(super) fn split(api_version: &str) -> (&str, &str) {
    api_version.split_once('/').unwrap_or(("", api_version))
}

/// One version of an object, from the store's history.
#[derive(Clone, Debug)]
pub struct Object {
    pub id: Id,
    pub key: String,
    pub version: String,
    pub uid: String,
    pub owners: Vec<OwnerReference>,
    pub is_terminating: bool,
    /// The bytes of its value, unpacked.
    pub(super) size: usize,
    pub(super) body: Body,
}

impl Object {
    /// None for a value that kube-apiserver has encrypted.
    pub fn parse(key: &str, stored: &[u8]) -> Result<Option<Self>> {
        let value = kube_value::unpack(stored)?;
        let size = value.len();
        let (api_version, kind, body) = match Stored::parse_unpacked(&value)? {
            Stored::Encrypted => return Ok(None),
            Stored::Protobuf {
                api_version, kind, ..
            } => (api_version, kind, Body::Protobuf(value.into_owned())),
            other => {
                let object = other.to_json()?;
                let text = |name: &str| object[name].as_str().unwrap_or_default().to_owned();
                (text("apiVersion"), text("kind"), Body::Json(object))
            }
        };
        let (group, version) = split(&api_version);
        let root = body.root();
        let text = |field| root.text(&[METADATA, field]);
        let (name, uid) = (text(NAME), text(field("uid", 5)));
        ensure!(!name.is_empty() && !uid.is_empty(), "it has no name or UID");
        let owners = root.all(&[METADATA, OWNERS]).into_iter();
        let deleted = root.first(&[METADATA, field("deletionTimestamp", 9)]);
        Ok(Some(Self {
            id: Id::new((group, &kind), &text(field("namespace", 3)), &name),
            key: key.to_owned(),
            version: version.to_owned(),
            uid,
            owners: owners.map(owner).collect(),
            is_terminating: deleted.is_some(),
            size,
            body,
        }))
    }

    pub(super) fn text(&self, path: &[Field]) -> String {
        self.body.root().text(path)
    }

    pub(super) fn controller(&self) -> Option<&OwnerReference> {
        let mut owners = self.owners.iter();
        owners.find(|owner| owner.controller == Some(true))
    }

    /// The CRD that would define this object. A custom resource's key names its group and plural.
    pub(super) fn definition(&self) -> Option<Id> {
        let names = if self.id.namespace.is_empty() { 1 } else { 2 };
        let mut parts = self.key.rsplit('/').skip(names);
        let (plural, group) = (parts.next()?, parts.next()?);
        (group == self.id.group && self.id.kind() != DEFINITION)
            .then(|| Id::new(DEFINITION, "", &format!("{plural}.{group}")))
    }

    /// The volume that a claim was bound to.
    pub(super) fn volume(&self) -> Option<Id> {
        let name = (self.id.kind() == CLAIM).then(|| self.text(&[SPEC, field("volumeName", 3)]))?;
        (!name.is_empty()).then(|| Id::new(VOLUME, "", &name))
    }

    /// What to post. `owners` holds the current references by their old UIDs; others are dropped.
    pub fn renewed(&self, owners: &BTreeMap<String, OwnerReference>) -> Result<Body> {
        let mut body = self.body.clone();
        let origin = Edit::Insert(UNDELETED_ANNOTATION, &self.uid);
        body.edit(&[METADATA, ANNOTATIONS], origin)?;
        for (index, old) in self.owners.iter().enumerate().rev() {
            let at = OWNERS.nth(index);
            if let Some(new) = owners.get(&old.uid) {
                body.edit(&[METADATA, at, OWNER_UID], Edit::Replace(&new.uid))?;
                let version = Edit::Replace(&new.api_version);
                body.edit(&[METADATA, at, OWNER_VERSION], version)?;
            } else {
                body.edit(&[METADATA, at], Edit::Remove)?;
            }
        }
        match self.id.kind() {
            // With these, the claim would count as lost until its volume names the new UID.
            CLAIM => {
                for name in ["bind-completed", "bound-by-controller"] {
                    let key = format!("pv.kubernetes.io/{name}");
                    body.edit(&[METADATA, ANNOTATIONS], Edit::RemoveKey(&key))?;
                }
            }
            // The node may be gone, and a new pod cannot have ephemeral containers. Admission
            // computes the rest from classes, and refuses other values than today's.
            POD => {
                for (name, number) in [
                    ("nodeName", 10),
                    ("ephemeralContainers", 34),
                    ("priority", 25),
                    ("preemptionPolicy", 31),
                    ("overhead", 32),
                ] {
                    body.edit(&[SPEC, field(name, number)], Edit::Remove)?;
                }
            }
            // A generated selector names the old UID, which the API server would refuse.
            JOB if body.root().flag(&[SPEC, field("manualSelector", 5)]) != Some(true) => {
                let selector = [SPEC, field("selector", 4), field("matchLabels", 1)];
                let template = [SPEC, field("template", 6), METADATA, LABELS];
                for labels in [&selector[..], &template, &[METADATA, LABELS]] {
                    for key in ["controller-uid", "batch.kubernetes.io/controller-uid"] {
                        body.edit(labels, Edit::RemoveKey(key))?;
                    }
                }
            }
            _ => {}
        }
        Ok(body)
    }

    /// The record of who set which field, if server-side apply depends on it. A creation gives all
    /// fields to its author, and the next apply of another value would end in a conflict.
    pub(super) fn managers(&self) -> Option<Vec<Value>> {
        let entries = self
            .body
            .root()
            .all(&[METADATA, field("managedFields", 17)]);
        let entries = entries.into_iter().filter_map(manager);
        let entries: Vec<_> = entries
            .filter(|entry| entry["subresource"] != "status")
            .collect();
        let is_applied = entries.iter().any(|entry| entry["operation"] == "Apply");
        is_applied.then_some(entries)
    }
}

fn owner(part: Part<'_>) -> OwnerReference {
    OwnerReference {
        api_version: part.text(&[OWNER_VERSION]),
        kind: part.text(&[field("kind", 1)]),
        name: part.text(&[field("name", 3)]),
        uid: part.text(&[OWNER_UID]),
        controller: part.flag(&[field("controller", 6)]),
        block_owner_deletion: part.flag(&[field("blockOwnerDeletion", 7)]),
    }
}

fn manager(part: Part<'_>) -> Option<Value> {
    if let Part::Json(entry) = part {
        return Some(entry.clone());
    }
    let text = |number| part.text(&[field("", number)]);
    let fields: Value = serde_json::from_str(&part.text(&[field("", 7), field("", 1)])).ok()?;
    Some(json!({
        "manager": text(1),
        "operation": text(2),
        "apiVersion": text(3),
        "fieldsType": text(6),
        "fieldsV1": fields,
        "subresource": text(8),
    }))
}
