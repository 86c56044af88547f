//! Builds the PodDisruptionBudget that keeps node drains from breaking the quorum.

use k8s_openapi::api::policy::v1::{PodDisruptionBudget, PodDisruptionBudgetSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::LabelSelector;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

use super::{owned, serving_selector};
use crate::cluster::quorum::min_available;
use crate::cluster::view::View;

/// The budget selects only voters, so a learner never makes up for an evicted one.
pub fn build_budget(view: &View) -> PodDisruptionBudget {
    let desired = &view.desired;
    let needed = min_available(view.voters().count(), desired.replicas);
    PodDisruptionBudget {
        metadata: owned(desired, desired.name.clone()),
        spec: Some(PodDisruptionBudgetSpec {
            min_available: Some(IntOrString::Int(needed as i32)),
            selector: Some(LabelSelector {
                match_labels: Some(serving_selector(&desired.name)),
                match_expressions: None,
            }),
            // By default, a budget that needs no pod never lets a pod go that is not ready.
            unhealthy_pod_eviction_policy: (needed == 0).then(|| "AlwaysAllow".to_owned()),
            max_unavailable: None,
        }),
        status: None,
    }
}
