//! Finds the zones of the members' nodes. A node stays in its zone, so the status remembers them.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::Node;
use kube::ResourceExt as _;
use kube::api::{Api, ListParams};

use crate::cluster::view::View;
use crate::crd::{PlacementStatus, ZONE_LABEL};
use crate::objects::{Objects, RequestError, request};

/// A smaller store survives no failure, wherever it runs.
const MEMBERS_MIN: usize = 3;

pub(super) async fn observe(objects: &Objects<'_>, view: &mut View) {
    if view.slots.len() < MEMBERS_MIN {
        return;
    }
    let pods = view.slots.values().filter_map(|slot| slot.usable_pod());
    let nodes: BTreeSet<_> = pods.filter_map(|pod| pod.node.as_ref()).collect();
    let known = view.last_status.placement.clone();
    let is_new = |node: &&String| {
        known
            .as_ref()
            .is_none_or(|it| !it.zones.contains_key(*node))
    };
    // A failure leaves the next pass to ask again.
    view.placement = if nodes.iter().any(is_new) {
        look_up(objects, &nodes).await.ok().or(known)
    } else {
        known
    };
}

async fn look_up(
    objects: &Objects<'_>,
    nodes: &BTreeSet<&String>,
) -> Result<PlacementStatus, RequestError> {
    let mut placement = PlacementStatus::default();
    for node in nodes {
        let named = ListParams::default().fields(&format!("metadata.name={node}"));
        let zone = first_zone(objects, named).await?;
        placement
            .zones
            .insert((*node).clone(), zone.unwrap_or_default());
    }
    if let Some(zone) = placement.zones.values().find(|zone| !zone.is_empty()) {
        let others = ListParams::default().labels(&format!("{ZONE_LABEL},{ZONE_LABEL}!={zone}"));
        placement.has_other_zones = first_zone(objects, others).await?.is_some();
    }
    Ok(placement)
}

/// None too in an install without cluster-wide permissions.
async fn first_zone(
    objects: &Objects<'_>,
    params: ListParams,
) -> Result<Option<String>, RequestError> {
    let (nodes, params) = (Api::<Node>::all(objects.client.clone()), params.limit(1));
    match request::<Node, _>("list", "", nodes.list_metadata(&params)).await {
        Ok(found) => Ok(found
            .items
            .first()
            .and_then(|it| it.labels().get(ZONE_LABEL).cloned())),
        Err(error) if error.is_refusal() => Ok(None),
        Err(error) => Err(error),
    }
}
