//! Raises a helper pod's resources to what the LimitRanges of its namespace demand.
//!
//! A helper asks for less than a member, so it can miss a minimum or a ratio that members meet, but
//! never a maximum. Nothing is lowered.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::{LimitRange, LimitRangeItem, Pod, ResourceRequirements};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::cluster::desired::pod_settings::{HELPER_RESOURCES, limit, request, set_amount};
use crate::quantity;

type Amounts = Option<BTreeMap<String, Quantity>>;

/// Fits every container. A helper runs one at a time, so a rule for pods is a rule for each.
pub fn fit(pod: &mut Pod, ranges: &[LimitRange]) {
    let rules: Vec<&LimitRangeItem> = ranges
        .iter()
        .flat_map(|range| &range.spec)
        .flat_map(|spec| &spec.limits)
        .filter(|rule| matches!(rule.type_.as_str(), "Container" | "Pod"))
        .collect();
    let Some(spec) = &mut pod.spec else { return };
    let containers = spec.init_containers.iter_mut().flatten();
    // Without any resources a helper gets the same defaults as a member.
    for own in containers
        .chain(&mut spec.containers)
        .flat_map(|container| &mut container.resources)
    {
        for (name, _) in HELPER_RESOURCES {
            raise(own, name, &rules);
        }
    }
}

/// All amounts are in thousandths.
fn raise(own: &mut ResourceRequirements, name: &str, rules: &[&LimitRangeItem]) {
    let given = |field: fn(&LimitRangeItem) -> &Amounts| {
        let amounts = rules
            .iter()
            .filter_map(move |r| field(r).as_ref()?.get(name));
        amounts.filter_map(quantity::millis)
    };
    let Some(requested) = request(own, name).or(given(|r| &r.default_request).min()) else {
        return;
    };
    let limited = limit(own, name).or(given(|r| &r.default).max());
    let mut needed = given(|r| &r.min).fold(requested, i64::max);
    if let Some((limit, ratio)) = limited.zip(given(|r| &r.max_limit_request_ratio).min()) {
        let unit = if name == "cpu" { 1 } else { 1000 };
        needed = needed.max(least_request(limit, ratio, unit));
    }
    if needed > requested {
        set_amount(&mut own.requests, name, needed);
        if limited.is_some_and(|limit| limit < needed) {
            set_amount(&mut own.limits, name, needed);
        }
    }
}

/// The smallest multiple of `unit` that `limit` exceeds by no more than `ratio`.
fn least_request(limit: i64, ratio: i64, unit: i64) -> i64 {
    let divisor = i128::from(ratio.max(1000)) * i128::from(unit);
    // The API server divides in floating point, and may refuse a fraction that is met exactly.
    let exact = i128::from(ratio % 1000 == 0);
    let units = (i128::from(limit) * 1000 + divisor - exact) / divisor;
    i64::try_from(units * i128::from(unit)).map_or(limit, |request| request.min(limit))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_is_rounded_up_to_whole_units_and_never_exceeds_the_limit() {
        assert_eq!(least_request(512_000, 2000, 1000), 256_000);
        assert_eq!(least_request(100_000, 3000, 1000), 34_000);
        assert_eq!(least_request(1100, 1100, 1), 1001);
        assert_eq!(least_request(1500, 1000, 1000), 1500);
        assert_eq!(least_request(i64::MAX, 1000, 1000), i64::MAX);
    }
}
