//! Validates the parts of a spec that end up in pods: placement, options, metadata and fencing.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::LocalObjectReference;

use super::{requirements, size};
use crate::cluster::desired::names::{Ordinal, ordinal_of};
use crate::cluster::desired::pod_settings::PodSettings;
use crate::cluster::desired::{PREFIX_QUOTA, Settings};
use crate::crd::{ExtraMetadata, StoreClusterSpec};

/// Prefixes of the flags that the operator sets, or that would undo its work.
const RESERVED_OPTIONS: &[&str] = &[
    "advertise-",
    "auto-compaction-",
    "auto-defrag",
    "auto-tls",
    "await-role",
    "backup-client-cn",
    "cert-file",
    "client-cert-",
    "client-key-",
    "config-file",
    "data-dir",
    "detailed-exit-status",
    "discovery",
    "force-new-cluster",
    "help",
    "initial-advertise-",
    "initial-cluster",
    "key-file",
    "listen-",
    "maintenance-client-cn",
    "max-learners",
    "name",
    "peer-",
    "quota-backend-bytes",
    "trusted-ca-file",
    "version",
    "wal-dir",
];

/// Treats an empty list like an absent one, so that the difference never replaces a pod.
pub(super) fn settings(spec: &StoreClusterSpec, settings: &Settings) -> PodSettings {
    let by_default = settings
        .pull_secrets
        .iter()
        .cloned()
        .map(|name| LocalObjectReference { name });
    PodSettings {
        security: spec.security.clone(),
        resources: spec.resources.as_ref().map(requirements),
        image_pull_secrets: spec
            .image_pull_secrets
            .clone()
            .unwrap_or_else(|| by_default.collect()),
        node_selector: spec.node_selector.clone().unwrap_or_default(),
        tolerations: spec.tolerations.clone().unwrap_or_default(),
        affinity: spec.affinity.clone().unwrap_or_default(),
        topology_spread_constraints: spec.topology_spread_constraints.clone().unwrap_or_default(),
        spread: spec.spread,
        priority_class_name: spec.priority_class_name.clone().unwrap_or_default(),
        service_account_name: spec.service_account_name.clone().unwrap_or_default(),
        scheduler_name: spec.scheduler_name.clone().unwrap_or_default(),
        runtime_class_name: spec.runtime_class_name.clone().unwrap_or_default(),
    }
}

pub(super) fn options(
    spec: &StoreClusterSpec,
    invalid: &mut Vec<String>,
) -> BTreeMap<String, String> {
    let mut options = BTreeMap::new();
    for (flag, value) in spec.options.iter().flatten() {
        let flag = flag.trim_start_matches('-');
        // A member takes some flags under their former names too.
        let current = flag.trim_prefix("experimental-");
        if !is_name(flag, 63, "-") {
            invalid.push(format!("options: {flag:?} is not the name of a flag"));
        } else if RESERVED_OPTIONS.iter().any(|own| current.starts_with(own)) {
            invalid.push(format!(
                "options: {flag} is managed by the operator and is ignored"
            ));
        } else {
            options.insert(flag.to_owned(), value.clone());
        }
    }
    let quotas = spec.prefix_quotas.iter().flatten().filter_map(|quota| {
        let bytes = size("prefixQuotas.size", &quota.size, invalid)?;
        Some(format!("{}={bytes}", quota.prefix))
    });
    let mut quotas: Vec<String> = quotas.collect();
    // Their order means nothing, and must not restart the members.
    quotas.sort();
    if !quotas.is_empty()
        && options
            .insert(PREFIX_QUOTA.to_owned(), quotas.join(","))
            .is_some()
    {
        invalid.push(format!(
            "options: {PREFIX_QUOTA} is ignored beside prefixQuotas"
        ));
    }
    options
}

/// Drops what Kubernetes would refuse, because no lost pod could be recreated with it.
pub(super) fn metadata(spec: &StoreClusterSpec, invalid: &mut Vec<String>) -> ExtraMetadata {
    let mut metadata = spec.metadata.clone().unwrap_or_default();
    let mut accept = |field: &str, key: &str, valid_value: bool| {
        let valid = valid_value && is_user_key(key);
        if !valid {
            invalid.push(format!(
                "metadata.{field}: {key:?} is invalid or reserved, and is ignored"
            ));
        }
        valid
    };
    metadata
        .labels
        .retain(|key, value| accept("labels", key, value.is_empty() || is_name(value, 63, "-_.")));
    metadata
        .annotations
        .retain(|key, _| accept("annotations", key, true));
    metadata
}

pub(super) fn is_user_key(key: &str) -> bool {
    match key.split_once('/') {
        None => is_name(key, 63, "-_."),
        Some(
            ("ballast.dev", _)
            | ("app.kubernetes.io", "name" | "instance" | "component" | "managed-by"),
        ) => false,
        Some((domain, name)) => {
            domain.len() <= 253
                && domain == domain.to_ascii_lowercase()
                && domain.split('.').all(|part| is_name(part, 253, "-"))
                && is_name(name, 63, "-_.")
        }
    }
}

/// Whether `text` consists of letters and digits, with any of `inner` between them.
fn is_name(text: &str, max_len: usize, inner: &str) -> bool {
    (1..=max_len).contains(&text.len())
        && text.trim_matches(|c| inner.contains(c)) == text
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || inner.contains(c))
}

pub(super) fn fenced(
    spec: &StoreClusterSpec,
    store: &str,
    invalid: &mut Vec<String>,
) -> Vec<Ordinal> {
    let mut ordinals = Vec::new();
    for name in spec.fenced.iter().flatten() {
        match ordinal_of(store, name) {
            Some(ordinal) => ordinals.push(ordinal),
            None => invalid.push(format!(
                "fenced: {name:?} is not a member name such as {store}-0"
            )),
        }
    }
    ordinals
}
