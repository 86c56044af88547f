//! Reads the current state of a store and its Kubernetes objects, on every pass.
//!
//! ```text
//! pods and claims -> each member's status -> the group -> Secrets, Services, budget, helpers
//! ```
//!
//! Reads go to the API server, not to a cache: a stale cache makes an operator create twice.

mod accounts;
mod archive;
mod backups;
mod claims;
mod holdups;
mod in_place;
mod lost_nodes;
mod members;
mod mirror;
mod network;
mod placement;
mod pods;
mod secrets;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

pub(crate) use backups::awaited_backup;
pub(crate) use claims::any_node_of;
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
    /// How to reach each member whose pod is running.
    pub targets: BTreeMap<Ordinal, Target>,
    /// How to reach, as root, the member from which the accounts were read.
    pub root_target: Option<Target>,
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
    let last_status = cluster.status.clone().unwrap_or_default();
    let mut view = View::new(Arc::new(desired), last_status, now);
    let mut live = Live::default();
    view.remembered_revision = memory.revision;

    // A defragmentation's result is read before the members are asked, so that the sizes which they
    // report are at least as new as that result.
    view.defragmentation = memory.defragmentation.as_ref().map(|run| match run.get() {
        None => Defragmentation::Running,
        Some(Ok(figures)) => Defragmentation::Ended(figures.clone()),
        Some(Err(error)) => Defragmentation::Failed(error.clone()),
    });

    // The pods and claims come first. They fill the slots, and the claims may be all that tells the
    // cluster ID by which the store's backups are recognized.
    let restores;
    (live.pods, live.claims, restores) = tokio::try_join!(
        list_labelled(objects, &view.desired),
        list_labelled(objects, &view.desired),
        in_place::unfinished(objects)
    )?;
    read_missing(objects, &mut live.pods, expected_member_pods(&view)).await?;
    claims::observe(objects, &mut view, &mut live).await?;
    backups::observe(objects, cluster, &mut view, &live, &restores).await?;
    in_place::observe(objects, &mut view, &mut live, restores).await?;

    // The claims limit which settings are safe, and the pods are compared with those settings.
    resolve_settings(&mut view, &live);
    pods::observe_members(&mut view, &live);

    // The group must be read after the claims: `View::set_group` takes a claim whose member is not
    // listed for that of a removed member.
    members::observe(objects, store, &mut view, &mut live).await?;

    // The group has settled each slot's claim and the store's transport, which most of the
    // remaining reads depend on.
    claims::find_stranded(objects, &mut view, &live).await;
    lost_nodes::observe(objects, &mut view, &live).await;
    placement::observe(objects, &mut view).await;
    pods::observe_check(objects, &mut view, &mut live).await?;
    view.certificates = live.secrets.observe(objects, &view).await?;
    view.accounts_read = accounts::observe(store, &view, &mut live).await;
    network::observe(objects, &mut view, &mut live).await?;
    archive::observe(objects, store, &mut view, &mut live).await?;
    mirror::observe(objects, store, &mut view, &mut live).await?;
    holdups::observe(objects, &mut view, &live).await;
    Ok((view, live))
}

/// The names of the members that the spec asks for, and of those in the last status.
fn expected_member_pods(view: &View) -> BTreeSet<String> {
    let desired = &view.desired;
    let specified = Ordinal::below(desired.replicas).map(|ordinal| desired.member_name(ordinal));
    let recorded = view
        .last_status
        .members
        .iter()
        .map(|member| member.name.clone());
    specified.chain(recorded).collect()
}

/// Replaces the spec's settings in the view by those that are safe to apply now.
fn resolve_settings(view: &mut View, live: &Live) {
    // A store whose status is new or lost has its current settings only in its pods.
    let first_pod = live
        .pods
        .get(&view.desired.member_name(Ordinal::FIRST))
        .filter(|pod| is_ours(&view.desired, *pod));
    view.desired = Arc::new(effective::resolve(view, first_pod));

    view.inputs = PodInputs::of(&view.desired).hash();
    view.stable_inputs = PodInputs::stable(&view.last_status).map(|inputs| inputs.hash());
    view.relocated_inputs = PodInputs::relocated(view).map(|inputs| inputs.hash());
}

/// Lists the objects that are labelled with the store's name, by their own names.
async fn list_labelled<K: Kind>(
    objects: &Objects<'_>,
    desired: &Desired,
) -> Result<BTreeMap<String, K>, RequestError> {
    let selector = format!("{CLUSTER_LABEL}={}", desired.name);
    let listed: Vec<K> = objects.list(&selector).await?;
    Ok(listed
        .into_iter()
        .map(|object| (object.name_any(), object))
        .collect())
}

/// Reads by name the expected objects that are not in `found`, and adds those that exist. An object
/// that has lost its labels, or belongs to another owner, must not be taken for absent.
async fn read_missing<K: Kind>(
    objects: &Objects<'_>,
    found: &mut BTreeMap<String, K>,
    mut expected: BTreeSet<String>,
) -> Result<(), RequestError> {
    expected.retain(|name| !found.contains_key(name));
    let reads: Vec<_> = expected.iter().map(|name| objects.get::<K>(name)).collect();
    for object in try_join_all(reads).await?.into_iter().flatten() {
        found.insert(object.name_any(), object);
    }
    Ok(())
}
