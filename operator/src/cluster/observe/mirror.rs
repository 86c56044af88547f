//! Reads the pod of a store that is moved in, and what that pod reports.

use std::net::SocketAddr;

use super::members::address;
use super::{Live, complete};
use crate::cluster::build::helper::Helper;
use crate::cluster::desired::names::METRICS_PORT;
use crate::cluster::ownership::is_ours;
use crate::cluster::view::View;
use crate::objects::{Objects, RequestError, is_terminating};
use crate::pod_state::{self, Outcome};
use crate::store::StoreClient;

pub(super) async fn observe(
    objects: &Objects<'_>,
    store: &dyn StoreClient,
    view: &mut View,
    live: &mut Live,
) -> Result<(), RequestError> {
    let name = Helper::Mirror.pod_name(&view.desired);
    if view.desired.mirror.is_some() {
        complete(objects, &mut live.pods, [name.clone()].into()).await?;
    }
    let Some(pod) = live.pods.get(&name) else {
        return Ok(());
    };
    view.mirror.pod = Some(Box::new(pod.clone()));
    if !is_ours(&view.desired, pod) || is_terminating(pod) {
        return Ok(());
    }
    if let Outcome::Succeeded(exit) = pod_state::outcome(pod, Helper::Mirror.name(), None) {
        let result = serde_json::from_str(&pod_state::termination_message(exit));
        view.mirror.response = result.ok().map(Ok);
    } else if let Some(address) = address(pod) {
        let response = store
            .mirror_state(SocketAddr::new(address.ip(), METRICS_PORT))
            .await;
        view.mirror.response = Some(response.map(Box::new).map_err(|error| error.to_string()));
    }
    Ok(())
}
