//! Plans the two Services and the PodDisruptionBudget: creates them, and reverts changes to them.

use super::{Singleton, Step, blocker};
use crate::cluster::view::{Presence, View};

pub(super) fn plan(view: &View) -> Vec<Step> {
    let desired = &view.desired;
    let all = [
        (Singleton::PeerService, view.peer_service),
        (Singleton::ClientService, view.client_service),
        (Singleton::Budget, view.budget),
    ];
    all.into_iter()
        .filter(|(_, presence)| *presence != Presence::Current)
        .map(|(object, presence)| {
            let wait = match object {
                Singleton::PeerService => blocker(presence, "Service", || desired.peer_service()),
                Singleton::ClientService => {
                    blocker(presence, "Service", || desired.client_service())
                }
                Singleton::Budget => {
                    blocker(presence, "PodDisruptionBudget", || desired.name.clone())
                }
            };
            wait.unwrap_or(Step::Apply(object))
        })
        .collect()
}
