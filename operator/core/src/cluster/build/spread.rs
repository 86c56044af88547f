//! Keeps a store's members apart: by preference, or as `spec.spread` requires.

use k8s_openapi::api::core::v1::{
    PodAffinityTerm, PodAntiAffinity, PodSpec, TopologySpreadConstraint, WeightedPodAffinityTerm,
};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::{LabelSelector, LabelSelectorRequirement};

use super::helper::Helper;
use super::{BACKUP_COMPONENT, COMPONENT_LABEL, store_selector};
use crate::cluster::desired::pod_settings::PodSettings;
use crate::crd::labels::{CLUSTER_UID_LABEL, MEMBER_LABEL};
use crate::crd::{Spread, ZONE_LABEL};

pub(super) const NODE_LABEL: &str = "kubernetes.io/hostname";

/// Autoscalers ignore a preference, and follow a requirement.
pub(super) fn place_apart(settings: &mut PodSettings, store: &str) {
    let members = Some(LabelSelector {
        match_labels: Some(store_selector(store)),
        match_expressions: None,
    });
    let apart = |topology: &str| PodAffinityTerm {
        label_selector: members.clone(),
        topology_key: topology.to_owned(),
        ..PodAffinityTerm::default()
    };
    let preferred = [NODE_LABEL, ZONE_LABEL].map(|topology| WeightedPodAffinityTerm {
        weight: 100,
        pod_affinity_term: apart(topology),
    });
    let rules = settings
        .affinity
        .pod_anti_affinity
        .get_or_insert(PodAntiAffinity {
            preferred_during_scheduling_ignored_during_execution: Some(preferred.into()),
            required_during_scheduling_ignored_during_execution: None,
        });
    if settings.spread.is_some() {
        let required = &mut rules.required_during_scheduling_ignored_during_execution;
        required.get_or_insert_default().push(apart(NODE_LABEL));
    }

    // The scheduler also applies a running pod's required anti-affinity to new pods. Helpers share
    // labels with the members, and may have no other node to go to.
    let helpers = [
        Helper::Check.name(),
        Helper::Bucket.name(),
        BACKUP_COMPONENT,
    ];
    for selector in required_selectors(rules) {
        exempt(selector, COMPONENT_LABEL, &helpers);
    }

    // Kubernetes refuses a second constraint with the same key and policy.
    let constraints = &mut settings.topology_spread_constraints;
    let is_required = |it: &TopologySpreadConstraint| {
        it.topology_key == ZONE_LABEL && it.when_unsatisfiable == "DoNotSchedule"
    };
    if settings.spread == Some(Spread::Zones) && !constraints.iter().any(is_required) {
        constraints.push(TopologySpreadConstraint {
            label_selector: members,
            max_skew: 1,
            topology_key: ZONE_LABEL.to_owned(),
            when_unsatisfiable: "DoNotSchedule".to_owned(),
            ..TopologySpreadConstraint::default()
        });
    }
}

/// Makes the rules that keep members apart ignore one member, as if it had left its node.
pub(super) fn ignore_member(settings: &mut PodSettings, member: &str) {
    let rules = settings.affinity.pod_anti_affinity.iter_mut();
    let constraints = settings.topology_spread_constraints.iter_mut();
    let of_constraints = constraints.flat_map(|constraint| &mut constraint.label_selector);
    for selector in rules.flat_map(required_selectors).chain(of_constraints) {
        exempt(selector, MEMBER_LABEL, &[member]);
    }
}

/// Makes the required rules against other pods ignore the pods of the StoreCluster with this UID.
pub(super) fn ignore_store(spec: &mut PodSpec, uid: &str) {
    let affinity = spec.affinity.iter_mut();
    let rules = affinity.flat_map(|affinity| &mut affinity.pod_anti_affinity);
    for selector in rules.flat_map(required_selectors) {
        exempt(selector, CLUSTER_UID_LABEL, &[uid]);
    }
}

fn required_selectors(rules: &mut PodAntiAffinity) -> impl Iterator<Item = &mut LabelSelector> {
    let terms = &mut rules.required_during_scheduling_ignored_during_execution;
    (terms.iter_mut().flatten()).flat_map(|term| &mut term.label_selector)
}

/// Makes the selector ignore the pods whose `label` has one of these values.
fn exempt(selector: &mut LabelSelector, label: &str, values: &[&str]) {
    let expressions = selector.match_expressions.get_or_insert_default();
    expressions.push(LabelSelectorRequirement {
        key: label.to_owned(),
        operator: "NotIn".to_owned(),
        values: Some(values.iter().map(|value| (*value).to_owned()).collect()),
    });
}
