//! Finds the members whose nodes have stopped reporting.

use super::Live;
use crate::cluster::lost_node;
use crate::cluster::view::{Holdup, PodState, View};
use crate::objects::Objects;
use crate::pod_state;

/// Reads the node of each member that is silent for longer than a start takes.
pub(super) async fn observe(objects: &Objects<'_>, view: &mut View, live: &Live) {
    for slot in view
        .slots
        .values_mut()
        .filter(|slot| slot.report().is_none())
    {
        let object = live.pods.get(&view.desired.member_name(slot.ordinal));
        let Some((pod, object)) = slot.pod.as_mut().zip(object) else {
            continue;
        };

        let is_long_down =
            pod.state != PodState::Ready && view.now - pod.since >= Holdup::COMPLAINT_SECS;
        if pod.node.is_some() && (is_long_down || pod_state::has_stale_status(object)) {
            pod.lost_node = Box::pin(lost_node::find(objects, object)).await;
        }
    }
}
