//! Compares the live Services and the PodDisruptionBudget with the built ones.

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::policy::v1::PodDisruptionBudget;
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde::Serialize;
use serde_json::json;

use super::Live;
use crate::cluster::build::budget::build_budget;
use crate::cluster::build::service::{Routes, build_client_service, build_peer_service};
use crate::cluster::desired::names::{CLIENT_PORT, Ordinal};
use crate::cluster::ownership::presence;
use crate::cluster::plan::main_member;
use crate::cluster::view::{Presence, View};
use crate::objects::{Kind, Objects, RequestError, contains};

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

    live.routes = routes(view);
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

fn routes(view: &View) -> Routes {
    // A member that is still to be removed keeps its port, because clients may still use it.
    let members = Ordinal::below(view.desired.replicas).chain(view.slots.keys().copied());
    Routes {
        members: members.collect(),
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
