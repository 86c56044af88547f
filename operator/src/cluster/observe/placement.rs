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
/// One node is enough, but with pages of one a search could take a request for each node.
const PAGE_NODES: u32 = 50;

/// Reads the zones again whenever a member runs on a node that the status does not know.
pub(super) async fn observe(objects: &Objects<'_>, view: &mut View) {
    if view.slots.len() < MEMBERS_MIN {
        return;
    }

    let pods = view.slots.values().filter_map(|slot| slot.usable_pod());
    let nodes: BTreeSet<&String> = pods.filter_map(|pod| pod.node.as_ref()).collect();
    let recorded = view.last_status.placement.clone();
    let is_recorded = |node: &str| {
        recorded
            .as_ref()
            .is_some_and(|placement| placement.zones.contains_key(node))
    };

    view.placement = if nodes.iter().all(|node| is_recorded(node)) {
        recorded
    } else {
        // After a failure the new node is still not recorded, so the next pass asks again.
        look_up(objects, &nodes).await.ok().or(recorded)
    };
}

async fn look_up(
    objects: &Objects<'_>,
    nodes: &BTreeSet<&String>,
) -> Result<PlacementStatus, RequestError> {
    // A node without a zone is recorded too, so that no later pass asks about it again.
    let mut placement = PlacementStatus::default();
    for &node in nodes {
        let by_name = ListParams::default().fields(&format!("metadata.name={node}"));
        let zone = first_zone(objects, by_name).await?.unwrap_or_default();
        placement.zones.insert(node.clone(), zone);
    }

    // Members that share a zone are worth a warning only if the Kubernetes cluster has another.
    if let Some(zone) = placement.zones.values().find(|zone| !zone.is_empty()) {
        let elsewhere = ListParams::default().labels(&format!("{ZONE_LABEL},{ZONE_LABEL}!={zone}"));
        placement.has_other_zones = first_zone(objects, elsewhere).await?.is_some();
    }
    Ok(placement)
}

/// The zone of the first node that `params` selects. None if there is no such node or zone, or if
/// the operator is installed without the permission to list nodes.
async fn first_zone(
    objects: &Objects<'_>,
    params: ListParams,
) -> Result<Option<String>, RequestError> {
    let nodes = Api::<Node>::all(objects.client.clone());
    let mut params = params.limit(PAGE_NODES);
    loop {
        let page = match request::<Node, _>("list", "", nodes.list_metadata(&params)).await {
            Err(error) if error.is_refusal() => return Ok(None),
            listed => listed?,
        };
        if let Some(node) = page.items.first() {
            return Ok(node.labels().get(ZONE_LABEL).cloned());
        }

        // A page may be filtered after it was cut, so only the lack of a token ends the list.
        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(None);
        }
    }
}
