//! Compares the live Services and the PodDisruptionBudget with the built ones.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use serde::Serialize;
use serde_json::json;

use super::Live;
use crate::cluster::build::budget::build_budget;
use crate::cluster::build::marks::SERVING_LABEL;
use crate::cluster::build::service::{build_client_service, build_peer_service};
use crate::cluster::ownership::presence;
use crate::cluster::view::{Presence, View};
use crate::objects::{Kind, Objects, RequestError, contains};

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
    live.serving_only = selector.is_none_or(|selector| selector.contains_key(SERVING_LABEL))
        || view.pods().all(|pod| pod.marks.serving);
    view.peer_service = compare(view, peer.as_ref(), &build_peer_service(&desired));
    view.client_service = compare(
        view,
        client.as_ref(),
        &build_client_service(&desired, live.serving_only),
    );

    // A single member needs no budget, and without a quorum the number of voters is unknown.
    let budget = compare(view, budget.as_ref(), &build_budget(view));
    let matters = view.group.is_some() && (budget.is_usable() || view.is_replicated());
    view.budget = if matters { budget } else { Presence::Current };
    Ok(())
}

fn compare<K: Kind + Serialize>(view: &View, live: Option<&K>, built: &K) -> Presence {
    presence(&view.desired, live, |live| {
        let (live, built) = (json!(live), json!(built));
        // The selector must match exactly: with an extra key it would select no pod.
        contains(&live, &built) && live["spec"]["selector"] == built["spec"]["selector"]
    })
}
