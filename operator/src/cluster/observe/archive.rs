//! Reads the pod of a store's archiver, and asks the archiver for its state.

use std::net::SocketAddr;

use super::members::address;
use super::{Live, complete};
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
    let name = view.desired.archiver_pod();
    if view.desired.archive().is_some() {
        complete(objects, &mut live.pods, [name.clone()].into()).await?;
    }
    let Some(pod) = live.pods.get(&name) else {
        return Ok(());
    };
    view.archiver.pod = Some(Box::new(pod.clone()));
    let may_answer = is_ours(&view.desired, pod) && !is_terminating(pod);
    if let Some(address) = address(pod).filter(|_| may_answer) {
        let address = SocketAddr::new(address.ip(), METRICS_PORT);
        let response = store.archiver_state(address).await;
        view.archiver.response = Some(response.map(Box::new).map_err(|error| error.to_string()));
    }
    Ok(())
}
