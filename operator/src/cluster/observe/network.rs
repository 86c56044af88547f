//! Compares the live Services and the PodDisruptionBudget with the built ones.

use k8s_openapi::api::core::v1::{Pod, Service};
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Serialize;
use serde_json::json;

use super::Live;
use crate::cluster::build::budget::build_budget;
use crate::cluster::build::pod::STORE_CONTAINER;
use crate::cluster::build::service::{Routes, build_client_service, build_peer_service};
use crate::cluster::desired::names::{CLIENT_PORT, Ordinal, member_port_name};
use crate::cluster::ownership::presence;
use crate::cluster::plan::main_member;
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
    let peer_name = desired.peer_service();
    let client_name = desired.client_service();
    let (peer, client, budget) = tokio::try_join!(
        objects.get::<Service>(&peer_name),
        objects.get::<Service>(&client_name),
        objects.get::<PodDisruptionBudget>(&desired.name)
    )?;

    live.routes = routes(view, live, client.as_ref());
    let built_client = build_client_service(&desired, &live.routes);
    view.peer_service = compare(view, peer.as_ref(), &build_peer_service(&desired));
    view.client_service = compare(view, client.as_ref(), &built_client);

    // `StoreMemory::backdate_main_port` replaces this time by that of the first such pass.
    let is_current = client.as_ref().and_then(main_target) == main_target(&built_client);
    view.main_port_current_since = is_current.then_some(view.now);

    // The planner leaves alone a budget that is reported as current.
    let budget_presence = compare(view, budget.as_ref(), &build_budget(view));
    view.budget = if may_write_budget(view, budget_presence) {
        budget_presence
    } else {
        Presence::Current
    };
    Ok(())
}

/// What the client Service can select without cutting off the pods of earlier releases.
fn routes(view: &View, live: &Live, client_service: Option<&Service>) -> Routes {
    let desired = &view.desired;

    // The Service of release 0.1 selects pods without the serving label. Narrowing that selector
    // before the pods have the label would empty the Service.
    let selector = client_service.and_then(|service| service.spec.as_ref()?.selector.as_ref());
    let has_old_selector = selector.is_some_and(|selector| !selector.contains_key(SERVING_LABEL));
    let serving_only = !has_old_selector || view.pods().all(|pod| pod.marks.serving);

    // A member that is still to be removed keeps its port, because clients may still use it. A pod
    // that does not exist yet will get a port name of its own.
    let members = Ordinal::below(desired.replicas)
        .chain(view.slots.keys().copied())
        .map(|ordinal| {
            let pod = live.pods.get(&desired.member_name(ordinal));
            let is_named = pod.is_none_or(|pod| has_port(pod, &member_port_name(ordinal)));
            (ordinal, is_named)
        })
        .collect();
    Routes {
        serving_only,
        members,
        main_member: main_member(view),
    }
}

fn main_target(service: &Service) -> Option<&IntOrString> {
    let mut ports = service.spec.as_ref()?.ports.iter().flatten();
    let main_port = ports.find(|port| port.port == i32::from(CLIENT_PORT))?;
    main_port.target_port.as_ref()
}

/// Whether the planner may create or correct the PodDisruptionBudget now.
fn may_write_budget(view: &View, budget: Presence) -> bool {
    // The budget follows the number of voters, which is unknown without a quorum.
    let knows_voters = view.group.is_some();
    if view.is_replicated() {
        return knows_voters;
    }

    // A single member needs no budget. One that is left over from a larger store must allow the
    // member's eviction, even while that member is down.
    budget.is_usable() && (knows_voters || view.desired.replicas == 1)
}

fn has_port(pod: &Pod, name: &str) -> bool {
    let container = pod_state::container(pod, STORE_CONTAINER);
    let ports = container.and_then(|container| container.ports.as_ref());
    ports.is_some_and(|ports| ports.iter().any(|port| port.name.as_deref() == Some(name)))
}

/// A live object is current if it has all that the built one has. The API server adds defaults, so
/// it may have more.
fn compare<K: Kind + Serialize>(view: &View, live: Option<&K>, built: &K) -> Presence {
    presence(&view.desired, live, |live| {
        let live = json!(live);
        let built = json!(built);
        // The selector must match exactly: with an extra key it would select no pod.
        contains(&live, &built) && live["spec"]["selector"] == built["spec"]["selector"]
    })
}
