//! Summarises a store's data claims, and finds out whether a node can still reach their volumes.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, NodeSelectorTerm, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use super::{Live, read_missing};
use crate::cluster::build::neighbours::is_kept_from_pruning;
use crate::cluster::build::volume::{capacity_bytes, is_pending, requested_bytes};
use crate::cluster::build::{MANAGED_BY_LABEL, marks};
use crate::cluster::desired::Desired;
use crate::cluster::desired::names::{Ordinal, parse_volume_name};
use crate::cluster::ownership::{has_metadata, is_ours, names_uid, presence};
use crate::cluster::view::{PodState, Presence, Transport, View, Volume};
use crate::crd::labels::{
    GROWN_ANNOTATION, OLD_VOLUMES_ANNOTATION, PROGRESS_ANNOTATION, REPLACE_REQUEST,
    REPLACED_ANNOTATION, RESTORED_FOR_ANNOTATION, RESTORED_POINT_ANNOTATION,
    RESTORED_REVISION_ANNOTATION, RETIRED_ANNOTATION, STAGED_AFTER_ANNOTATION,
    STAGED_FOR_ANNOTATION,
};
use crate::objects::{MANAGER, Objects, RequestError, has_label, is_owned_by, request};
use crate::pod_state;

/// A zone may have thousands of nodes of 15 KB each, and usually the first one settles a question.
const NODES_PER_PAGE: u32 = 20;

/// Sorts the store's data claims into the view.
pub(super) async fn observe(
    objects: &Objects<'_>,
    view: &mut View,
    live: &mut Live,
) -> Result<(), RequestError> {
    let desired = view.desired.clone();
    let expected = expected_names(view, live);
    read_missing(objects, &mut live.claims, expected).await?;

    let claims = live.claims.values();
    let volumes = claims.filter_map(|claim| summarise(&desired, claim));
    view.set_volumes(volumes.collect());

    // Argo CD must prune none of the store's claims, including the one for backups.
    let is_kept = |claim: &PersistentVolumeClaim| is_kept_from_pruning(&claim.metadata);
    for (name, claim) in &live.claims {
        if presence(&desired, Some(claim), is_kept) == Presence::Differs {
            view.prunable_claims.push(name.clone());
        }
    }

    view.class_is_missing = is_class_missing(objects, view).await == Some(true);
    Ok(())
}

/// The names of the claims that must be found even without labels: those that a pod mounts, those
/// in the last status, and the one that each member gets first.
fn expected_names(view: &View, live: &Live) -> BTreeSet<String> {
    let desired = &view.desired;
    let mounted = live
        .pods
        .values()
        .filter_map(|pod| pod_state::claim(pod, "data"));
    let recorded = view
        .last_status
        .members
        .iter()
        .filter_map(|member| member.volume.as_deref());
    let first = Ordinal::below(desired.replicas).map(|ordinal| desired.volume_name(ordinal, 1));

    let in_use = mounted.chain(recorded).map(str::to_owned);
    in_use.chain(first).collect()
}

/// Whether the spec's StorageClass does not exist. None if there is no need to ask, or if the read
/// fails, as in an install without cluster-wide permissions.
async fn is_class_missing(objects: &Objects<'_>, view: &View) -> Option<bool> {
    let name = view.desired.storage.storage_class_name.as_deref()?;

    // The answer keeps members from being removed for volumes that will never come. A new store has
    // no member to lose, and a class that has already provided a volume is taken to exist.
    let has_provided_volume = view
        .volumes()
        .any(|volume| !volume.pending && volume.class.as_deref() == Some(name));
    if !view.has_run() || has_provided_volume {
        return None;
    }

    let classes = Api::<StorageClass>::all(objects.client.clone());
    let class = request::<StorageClass, _>("read", name, classes.get_opt(name)).await;
    Some(class.ok()?.is_none())
}

/// None if the claim does not have the name of a member's claim.
fn summarise(desired: &Desired, claim: &PersistentVolumeClaim) -> Option<Volume> {
    let name = claim.name_any();
    let (ordinal, serial) = parse_volume_name(&desired.name, &name)?;
    let owned = is_owned_by(claim, &desired.uid);
    let is_current =
        |claim: &PersistentVolumeClaim| has_metadata(desired, &desired.claim_annotations, claim);
    let mut volume = Volume {
        name,
        ordinal,
        serial,
        presence: presence(desired, Some(claim), is_current),
        owned,
        inherited: !owned && !names_uid(claim, &desired.uid),
        requested: requested_bytes(claim).unwrap_or(desired.storage_bytes),
        ..Volume::default()
    };

    // Another owner's claim only blocks the name. Its annotations say nothing about this store.
    if is_ours(desired, claim) {
        add_member_annotations(&mut volume, claim);
        add_restore_annotations(&mut volume, claim, desired);
        add_storage_state(&mut volume, claim);
    }
    Some(volume)
}

/// Adds what the operator and the user have recorded about the claim's member.
fn add_member_annotations(volume: &mut Volume, claim: &PersistentVolumeClaim) {
    let annotations = claim.annotations();

    volume.marks = marks::volume_marks(annotations);
    // For stored data: release 0.1 recorded no transport on its claims, and spoke only plain text.
    if has_label(claim, MANAGED_BY_LABEL, MANAGER) {
        volume.marks.transport.get_or_insert(Transport::Plain);
    }

    volume.retired = annotations.contains_key(RETIRED_ANNOTATION);
    volume.replace_requested = annotations.contains_key(REPLACE_REQUEST);
    volume.progress = time_and_number(annotations.get(PROGRESS_ANNOTATION));
    volume.grown = time_and_number(annotations.get(GROWN_ANNOTATION));
}

/// Adds what restores have recorded on the claim.
fn add_restore_annotations(volume: &mut Volume, claim: &PersistentVolumeClaim, desired: &Desired) {
    let annotation = |key: &str| claim.annotations().get(key);
    let number = |key: &str| annotation(key)?.parse::<i64>().ok();

    // A restore in place annotates the claim that it stages, and those that it replaces.
    let retention = |key: &str| marks::retention(annotation(key)?);
    volume.staged_for = annotation(STAGED_FOR_ANNOTATION).cloned();
    volume.staged_after = number(STAGED_AFTER_ANNOTATION);
    volume.old_volumes = retention(OLD_VOLUMES_ANNOTATION);
    volume.replaced = retention(REPLACED_ANNOTATION);

    // A restore for an earlier StoreCluster of this name does not count as this store's.
    if annotation(RESTORED_FOR_ANNOTATION) == Some(&desired.uid) {
        volume.restored_revision = Some(number(RESTORED_REVISION_ANNOTATION).unwrap_or(0));
        volume.restored_point =
            annotation(RESTORED_POINT_ANNOTATION).and_then(|json| serde_json::from_str(json).ok());
    }
}

/// Adds what Kubernetes says about the claim's volume and its expansion.
fn add_storage_state(volume: &mut Volume, claim: &PersistentVolumeClaim) {
    let status = claim.status.clone().unwrap_or_default();
    volume.class = claim
        .spec
        .as_ref()
        .and_then(|spec| spec.storage_class_name.clone());
    volume.capacity = capacity_bytes(claim);
    volume.pending = is_pending(claim);
    volume.lost = status.phase.as_deref() == Some("Lost");

    // The stem matches `Resizing` as well as conditions such as `ControllerResizeError`.
    let conditions = || status.conditions.iter().flatten();
    volume.resize_message = conditions()
        .filter(|condition| condition.type_.contains("Resiz"))
        .find_map(|condition| condition.message.clone());
    volume.resize_pending_since = conditions()
        .find(|condition| condition.type_ == "FileSystemResizePending")
        .and_then(|condition| condition.last_transition_time.as_ref())
        .map(|time| time.0.as_second());
}

/// Parses `<time>/<number>`.
fn time_and_number<T: std::str::FromStr>(text: Option<&String>) -> Option<(i64, T)> {
    let (time, number) = text?.split_once('/')?;
    time.parse().ok().zip(number.parse().ok())
}

/// Finds the members whose pods cannot be scheduled because no node can reach their volumes.
pub(super) async fn find_stranded(objects: &Objects<'_>, view: &mut View, live: &Live) {
    for slot in view.slots.values_mut() {
        let is_unschedulable = slot
            .usable_pod()
            .is_some_and(|pod| matches!(pod.state, PodState::Unschedulable(_)));
        if is_unschedulable && let Some(volume) = &mut slot.volume {
            let claim = &live.claims[&volume.name];
            let stranded = any_node_of(objects, claim, |_| true).await == Some(false);
            // `StrandedVolumes::backdate` replaces this time by that of the first such pass.
            volume.stranded_since = stranded.then_some(view.now);
        }
    }
}

/// Whether one of the nodes that can reach the claim's volume `fits`. None if the volume is not
/// tied to nodes, or if that cannot be established, as in an install without cluster-wide
/// permissions.
pub(crate) async fn any_node_of(
    objects: &Objects<'_>,
    claim: &PersistentVolumeClaim,
    mut fits: impl FnMut(&Node) -> bool,
) -> Option<bool> {
    let name = claim.spec.as_ref()?.volume_name.as_deref()?;
    let volume = objects.volume(name).await?;

    // The terms are alternatives: a node that matches any one of them can reach the volume.
    let nodes = Api::<Node>::all(objects.client.clone());
    for term in volume.spec?.node_affinity?.required?.node_selector_terms {
        let mut params = node_selector(&term)?.limit(NODES_PER_PAGE);
        loop {
            let page = request::<Node, _>("list", "", nodes.list(&params))
                .await
                .ok()?;
            if page.items.iter().any(&mut fits) {
                return Some(true);
            }

            // A page may be empty although more follow.
            params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
            if params.continue_token.is_none() {
                break;
            }
        }
    }
    Some(false)
}

/// Selects the nodes that match a term. None unless the term uses only `In`, as provisioners do.
fn node_selector(term: &NodeSelectorTerm) -> Option<ListParams> {
    let mut labels = Vec::new();
    for rule in term.match_expressions.iter().flatten() {
        let values = rule.values.as_ref().filter(|_| rule.operator == "In")?;
        labels.push(format!("{} in ({})", rule.key, values.join(",")));
    }

    let mut fields = Vec::new();
    for rule in term.match_fields.iter().flatten() {
        let values = rule.values.as_ref().filter(|_| rule.operator == "In")?;
        // Kubernetes allows only one value in a rule for a field.
        fields.push(format!("{}={}", rule.key, values.first()?));
    }

    let params = ListParams::default().labels(&labels.join(","));
    Some(params.fields(&fields.join(",")))
}
