//! Asks all members for their status at once, and then one of them for the group.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;

use super::{Live, read_missing};
use crate::cluster::build::secret::credentials;
use crate::cluster::desired::PREFIX_QUOTA;
use crate::cluster::desired::names::{CLIENT_PORT, Holder, METRICS_PORT, Ordinal};
use crate::cluster::plan::usage_source;
use crate::cluster::view::{Response, View};
use crate::objects::{Objects, RequestError};
use crate::pod_state;
use crate::store::{Group, StoreClient, Target};
use crate::tls::Credentials;

/// How many members are asked for the group. The first may be a leader that was just cut off, and
/// more attempts would only slow the pass.
const GROUP_ATTEMPTS: usize = 2;

/// Records what the members say. A member that does not answer is an observation, not an error.
pub(super) async fn observe(
    objects: &Objects<'_>,
    store: &dyn StoreClient,
    view: &mut View,
    live: &mut Live,
) -> Result<(), RequestError> {
    let credentials = operator_credentials(objects, view, live).await?;
    live.targets = targets(view, live, &Arc::new(credentials));

    // The members' reports tell which of them can be asked for the group.
    read_reports(store, view, live).await;
    let group = read_group(store, view, live).await;
    view.set_group(group);

    // Only the group tells which members are voters and learners, and which are healthy.
    read_usage(store, view, live).await;
    read_learner_progress(store, view, live).await;
    Ok(())
}

/// The operator's client certificate. It is empty if its Secret is missing: calls with TLS then
/// fail, and the pass goes on so that it can write the Secret again.
async fn operator_credentials(
    objects: &Objects<'_>,
    view: &View,
    live: &mut Live,
) -> Result<Credentials, RequestError> {
    let name = view.desired.secret(&Holder::Operator);
    if view.pods().any(|pod| pod.transport.has_tls()) {
        read_missing(objects, &mut live.secrets.found, [name.clone()].into()).await?;
    }

    let secret = live.secrets.own(&view.desired, &name);
    Ok(secret.map_or_default(credentials))
}

/// How to reach each member whose pod is running.
fn targets(view: &View, live: &Live, credentials: &Arc<Credentials>) -> BTreeMap<Ordinal, Target> {
    let mut targets = BTreeMap::new();
    for slot in view.slots.values() {
        if let Some(pod) = slot.usable_pod()
            && let Some(address) = running_address(&live.pods[&view.name(slot)], CLIENT_PORT)
        {
            let target = Target {
                address,
                host: view.desired.member_host(slot.ordinal),
                // Each pod's own transport counts, because pods differ while a store is converted.
                credentials: pod.transport.has_tls().then(|| credentials.clone()),
                timeout_factor: view.desired.timeout_factor(),
            };
            targets.insert(slot.ordinal, target);
        }
    }
    targets
}

/// Asks all members at once, or the writes in between would look like lag.
async fn read_reports(store: &dyn StoreClient, view: &mut View, live: &Live) {
    let calls: Vec<_> = live
        .targets
        .values()
        .map(|target| store.status(target))
        .collect();
    let results = join_all(calls).await;

    for (ordinal, result) in live.targets.keys().zip(results) {
        view.slot_mut(*ordinal).response = match result {
            Ok(report) => Response::Report(report),
            Err(error) => Response::Failed(error.to_string()),
        };
    }
}

async fn read_group(store: &dyn StoreClient, view: &mut View, live: &Live) -> Option<Group> {
    for ordinal in view.group_sources().into_iter().take(GROUP_ATTEMPTS) {
        match store.group(&live.targets[&ordinal]).await {
            Ok(group) => return Some(group),
            Err(error) => view.group_error = Some(error.to_string()),
        }
    }
    None
}

/// Asks one member what fills the store, if space is short or the spec has quotas for prefixes. One
/// call answers both questions.
async fn read_usage(store: &dyn StoreClient, view: &mut View, live: &Live) {
    let source_for_space = usage_source(view);
    let source = source_for_space.or_else(|| source_for_prefix_quotas(view));
    let Some(target) = source.and_then(|ordinal| live.targets.get(&ordinal)) else {
        return;
    };
    let Ok(usage) = store.usage(target).await else {
        return;
    };

    view.chores.prefix_quotas = Some(usage.quotas.clone());
    if source_for_space.is_some() {
        view.chores.usage = Some(usage);
    }
}

/// The member to ask how full the prefixes are, if the spec has quotas for them.
fn source_for_prefix_quotas(view: &View) -> Option<Ordinal> {
    if !view.desired.options.contains_key(PREFIX_QUOTA) {
        return None;
    }

    view.voters()
        .find(|slot| slot.healthy && !slot.refuses_clients())
        .map(|slot| slot.ordinal)
}

/// Reads how far each learner has caught up. A learner may answer no call until it has, but its
/// metrics port answers from its start.
async fn read_learner_progress(store: &dyn StoreClient, view: &mut View, live: &Live) {
    for slot in view.slots.values_mut().filter(|slot| slot.is_catching_up()) {
        if let Some(target) = live.targets.get(&slot.ordinal) {
            let metrics = SocketAddr::new(target.address.ip(), METRICS_PORT);
            slot.progress = store.progress(metrics).await.ok();
        }
    }
}

/// The address of one of the pod's ports. None unless the pod is running and has an IP address.
pub(super) fn running_address(pod: &Pod, port: u16) -> Option<SocketAddr> {
    let ip = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
    (pod_state::phase(pod) == "Running").then_some(SocketAddr::new(ip, port))
}
