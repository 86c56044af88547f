//! Plans the two Services and the PodDisruptionBudget: creates them, and reverts changes to them.

use super::{Singleton, Step, blocker};
use crate::cluster::view::{Presence, View};

pub(super) fn plan(view: &View) -> Vec<Step> {
    let steps = [
        apply(view, Singleton::PeerService, view.peer_service),
        apply(view, Singleton::ClientService, view.client_service),
        apply(view, Singleton::Budget, view.budget),
    ];
    steps.into_iter().flatten().collect()
}

/// Applies an object that is missing or differs, unless it is terminating or has another owner.
fn apply(view: &View, object: Singleton, presence: Presence) -> Option<Step> {
    if presence == Presence::Current {
        return None;
    }

    let desired = &view.desired;
    let wait = match object {
        Singleton::PeerService => blocker(presence, "Service", || desired.peer_service()),
        Singleton::ClientService => blocker(presence, "Service", || desired.client_service()),
        Singleton::Budget => blocker(presence, "PodDisruptionBudget", || desired.name.clone()),
    };
    Some(wait.unwrap_or(Step::Apply(object)))
}
