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

/// What the deletion of a StoreCluster does to its volumes and its certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DeletionPolicy {
    Retain,
    /// The spec says `Delete`, but that may be only the old default. It counts as `Retain`.
    Unconfirmed,
    Delete,
}

impl DeletionPolicy {
    /// The policy as far as the StoreCluster's spec and metadata tell it.
    pub fn of(when_deleted: WhenDeleted, metadata: &ObjectMeta) -> Self {
        match when_deleted {
            WhenDeleted::Retain => Self::Retain,
            WhenDeleted::Delete if shows_request(metadata) => Self::Delete,
            WhenDeleted::Delete => Self::Unconfirmed,
        }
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

/// Whether the metadata shows that a person has asked for `Delete`.
fn shows_request(metadata: &ObjectMeta) -> bool {
    let annotation = |key: &str| metadata.annotations.as_ref()?.get(key);
    let is_confirmed = annotation(CONFIRM_DELETE_REQUEST).is_some_and(|value| value == "true");

    // A manifest with a UID is the output of `kubectl get`, and so has the stored default.
    let was_applied = annotation(LAST_APPLIED)
        .and_then(|manifest| manifest.parse::<Value>().ok())
        .filter(|manifest| manifest["metadata"]["uid"].is_null())
        .is_some_and(|manifest| manifest["spec"]["storage"]["whenDeleted"] == "Delete");

    // A server-side apply owns only the fields that it sent. Other writes also own the defaults.
    let was_applied_on_server = (metadata.managed_fields.iter().flatten())
        .filter(|entry| entry.operation.as_deref() == Some("Apply"))
        .filter_map(|entry| entry.fields_v1.as_ref())
        .any(|fields| fields.0["f:spec"]["f:storage"]["f:whenDeleted"].is_object());

    is_confirmed || was_applied || was_applied_on_server
}
