//! Settings shared by all pods of a store: user, placement and resources.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{
    Affinity, LocalObjectReference, PodSecurityContext, PodSpec, ResourceRequirements,
    SELinuxOptions, SeccompProfile, Toleration, TopologySpreadConstraint,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde::{Deserialize, Serialize};

use crate::crd::{PodSecurity, Spread};
use crate::quantity;

/// The amount of each resource that a helper pod needs, in thousandths. A helper sets a resource
/// whenever its store does, because a ResourceQuota may require it.
pub(crate) const HELPER_RESOURCES: [(&str, i64); 3] = [
    ("cpu", 100),
    ("memory", (128 << 20) * 1000),
    ("ephemeral-storage", (128 << 20) * 1000),
];

/// A pod's user, placement and resources. Stored in StoreBackup statuses, so never rename or remove
/// a field.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSettings {
    pub security: PodSecurity,
    #[serde(skip_serializing_if = "is_default")]
    pub resources: Option<ResourceRequirements>,
    #[serde(skip_serializing_if = "is_default")]
    pub image_pull_secrets: Vec<LocalObjectReference>,
    #[serde(skip_serializing_if = "is_default")]
    pub node_selector: BTreeMap<String, String>,
    #[serde(skip_serializing_if = "is_default")]
    pub tolerations: Vec<Toleration>,
    #[serde(skip_serializing_if = "is_default")]
    pub affinity: Affinity,
    #[serde(skip_serializing_if = "is_default")]
    pub topology_spread_constraints: Vec<TopologySpreadConstraint>,
    #[serde(skip_serializing_if = "is_default")]
    pub priority_class_name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub spread: Option<Spread>,
    #[serde(skip_serializing_if = "is_default")]
    pub service_account_name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub scheduler_name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub runtime_class_name: String,
}

impl PodSettings {
    /// A pod spec without containers that meets the "restricted" Pod Security Standard.
    pub fn spec(&self, restart_policy: &str, grace_secs: i64) -> PodSpec {
        let fixed = |id| self.security.user.is_fixed().then_some(id);
        let label = (self.security.se_linux_options.as_ref()).map(|label| SELinuxOptions {
            level: Some(label.level.clone()),
            type_: label.type_.clone(),
            ..SELinuxOptions::default()
        });

        PodSpec {
            security_context: Some(PodSecurityContext {
                run_as_non_root: Some(true),
                run_as_user: fixed(self.security.run_as_user),
                run_as_group: fixed(self.security.fs_group),
                fs_group: fixed(self.security.fs_group),
                fs_group_change_policy: Some("OnRootMismatch".to_owned()),
                se_linux_options: label,
                seccomp_profile: Some(SeccompProfile {
                    type_: "RuntimeDefault".to_owned(),
                    localhost_profile: None,
                }),
                ..PodSecurityContext::default()
            }),
            image_pull_secrets: if_set(&self.image_pull_secrets),
            node_selector: if_set(&self.node_selector),
            tolerations: if_set(&self.tolerations),
            affinity: if_set(&self.affinity),
            topology_spread_constraints: if_set(&self.topology_spread_constraints),
            priority_class_name: if_set(&self.priority_class_name),
            service_account_name: if_set(&self.service_account_name),
            scheduler_name: if_set(&self.scheduler_name),
            runtime_class_name: if_set(&self.runtime_class_name),
            automount_service_account_token: Some(false),
            enable_service_links: Some(false),
            restart_policy: Some(restart_policy.to_owned()),
            termination_grace_period_seconds: Some(grace_secs),
            ..PodSpec::default()
        }
    }

    /// These settings, with those of `other` that choose a pod's node.
    #[must_use]
    pub fn with_placement_of(&self, other: &Self) -> Self {
        Self {
            node_selector: other.node_selector.clone(),
            tolerations: other.tolerations.clone(),
            affinity: other.affinity.clone(),
            topology_spread_constraints: other.topology_spread_constraints.clone(),
            spread: other.spread,
            scheduler_name: other.scheduler_name.clone(),
            // A RuntimeClass may bring a node selector of its own.
            runtime_class_name: other.runtime_class_name.clone(),
            ..self.clone()
        }
    }

    /// Whether the placement forbids some pods to share a node or a zone.
    pub fn requires_anti_affinity(&self) -> bool {
        let rules = self.affinity.pod_anti_affinity.as_ref();
        self.spread.is_some()
            || rules.is_some_and(|rules| {
                rules
                    .required_during_scheduling_ignored_during_execution
                    .is_some()
            })
    }

    /// The settings for a helper pod: the member's nodes, without pod affinity and spread. Unless
    /// `resources` are given, it has the member's limits and small requests.
    #[must_use]
    pub fn for_helper(&self, resources: Option<ResourceRequirements>) -> Self {
        let small = |member| {
            requirements(|name, enough| {
                (
                    request(member, name).map(|n| n.min(enough)),
                    limit(member, name),
                )
            })
        };
        Self {
            resources: resources.or_else(|| self.resources.as_ref().map(small)),
            affinity: Affinity {
                node_affinity: self.affinity.node_affinity.clone(),
                ..Affinity::default()
            },
            topology_spread_constraints: Vec::new(),
            spread: None,
            ..self.clone()
        }
    }
}

/// The resources that `new` needs beyond `old`, and at least enough for a helper. If these do not
/// fit next to the old pod, the new pod will not fit in its place.
pub fn extra_resources(
    old: &ResourceRequirements,
    new: &ResourceRequirements,
) -> ResourceRequirements {
    requirements(|name, enough| {
        let more = |old: Option<i64>, new: i64| (new - old.unwrap_or(0)).max(new.min(enough));
        let requested = request(new, name).map(|new| more(request(old, name), new));
        let limited = limit(new, name).map(|new| more(limit(old, name), new));
        (requested, limited.map(|n| n.max(requested.unwrap_or(0))))
    })
}

/// Calls `amounts` for the request and the limit of each resource in `HELPER_RESOURCES`.
fn requirements(amounts: impl Fn(&str, i64) -> (Option<i64>, Option<i64>)) -> ResourceRequirements {
    let mut all = ResourceRequirements::default();
    for (name, enough) in HELPER_RESOURCES {
        let (request, limit) = amounts(name, enough);
        for (list, millis) in [(&mut all.requests, request), (&mut all.limits, limit)] {
            if let Some(millis) = millis {
                set_amount(list, name, millis);
            }
        }
    }
    all
}

pub(crate) fn set_amount(list: &mut Option<BTreeMap<String, Quantity>>, name: &str, millis: i64) {
    let text = if millis % 1000 == 0 {
        (millis / 1000).to_string()
    } else {
        format!("{millis}m")
    };
    list.get_or_insert_default()
        .insert(name.to_owned(), Quantity(text));
}

/// As in Kubernetes, a missing request defaults to the limit.
pub fn request(resources: &ResourceRequirements, name: &str) -> Option<i64> {
    let named = resources.requests.as_ref().and_then(|all| all.get(name));
    named.map_or_else(|| limit(resources, name), quantity::millis)
}

pub fn limit(resources: &ResourceRequirements, name: &str) -> Option<i64> {
    quantity::millis(resources.limits.as_ref()?.get(name)?)
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

fn if_set<T: Clone + Default + PartialEq>(value: &T) -> Option<T> {
    (!is_default(value)).then(|| value.clone())
}
