//! Compares the live Services and the PodDisruptionBudget with the built ones.

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde::Serialize;
use serde_json::json;

use super::Live;
use crate::cluster::build::budget::build_budget;
use crate::cluster::build::pod::STORE_CONTAINER;
use crate::cluster::build::service::{build_client_service, build_peer_service};
use crate::cluster::desired::names::{Ordinal, member_port_name};
use crate::cluster::ownership::presence;
use crate::cluster::view::{Presence, View};
use crate::crd::labels::SERVING_LABEL;
use crate::objects::{Kind, Objects, RequestError, contains};
use crate::pod_state;

pub(super) async fn observe(
    objects: &Objects<'_>,
    view: &mut View,
    live: &mut Live,
) -> Result<(), RequestError> {
    let desired = view.desired.clone();
    let (peer, client) = (desired.peer_service(), desired.client_service());
    let (peer, client, budget) = tokio::try_join!(
        objects.get::<Service>(&peer),
        objects.get::<Service>(&client),
        objects.get::<PodDisruptionBudget>(&desired.name)
    )?;
    // Narrowing the selector of release 0.1 before its pod is labelled would empty the Service.
    let selector = client
        .as_ref()
        .and_then(|service| service.spec.as_ref()?.selector.as_ref());
    live.routes.serving_only = selector.is_none_or(|selector| selector.contains_key(SERVING_LABEL))
        || view.pods().all(|pod| pod.marks.serving);
    // A member that is still to be removed keeps its port, and so do its clients.
    for ordinal in Ordinal::below(desired.replicas).chain(view.slots.keys().copied()) {
        let pod = live.pods.get(&desired.member_name(ordinal));
        let is_named = pod.is_none_or(|pod| has_port(pod, &member_port_name(ordinal)));
        live.routes.members.insert(ordinal, is_named);
    }
    view.peer_service = compare(view, peer.as_ref(), &build_peer_service(&desired));
    view.client_service = compare(
        view,
        client.as_ref(),
        &build_client_service(&desired, &live.routes),
    );

    // A single member needs no budget, but one that is left over must let it go even while it is
    // down. Without a quorum, the number of a replicated store's voters is unknown.
    let budget = compare(view, budget.as_ref(), &build_budget(view));
    let matters = if view.is_replicated() {
        view.group.is_some()
    } else {
        budget.is_usable() && (view.group.is_some() || desired.replicas == 1)
    };
    view.budget = if matters { budget } else { Presence::Current };
    Ok(())
}

fn has_port(pod: &Pod, name: &str) -> bool {
    let ports = pod_state::container(pod, STORE_CONTAINER).and_then(|c| c.ports.as_ref());
    ports.is_some_and(|ports| ports.iter().any(|port| port.name.as_deref() == Some(name)))
}

fn compare<K: Kind + Serialize>(view: &View, live: Option<&K>, built: &K) -> Presence {
    presence(&view.desired, live, |live| {
        let (live, built) = (json!(live), json!(built));
        // The selector must match exactly: with an extra key it would select no pod.
        contains(&live, &built) && live["spec"]["selector"] == built["spec"]["selector"]
    })
}
