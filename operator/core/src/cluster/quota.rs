//! Works out whether a pod fits the ResourceQuotas once the pods that it replaces are gone.
//!
//! A dry run still counts those pods, and its refusal names only the first quota that is exceeded.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{LimitRange, Pod, ResourceQuota};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use kube::ResourceExt as _;

use crate::cluster::desired::pod_settings::{limit, request};
use crate::quantity;

/// Amounts are in thousandths, also those that count pods.
const ONE_POD: i64 = 1000;

type Amounts = BTreeMap<String, Quantity>;

/// A new pod, and the pods that are stopped before it is created.
pub struct Exchange<'a> {
    pub new: &'a Pod,
    pub stopped: &'a [&'a Pod],
}

impl Exchange<'_> {
    /// Whether the quota that has refused the dry run with `message` has room. None if the message
    /// is not that of an exceeded quota:
    ///
    /// ```text
    /// exceeded quota: q, requested: limits.cpu=1,pods=1, used: limits.cpu=3,pods=3, limited: ...
    /// ```
    pub fn fits_refusal(&self, message: &str) -> Option<bool> {
        let (_, rest) = message.split_once("exceeded quota: ")?;
        let (_, rest) = rest.split_once(", requested: ")?;
        let (requested, rest) = rest.split_once(", used: ")?;
        let (used, limited) = rest.split_once(", limited: ")?;

        for entry in requested.split(',') {
            let (resource, _) = entry.split_once('=')?;
            let remaining = self.remaining(resource, amount(used, resource)?);
            if remaining.saturating_add(amount(requested, resource)?) > amount(limited, resource)? {
                return Some(false);
            }
        }
        Some(true)
    }

    /// Says why one of the namespace's quotas would refuse the new pod, if any would.
    pub fn objection(&self, quotas: &[ResourceQuota], ranges: &[LimitRange]) -> Option<String> {
        quotas
            .iter()
            .find_map(|quota| self.objection_of(quota, ranges))
    }

    fn objection_of(&self, quota: &ResourceQuota, ranges: &[LimitRange]) -> Option<String> {
        let status = quota.status.as_ref().filter(|_| counts(quota, self.new))?;
        let (limits, used) = (status.hard.as_ref()?, status.used.as_ref()?);

        let is_exceeded = |resource: &str, hard: &Quantity| {
            let requested = self.requested(resource, ranges);
            let remaining = self.remaining(resource, quantity::millis(used.get(resource)?)?);
            Some(requested > 0 && remaining.saturating_add(requested) > quantity::millis(hard)?)
        };
        let (resource, hard) =
            (limits.iter()).find(|(resource, hard)| is_exceeded(resource, hard) == Some(true))?;
        Some(format!(
            "it would exceed the quota {}, which limits {resource} to {}",
            quota.name_any(),
            hard.0
        ))
    }

    fn remaining(&self, resource: &str, used: i64) -> i64 {
        let freed: i64 = self.stopped.iter().map(|pod| usage(pod, resource)).sum();
        (used - freed).max(0)
    }

    /// A resource that the new pod lacks even so may come with a sidecar, as its predecessor's did.
    fn requested(&self, resource: &str, ranges: &[LimitRange]) -> i64 {
        let named = usage(&with_defaults(self.new, ranges), resource);
        match self.stopped.first() {
            Some(predecessor) if named == 0 => usage(predecessor, resource),
            _ => named,
        }
    }
}

/// The pod with the resources that the API server would give to containers which name none.
fn with_defaults(pod: &Pod, ranges: &[LimitRange]) -> Pod {
    let specs = ranges.iter().filter_map(|range| range.spec.as_ref());
    let rules = specs.flat_map(|spec| &spec.limits);
    let rules: Vec<_> = rules.filter(|rule| rule.type_ == "Container").collect();
    let fill = |own: &mut Option<Amounts>, defaults: &Option<Amounts>| {
        for (name, amount) in defaults.iter().flatten() {
            let own = own.get_or_insert_default();
            own.entry(name.clone()).or_insert_with(|| amount.clone());
        }
    };

    let mut pod = pod.clone();
    let spec = pod.spec.get_or_insert_default();
    for container in spec
        .containers
        .iter_mut()
        .chain(spec.init_containers.iter_mut().flatten())
    {
        // A container's own limit stands for its request before any LimitRange is asked.
        let resources = container.resources.get_or_insert_default();
        fill(&mut resources.requests, &resources.limits);
        for rule in &rules {
            fill(&mut resources.limits, &rule.default);
            fill(&mut resources.requests, &rule.default_request);
        }
    }
    pod
}

/// Whether the pod is within all scopes of the quota. The pods of a store have no deadline, and no
/// affinity to other namespaces.
fn counts(quota: &ResourceQuota, pod: &Pod) -> bool {
    let class = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.priority_class_name.as_ref());
    let is_best_effort = ["cpu", "memory", "limits.cpu", "limits.memory"]
        .iter()
        .all(|resource| usage(pod, resource) == 0);
    let is_within = |scope: &str, operator: &str, values: &[String]| match (scope, operator) {
        ("NotTerminating", _) => true,
        ("BestEffort", _) => is_best_effort,
        ("NotBestEffort", _) => !is_best_effort,
        ("PriorityClass", "Exists") => class.is_some(),
        ("PriorityClass", "DoesNotExist") => class.is_none(),
        ("PriorityClass", "In") => class.is_some_and(|class| values.contains(class)),
        ("PriorityClass", "NotIn") => class.is_none_or(|class| !values.contains(class)),
        _ => false,
    };

    let spec = quota.spec.clone().unwrap_or_default();
    let rules = spec
        .scope_selector
        .and_then(|selector| selector.match_expressions);
    spec.scopes
        .iter()
        .flatten()
        .all(|scope| is_within(scope, "Exists", &[]))
        && rules.iter().flatten().all(|rule| {
            let values = rule.values.as_deref().unwrap_or_default();
            is_within(&rule.scope_name, &rule.operator, values)
        })
}

/// The amount of `resource` in a list such as `limits.cpu=1,pods=1`.
fn amount(list: &str, resource: &str) -> Option<i64> {
    let mut entries = list.split(',');
    let text = entries.find_map(|entry| entry.strip_prefix(resource)?.strip_prefix('='))?;
    quantity::millis(&Quantity(text.to_owned()))
}

/// What the pod counts against a quota's `resource`, with all that admission has added to it.
fn usage(pod: &Pod, resource: &str) -> i64 {
    if matches!(resource, "pods" | "count/pods") {
        return ONE_POD;
    }
    let Some(spec) = &pod.spec else { return 0 };

    // A quota's bare name, such as `cpu`, means the request.
    let limited_name = resource.strip_prefix("limits.");
    let name = (limited_name.or(resource.strip_prefix("requests."))).unwrap_or(resource);
    let read = if limited_name.is_some() {
        limit
    } else {
        request
    };

    // Sidecars run beside the containers. The other init containers run before them, one by one.
    let (mut together, mut alone) = (0, 0);
    for container in spec.init_containers.iter().flatten() {
        let own = container.resources.as_ref().and_then(|all| read(all, name));
        if container.restart_policy.as_deref() == Some("Always") {
            together += own.unwrap_or(0);
        } else {
            alone = alone.max(together + own.unwrap_or(0));
        }
    }
    let containers = spec.containers.iter();
    together += containers
        .filter_map(|container| read(container.resources.as_ref()?, name))
        .sum::<i64>();

    let of_whole_pod = spec.resources.as_ref().and_then(|all| read(all, name));
    let overhead = spec.overhead.as_ref().and_then(|all| all.get(name));
    of_whole_pod.unwrap_or(together.max(alone)) + overhead.and_then(quantity::millis).unwrap_or(0)
}
