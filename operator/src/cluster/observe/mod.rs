//! Reads the current state of a store and its Kubernetes objects, on every pass.
//!
//! ```text
//! pods and claims -> each member's status -> the group -> Secrets, Services, budget, helpers
//! ```
//!
//! Reads go to the API server, not to a cache: a stale cache makes an operator create twice.

mod archive;
mod backups;
mod claims;
mod in_place;
mod members;
mod mirror;
mod network;
mod placement;
mod pods;
mod secrets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use backups::awaited_backup;
use futures::future::try_join_all;
use k8s_openapi::api::core::v1::{PersistentVolumeClaim, Pod};
use kube::ResourceExt;
pub(crate) use secrets::Secrets;

use super::build::inputs::PodInputs;
use super::build::service::Routes;
use super::desired::Desired;
use super::desired::names::Ordinal;
use super::effective;
use super::memory::StoreMemory;
use super::ownership::is_ours;
use super::view::{Defragmentation, View};
use crate::crd::StoreCluster;
use crate::crd::labels::CLUSTER_LABEL;
use crate::objects::{Kind, Objects, RequestError};
use crate::store::{StoreClient, Target};

/// The objects behind a view, which a step needs in order to change exactly what was observed.
#[derive(Default)]
pub(crate) struct Live {
    pub pods: BTreeMap<String, Pod>,
    pub claims: BTreeMap<String, PersistentVolumeClaim>,
    pub secrets: Secrets,
    pub targets: BTreeMap<Ordinal, Target>,
    pub routes: Routes,
}

/// Reads the state of one StoreCluster.
pub(crate) async fn observe(
    objects: &Objects<'_>,
    store: &dyn StoreClient,
    cluster: &StoreCluster,
    desired: Desired,
    memory: &StoreMemory,
    now: i64,
) -> Result<(View, Live), RequestError> {
    let mut view = View::new(
        Arc::new(desired),
        cluster.status.clone().unwrap_or_default(),
        now,
    );
    // Read before querying the members, so that their sizes are at least as new as the result.
    view.defragmentation = memory.defragmentation.as_ref().map(|run| match run.get() {
        None => Defragmentation::Running,
        Some(Ok(figures)) => Defragmentation::Ended(figures.clone()),
        Some(Err(error)) => Defragmentation::Failed(error.clone()),
    });
    let mut live = Live::default();
    let desired = view.desired.clone();
    let restores;
    (live.pods, live.claims, restores) = tokio::try_join!(
        labelled(objects, &desired),
        labelled(objects, &desired),
        in_place::unfinished(objects)
    )?;
    let member_names = || Ordinal::below(desired.replicas).map(|n| desired.member_name(n));
    let recorded = view
        .last_status
        .members
        .iter()
        .map(|member| member.name.clone());
    complete(
        objects,
        &mut live.pods,
        member_names().chain(recorded).collect(),
    )
    .await?;
    claims::observe(objects, &mut view, &mut live).await?;
    backups::observe(objects, cluster, &mut view, &live, &restores).await?;
    in_place::observe(objects, &mut view, &mut live, restores).await?;

    let running = live
        .pods
        .get(&desired.member_name(Ordinal::FIRST))
        .filter(|pod| is_ours(&desired, *pod));
    view.desired = Arc::new(effective::resolve(&view, running));
    view.inputs = PodInputs::of(&view.desired).hash();
    view.stable_inputs = PodInputs::stable(&view.last_status).map(|inputs| inputs.hash());
    pods::observe_members(&mut view, &live);
    members::observe(objects, store, &mut view, &mut live).await?;

    claims::find_stranded(objects, &mut view, &live).await;
    placement::observe(objects, &mut view).await;
    pods::observe_check(objects, &mut view, &mut live).await?;
    view.certificates = live.secrets.observe(objects, &view).await?;
    network::observe(objects, &mut view, &mut live).await?;
    archive::observe(objects, store, &mut view, &mut live).await?;
    mirror::observe(objects, store, &mut view, &mut live).await?;
    Ok((view, live))
}

async fn labelled<K: Kind>(
    objects: &Objects<'_>,
    desired: &Desired,
) -> Result<BTreeMap<String, K>, RequestError> {
    let all: Vec<K> = objects
        .list(&format!("{CLUSTER_LABEL}={}", desired.name))
        .await?;
    Ok(all
        .into_iter()
        .map(|object| (object.name_any(), object))
        .collect())
}

/// Reads by name the expected objects that are not in `found`. An object that has lost its labels,
/// or belongs to another owner, must not be taken for absent.
async fn complete<K: Kind>(
    objects: &Objects<'_>,
    found: &mut BTreeMap<String, K>,
    mut expected: BTreeSet<String>,
) -> Result<(), RequestError> {
    expected.retain(|name| !found.contains_key(name));
    let reads: Vec<_> = expected.iter().map(|name| objects.get::<K>(name)).collect();
    let read = try_join_all(reads).await?;
    found.extend(
        read.into_iter()
            .flatten()
            .map(|object| (object.name_any(), object)),
    );
    Ok(())
}
