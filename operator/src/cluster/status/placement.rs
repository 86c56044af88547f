//! Computes the Concentrated condition. No procedure acts on it: `spec.spread` prevents it.

use std::collections::BTreeMap;

use crate::cluster::view::View;
use crate::crd::conditions::{ConditionState, Status, reason};

pub(super) fn condition(view: &View) -> Option<ConditionState> {
    let (placement, voters) = (view.placement.as_ref()?, view.voters().count());
    let nodes = || {
        view.voters()
            .filter_map(|slot| slot.usable_pod()?.node.as_ref())
    };
    let zones = nodes().filter_map(|node| placement.zones.get(node));
    let zones = zones.filter(|zone| placement.has_other_zones && !zone.is_empty());
    let (reason, place, name, spread) = match majority(nodes(), voters) {
        Some(node) => (reason::MAJORITY_ON_ONE_NODE, "node", node, "Nodes"),
        None => (
            reason::MAJORITY_IN_ONE_ZONE,
            "zone",
            majority(zones, voters)?,
            "Zones",
        ),
    };
    let message = format!(
        "{place} {name} holds a majority of the voters, so the store stops if it fails: set \
         spec.spread to {spread}, and replace a member whose volume cannot move"
    );
    Some(ConditionState::new(Status::True, reason, message))
}

/// With fewer than three voters, as while a store grows, every place has one.
fn majority<'a>(places: impl Iterator<Item = &'a String>, voters: usize) -> Option<&'a String> {
    let mut counts = BTreeMap::<_, usize>::new();
    for place in places {
        *counts.entry(place).or_default() += 1;
    }
    let found = counts
        .into_iter()
        .find(|(_, count)| voters > 2 && 2 * count > voters);
    found.map(|(place, _)| place)
}
