//! Recognises a member's node that has stopped reporting, and says how to keep the member's data.
//!
//! Kubernetes moves a pod and its volume off such a node once it has the taint `out-of-service`.
//! Only a person may set that taint: a node that still runs would go on writing to the volume.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Node, PersistentVolumeClaim, Pod, Taint};
use kube::api::ListParams;
use kube::{Api, ResourceExt as _};

use super::node_fit::tolerates;
use crate::objects::{Objects, is_terminating, request};
use crate::pod_state;

const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// The node of one member, which has stopped reporting.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LostNode {
    pub name: String,
    /// Whether another node can attach the member's volume. None if that could not be read.
    pub volume_can_move: Option<bool>,
    /// The member's pod, if the taint would not evict it.
    pub tolerant_pod: Option<String>,
}

/// The node of a member's pod, if it has stopped reporting.
pub async fn find(objects: &Objects<'_>, pod: &Pod) -> Option<LostNode> {
    let spec = pod.spec.as_ref()?;
    let name = spec.node_name.clone()?;

    // Most users, and an operator without cluster-wide permissions, may not list nodes.
    let nodes = Api::<Node>::all(objects.client.clone());
    let by_name = ListParams::default().fields(&format!("metadata.name={name}"));
    let is_lost = match request::<Node, _>("list", &name, nodes.list(&by_name)).await {
        Ok(listed) => listed.items.iter().any(is_silent),
        Err(_) => pod_state::has_stale_status(pod),
    };
    if !is_lost {
        return None;
    }

    let taint = Taint {
        key: OUT_OF_SERVICE.to_owned(),
        value: Some("nodeshutdown".to_owned()),
        effect: "NoExecute".to_owned(),
        ..Taint::default()
    };
    let mut tolerations = spec.tolerations.iter().flatten();
    let stays = tolerations.any(|toleration| tolerates(toleration, &taint)) && !is_terminating(pod);
    Some(LostNode {
        volume_can_move: volume_can_move(objects, pod, &name).await,
        tolerant_pod: stays.then(|| pod.name_any()),
        name,
    })
}

fn is_silent(node: &Node) -> bool {
    let mut conditions = (node.status.iter()).flat_map(|status| status.conditions.iter().flatten());
    conditions.any(|condition| condition.type_ == "Ready" && condition.status == "Unknown")
}

async fn volume_can_move(objects: &Objects<'_>, pod: &Pod, node: &str) -> Option<bool> {
    let claim = objects.get::<PersistentVolumeClaim>(pod_state::claim(pod, "data")?);
    let name = claim.await.ok()??.spec?.volume_name?;
    let spec = objects.volume(&name).await?.spec?;
    if spec.local.is_some() || spec.host_path.is_some() {
        return Some(false);
    }

    // Drivers of local disks name the node under keys of their own. Terms are alternatives.
    let Some(required) = spec.node_affinity.and_then(|affinity| affinity.required) else {
        return Some(true);
    };
    let is_tied = required.node_selector_terms.iter().all(|term| {
        let mut rules = term
            .match_expressions
            .iter()
            .chain(&term.match_fields)
            .flatten();
        rules.any(|rule| {
            let is_host = |value: &String| value == node || rule.key.ends_with("/hostname");
            rule.operator == "In" && matches!(rule.values.as_deref(), Some([only]) if is_host(only))
        })
    });
    Some(!is_tied)
}

/// How the members on these nodes come back with all their data. None if there are no such nodes.
pub fn advice<'a>(lost: impl IntoIterator<Item = &'a LostNode>) -> Option<String> {
    let lost: Vec<&LostNode> = lost.into_iter().collect();
    if lost.is_empty() {
        return None;
    }
    let names = |nodes: &[&LostNode], separator| {
        let distinct: BTreeSet<&str> = nodes.iter().map(|node| node.name.as_str()).collect();
        Vec::from_iter(distinct).join(separator)
    };
    let restart = format!("bring node {} back", names(&lost, " and node "));

    let mut movable = lost;
    movable.retain(|node| node.volume_can_move != Some(false));
    if movable.is_empty() {
        return Some(restart);
    }

    let is_certain = movable.iter().all(|node| node.volume_can_move.is_some());
    let condition = if is_certain {
        ""
    } else {
        ", unless its volumes are local,"
    };
    let mut advice = format!(
        "{restart}, or{condition} make sure that it is really powered off and let its volumes move \
         with `kubectl taint node {} {OUT_OF_SERVICE}=nodeshutdown:NoExecute --overwrite`",
        names(&movable, " ")
    );

    let pods: Vec<&str> = movable
        .iter()
        .filter_map(|node| node.tolerant_pod.as_deref())
        .collect();
    if !pods.is_empty() {
        advice += &format!(" and `kubectl delete pod {} --wait=false`", pods.join(" "));
    }
    Some(advice + " (remove that taint when the node is repaired)")
}
