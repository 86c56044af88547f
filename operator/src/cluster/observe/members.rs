//! Asks all members for their status at once, and then one of them for the group.

use std::net::SocketAddr;
use std::sync::Arc;

use futures::future::join_all;
use k8s_openapi::api::core::v1::Pod;

use super::{Live, complete};
use crate::cluster::build::secret::credentials;
use crate::cluster::desired::PREFIX_QUOTA;
use crate::cluster::desired::names::{CLIENT_PORT, Holder, METRICS_PORT};
use crate::cluster::ownership::is_ours;
use crate::cluster::plan::usage_source;
use crate::cluster::view::{Response, Slot, View};
use crate::objects::{Objects, RequestError};
use crate::pod_state;
use crate::store::{Group, StoreClient, Target};

/// The first source may be a leader that was just cut off. More attempts would only slow the pass.
const GROUP_ATTEMPTS: usize = 2;

pub(super) async fn observe(
    objects: &Objects<'_>,
    store: &dyn StoreClient,
    view: &mut View,
    live: &mut Live,
) -> Result<(), RequestError> {
    let desired = view.desired.clone();
    let name = desired.secret(&Holder::Operator);
    if view.pods().any(|pod| pod.transport.has_tls()) {
        complete(objects, &mut live.secrets.found, [name.clone()].into()).await?;
    }
    let secret = live
        .secrets
        .found
        .get(&name)
        .filter(|secret| is_ours(&desired, *secret));
    let own = Arc::new(secret.map(credentials).unwrap_or_default());
    for slot in view.slots.values() {
        if let Some(pod) = slot.usable_pod()
            && let Some(address) = address(&live.pods[&view.name(slot)])
        {
            let target = Target {
                address,
                host: desired.member_host(slot.ordinal),
                credentials: pod.transport.has_tls().then(|| own.clone()),
                timeout_factor: desired.timeout_factor(),
            };
            live.targets.insert(slot.ordinal, target);
        }
    }
    let calls: Vec<_> = live
        .targets
        .values()
        .map(|target| store.status(target))
        .collect();
    for (ordinal, result) in live.targets.keys().zip(join_all(calls).await) {
        view.slot_mut(*ordinal).response = result.map_or_else(
            |error| Response::Failed(error.to_string()),
            Response::Report,
        );
    }
    let group = group(store, view, live).await;
    view.set_group(group);
    read_usage(store, view, live).await;
    for slot in view.slots.values_mut().filter(|slot| slot.is_catching_up()) {
        if let Some(target) = live.targets.get(&slot.ordinal) {
            let metrics = SocketAddr::new(target.address.ip(), METRICS_PORT);
            slot.progress = store.progress(metrics).await.ok();
        }
    }
    Ok(())
}

async fn read_usage(store: &dyn StoreClient, view: &mut View, live: &Live) {
    let for_space = usage_source(view);
    let has_quotas = view.desired.options.contains_key(PREFIX_QUOTA);
    let able = |slot: &&Slot| slot.healthy && slot.report().is_some_and(|it| it.history.is_some());
    let for_quotas = (view
        .voters()
        .filter(|slot| has_quotas && !slot.refuses_clients()))
    .find(able);
    let source = for_space.or(for_quotas.map(|slot| slot.ordinal));
    if let Some(target) = source.and_then(|ordinal| live.targets.get(&ordinal))
        && let Ok(usage) = store.usage(target).await
    {
        view.chores.prefix_quotas = Some(usage.quotas.clone());
        view.chores.usage = for_space.map(|_| usage);
    }
}

async fn group(store: &dyn StoreClient, view: &mut View, live: &Live) -> Option<Group> {
    for ordinal in view.group_sources().into_iter().take(GROUP_ATTEMPTS) {
        match store.group(&live.targets[&ordinal]).await {
            Ok(group) => return Some(group),
            Err(error) => view.group_error = Some(error.to_string()),
        }
    }
    None
}

pub(super) fn address(pod: &Pod) -> Option<SocketAddr> {
    let ip = pod.status.as_ref()?.pod_ip.as_ref()?.parse().ok()?;
    (pod_state::phase(pod) == "Running").then_some(SocketAddr::new(ip, CLIENT_PORT))
}
