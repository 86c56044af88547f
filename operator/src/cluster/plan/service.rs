//! Plans the two Services: creates them, and reverts changes to the fields that the operator sets.

use k8s_openapi::api::core::v1::Service;
use serde_json::{Value, json};

use super::{ServiceKind, Step, blocker};
use crate::cluster::build::service::{build_client_service, build_peer_service};
use crate::cluster::observe::Observed;
use crate::cluster::validate::Desired;

pub(super) fn peer(desired: &Desired, observed: &Observed) -> Option<Step> {
    let live = observed.peer_service.as_ref();
    plan(
        desired,
        ServiceKind::Peer,
        &build_peer_service(desired),
        live,
    )
}

pub(super) fn client(desired: &Desired, observed: &Observed) -> Option<Step> {
    let live = observed.client_service.as_ref();
    plan(
        desired,
        ServiceKind::Client,
        &build_client_service(desired),
        live,
    )
}

fn plan(
    desired: &Desired,
    kind: ServiceKind,
    built: &Service,
    live: Option<&Service>,
) -> Option<Step> {
    if let Some(wait) = live.and_then(|live| blocker(desired, live)) {
        return Some(wait);
    }
    let (built, live) = (json!(built), json!(live));
    // The selector must match exactly: with an extra key it would select no pod.
    let right = contains(&live, &built) && live["spec"]["selector"] == built["spec"]["selector"];
    (!right).then_some(Step::ApplyService(kind))
}

/// Whether `live` has every value of `built`. The API server and other controllers may add more.
fn contains(live: &Value, built: &Value) -> bool {
    match (live, built) {
        (_, Value::Object(built)) => built.iter().all(|(key, value)| contains(&live[key], value)),
        (Value::Array(live), Value::Array(built)) => built
            .iter()
            .all(|item| live.iter().any(|l| contains(l, item))),
        _ => live == built,
    }
}
