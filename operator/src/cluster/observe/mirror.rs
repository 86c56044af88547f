//! Reads the pod that mirrors the source of a move, and what that pod reports.

use super::members::running_address;
use super::{Live, read_missing};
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
        read_missing(objects, &mut live.pods, [name.clone()].into()).await?;
    }
    let Some(pod) = live.pods.get(&name) else {
        return Ok(());
    };
    view.mirror.pod = Some(Box::new(pod.clone()));
    if !is_ours(&view.desired, pod) || is_terminating(pod) {
        return Ok(());
    }

    // A running pod is asked for its state. One that has succeeded has left its last state in its
    // termination message.
    if let Outcome::Succeeded(exit) = pod_state::outcome(pod, Helper::Mirror.name()) {
        let last_state = serde_json::from_str(&pod_state::termination_message(exit));
        view.mirror.response = last_state.ok().map(Ok);
    } else if let Some(address) = running_address(pod, METRICS_PORT) {
        let response = store.mirror_state(address).await;
        view.mirror.response = Some(response.map(Box::new).map_err(|error| error.to_string()));
    }
    Ok(())
}
