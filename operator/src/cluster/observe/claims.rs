//! Summarises a store's data claims, and finds out whether a node can still reach their volumes.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, NodeSelectorTerm, PersistentVolume, PersistentVolumeClaim};
use k8s_openapi::api::storage::v1::StorageClass;
use kube::api::ListParams;
use kube::{Api, ResourceExt};

use super::{Live, complete};
use crate::cluster::build::neighbours::is_kept_from_pruning;
use crate::cluster::build::volume::{capacity_bytes, is_pending, requested_bytes};
use crate::cluster::build::{MANAGED_BY_LABEL, marks};
use crate::cluster::desired::Desired;
use crate::cluster::desired::names::{Ordinal, parse_volume_name};
use crate::cluster::ownership::{has_metadata, is_ours, presence};
use crate::cluster::view::{PodState, Presence, Transport, View, Volume};
use crate::crd::labels::{
    CLUSTER_UID_LABEL, GROWN_ANNOTATION, OLD_VOLUMES_ANNOTATION, PROGRESS_ANNOTATION,
    REPLACE_REQUEST, REPLACED_ANNOTATION, RESTORED_FOR_ANNOTATION, RESTORED_POINT_ANNOTATION,
    RESTORED_REVISION_ANNOTATION, RETIRED_ANNOTATION, STAGED_AFTER_ANNOTATION,
    STAGED_FOR_ANNOTATION,
};
use crate::objects::{MANAGER, Objects, RequestError, has_label, is_owned_by, request};
use crate::pod_state;

pub(super) async fn observe(
    objects: &Objects<'_>,
    view: &mut View,
    live: &mut Live,
) -> Result<(), RequestError> {
    let desired = view.desired.clone();
    let mounted = live
        .pods
        .values()
        .filter_map(|pod| pod_state::claim(pod, "data"));
    let recorded = view
        .last_status
        .members
        .iter()
        .filter_map(|member| member.volume.as_deref());
    let mut expected: BTreeSet<String> = mounted.chain(recorded).map(str::to_owned).collect();
    expected
        .extend(Ordinal::below(desired.replicas).map(|ordinal| desired.volume_name(ordinal, 1)));
    complete(objects, &mut live.claims, expected).await?;
    let claims = live.claims.values();
    view.set_volumes(claims.filter_map(|it| summarise(&desired, it)).collect());
    for (name, claim) in &live.claims {
        let is_kept = |claim: &PersistentVolumeClaim| is_kept_from_pruning(&claim.metadata);
        if presence(&desired, Some(claim), is_kept) == Presence::Differs {
            view.prunable_claims.push(name.clone());
        }
    }
    view.class_is_missing = is_class_missing(objects, view).await == Some(true);
    Ok(())
}

/// Asks only for a class from which no claim has got a volume yet. None if that cannot be
/// established, as in an install without cluster-wide permissions.
async fn is_class_missing(objects: &Objects<'_>, view: &View) -> Option<bool> {
    let wanted = &view.desired.storage.storage_class_name;
    let is_proven = view.volumes().any(|v| !v.pending && v.class == *wanted);
    let name = wanted.as_deref().filter(|_| view.has_run() && !is_proven)?;
    let classes = Api::<StorageClass>::all(objects.client.clone());
    let class = request::<StorageClass, _>("read", name, classes.get_opt(name)).await;
    Some(class.ok()?.is_none())
}

fn summarise(desired: &Desired, claim: &PersistentVolumeClaim) -> Option<Volume> {
    let (name, annotations) = (claim.name_any(), claim.annotations());
    let (ordinal, serial) = parse_volume_name(&desired.name, &name)?;
    let owned = is_owned_by(claim, &desired.uid);
    let volume = Volume {
        name,
        ordinal,
        serial,
        presence: presence(desired, Some(claim), |claim| has_metadata(desired, claim)),
        owned,
        inherited: !owned && !has_label(claim, CLUSTER_UID_LABEL, &desired.uid),
        requested: requested_bytes(claim).unwrap_or(desired.storage_bytes),
        ..Volume::default()
    };
    if !is_ours(desired, claim) {
        return Some(volume);
    }
    let mut recorded = marks::volume_marks(annotations);
    // Release 0.1 marked nothing, and spoke only plain text.
    if has_label(claim, MANAGED_BY_LABEL, MANAGER) {
        recorded.transport.get_or_insert(Transport::Plain);
    }
    let status = claim.status.clone().unwrap_or_default();
    let conditions = || status.conditions.iter().flatten();
    let restored = annotations.get(RESTORED_FOR_ANNOTATION) == Some(&desired.uid);
    let revision = annotations
        .get(RESTORED_REVISION_ANNOTATION)
        .and_then(|n| n.parse().ok());
    let retention = |key| marks::retention(annotations.get(key)?);
    Some(Volume {
        marks: recorded,
        retired: annotations.contains_key(RETIRED_ANNOTATION),
        replace_requested: annotations.contains_key(REPLACE_REQUEST),
        staged_for: annotations.get(STAGED_FOR_ANNOTATION).cloned(),
        staged_after: annotations
            .get(STAGED_AFTER_ANNOTATION)
            .and_then(|n| n.parse().ok()),
        old_volumes: retention(OLD_VOLUMES_ANNOTATION),
        replaced: retention(REPLACED_ANNOTATION),
        restored_revision: restored.then_some(revision.unwrap_or(0)),
        restored_point: annotations
            .get(RESTORED_POINT_ANNOTATION)
            .filter(|_| restored)
            .and_then(|json| serde_json::from_str(json).ok()),
        progress: timed(annotations.get(PROGRESS_ANNOTATION)),
        grown: timed(annotations.get(GROWN_ANNOTATION)),
        class: claim
            .spec
            .as_ref()
            .and_then(|spec| spec.storage_class_name.clone()),
        capacity: capacity_bytes(claim),
        pending: is_pending(claim),
        lost: status.phase.as_deref() == Some("Lost"),
        resize_message: conditions()
            .filter(|c| c.type_.contains("Resiz"))
            .find_map(|c| c.message.clone()),
        resize_pending_since: conditions()
            .find(|c| c.type_ == "FileSystemResizePending")
            .and_then(|c| Some(c.last_transition_time.as_ref()?.0.as_second())),
        ..volume
    })
}

/// Parses `<time>/<number>`.
fn timed<T: std::str::FromStr>(text: Option<&String>) -> Option<(i64, T)> {
    let (time, number) = text?.split_once('/')?;
    time.parse().ok().zip(number.parse().ok())
}

/// Examines the volumes of members whose pods cannot be scheduled.
pub(super) async fn find_stranded(objects: &Objects<'_>, view: &mut View, live: &Live) {
    for slot in view.slots.values_mut() {
        let waiting = slot
            .usable_pod()
            .is_some_and(|pod| matches!(pod.state, PodState::Unschedulable(_)));
        if let Some(volume) = slot.volume.as_mut().filter(|_| waiting) {
            let stranded = is_stranded(objects, &live.claims[&volume.name]).await == Some(true);
            volume.stranded_since = stranded.then_some(view.now);
        }
    }
}

/// None if that cannot be established, as in an install without cluster-wide permissions.
async fn is_stranded(objects: &Objects<'_>, claim: &PersistentVolumeClaim) -> Option<bool> {
    let name = claim.spec.as_ref()?.volume_name.as_deref()?;
    let volumes = Api::<PersistentVolume>::all(objects.client.clone());
    let volume = request::<PersistentVolume, _>("read", name, volumes.get(name))
        .await
        .ok()?;
    let nodes = Api::<Node>::all(objects.client.clone());
    for term in volume.spec?.node_affinity?.required?.node_selector_terms {
        let params = selecting(&term)?;
        let found = request::<Node, _>("list", "", nodes.list_metadata(&params))
            .await
            .ok()?;
        if !found.items.is_empty() {
            return Some(false);
        }
    }
    Some(true)
}

/// Selects the nodes of a term, if it uses only `In`, as provisioners do.
fn selecting(term: &NodeSelectorTerm) -> Option<ListParams> {
    let (mut labels, mut fields) = (Vec::new(), Vec::new());
    for rule in term.match_expressions.iter().flatten() {
        let values = rule.values.as_ref().filter(|_| rule.operator == "In")?;
        labels.push(format!("{} in ({})", rule.key, values.join(",")));
    }
    for rule in term.match_fields.iter().flatten() {
        // Kubernetes allows a field only one value.
        let value = rule
            .values
            .as_ref()
            .filter(|_| rule.operator == "In")?
            .first()?;
        fields.push(format!("{}={value}", rule.key));
    }
    Some(
        ListParams::default()
            .labels(&labels.join(","))
            .fields(&fields.join(",")),
    )
}
