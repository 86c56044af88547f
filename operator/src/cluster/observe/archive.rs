//! Reads the pod of a store's archiver, and asks the archiver for its state.

use super::members::running_address;
use super::{Live, read_missing};
use crate::cluster::desired::names::METRICS_PORT;
use crate::cluster::ownership::is_ours;
use crate::cluster::view::View;
use crate::objects::{Objects, RequestError, is_terminating};
use crate::store::StoreClient;

pub(super) async fn observe(
    objects: &Objects<'_>,
    store: &dyn StoreClient,
    view: &mut View,
    live: &mut Live,
) -> Result<(), RequestError> {
    // A labelled pod is reported even if the spec has no archive, so that the planner deletes it.
    let name = view.desired.archiver_pod();
    if view.desired.archive().is_some() {
        read_missing(objects, &mut live.pods, [name.clone()].into()).await?;
    }
    let Some(pod) = live.pods.get(&name) else {
        return Ok(());
    };
    view.archiver.pod = Some(Box::new(pod.clone()));
    if !is_ours(&view.desired, pod) || is_terminating(pod) {
        return Ok(());
    }

    if let Some(address) = running_address(pod, METRICS_PORT) {
        let response = store.archiver_state(address).await;
        view.archiver.response = Some(response.map(Box::new).map_err(|error| error.to_string()));
    }
    Ok(())
}
