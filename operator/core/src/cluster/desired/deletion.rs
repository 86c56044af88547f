//! Decides whether the deletion of a StoreCluster takes the store's volumes and its CA along.
//!
//! Up to release 0.6.0, `storage.whenDeleted` defaulted to `Delete`, and the API server stored that
//! default in every object. So a `Delete` counts only with evidence that a person wrote it. The
//! object itself may show that, or else what the operator has recorded since the default changed.

use k8s_openapi::apimachinery::pkg::apis::meta::v1::{Condition, ObjectMeta};
use serde_json::Value;

use crate::crd::WhenDeleted;
use crate::crd::conditions::{self, RETAINED, reason};
use crate::crd::labels::CONFIRM_DELETE_REQUEST;

/// The manifest that `kubectl apply` last sent, without any default.
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";
/// Fields that the API server fills in, and that hardly anybody writes all together.
const DEFAULTED_FIELDS: [&str; 4] = ["defragmentation", "imagePullPolicy", "paused", "security"];

/// What the deletion of a StoreCluster does to its volumes and its certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionPolicy {
    Retain,
    /// The spec says `Delete`, but that may be only the old default. It counts as `Retain`.
    Unconfirmed,
    Delete,
}

impl DeletionPolicy {
    /// The policy as far as the StoreCluster's spec and metadata tell it. `recorded` are its
    /// conditions.
    pub fn of(when_deleted: WhenDeleted, metadata: &ObjectMeta, recorded: &[Condition]) -> Self {
        if when_deleted == WhenDeleted::Retain {
            return Self::Retain;
        }

        // Only the manifest that the store had at first counts. A later one may be a copy of the
        // stored object, so once the status has asked for a confirmation, nothing else will do.
        let has_asked = conditions::get(recorded, RETAINED)
            .is_some_and(|condition| condition.reason == reason::DELETE_UNCONFIRMED);
        let is_confirmed = annotation(metadata, CONFIRM_DELETE_REQUEST) == Some("true");
        Self::Unconfirmed.confirmed_if(is_confirmed || (!has_asked && was_applied(metadata)))
    }

    /// The policy in the light of the store's conditions. Once they have recorded a `Retain` or a
    /// confirmed `Delete`, any `Delete` is a person's.
    #[must_use]
    pub fn after(self, recorded: &[Condition]) -> Self {
        let was_certain = conditions::get(recorded, RETAINED)
            .is_some_and(|condition| condition.reason != reason::DELETE_UNCONFIRMED);
        self.confirmed_if(was_certain)
    }

    #[must_use]
    pub fn confirmed_if(self, has_evidence: bool) -> Self {
        match self {
            Self::Unconfirmed if has_evidence => Self::Delete,
            other => other,
        }
    }

    pub fn deletes_data(self) -> bool {
        self == Self::Delete
    }
}

fn annotation<'a>(metadata: &'a ObjectMeta, key: &str) -> Option<&'a str> {
    Some(metadata.annotations.as_ref()?.get(key)?)
}

/// Whether a person's manifest is known to have had `Delete`.
fn was_applied(metadata: &ObjectMeta) -> bool {
    let on_client = annotation(metadata, LAST_APPLIED)
        .and_then(|manifest| manifest.parse::<Value>().ok())
        .is_some_and(|manifest| {
            let spec = &manifest["spec"];
            spec["storage"]["whenDeleted"] == "Delete" && !has_all_defaults(spec, "")
        });

    // A server-side apply owns only the fields that it sent. Other writes also own the defaults.
    let on_server = (metadata.managed_fields.iter().flatten())
        .filter(|entry| entry.operation.as_deref() == Some("Apply"))
        .filter_map(|entry| Some(&entry.fields_v1.as_ref()?.0["f:spec"]))
        .any(|spec| {
            spec["f:storage"]["f:whenDeleted"].is_object() && !has_all_defaults(spec, "f:")
        });

    on_client || on_server
}

/// Whether a manifest was made from the output of `kubectl get`, and so has the stored default.
fn has_all_defaults(spec: &Value, key_prefix: &str) -> bool {
    let has = |field: &&str| !spec[format!("{key_prefix}{field}")].is_null();
    DEFAULTED_FIELDS.iter().all(has)
}
