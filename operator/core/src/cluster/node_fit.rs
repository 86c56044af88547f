//! Says whether the scheduler would put a pod on a node, as far as the node alone decides that.
//!
//! A pod keeps running on a node that has been cordoned, tainted or labelled anew, but the
//! scheduler puts no new pod there. A dry run shows none of this.
//!
//! Not here: the room on the node, and affinities.

use k8s_openapi::api::core::v1::{Node, Pod, Taint, Toleration};
use kube::ResourceExt as _;

/// Says what keeps the pod off the node, with the command that ends it, if anything does.
pub fn obstacle(node: &Node, pod: &Pod) -> Option<String> {
    let (name, spec) = (node.name_any(), node.spec.clone().unwrap_or_default());
    let wishes = pod.spec.as_ref()?;
    let is_tolerated = |taint: &Taint| {
        let mut tolerations = wishes.tolerations.iter().flatten();
        tolerations.any(|toleration| tolerates(toleration, taint))
    };

    let cordon = Taint {
        key: "node.kubernetes.io/unschedulable".to_owned(),
        effect: "NoSchedule".to_owned(),
        ..Taint::default()
    };
    if spec.unschedulable == Some(true) && !is_tolerated(&cordon) {
        return Some(format!(
            "node {name} is cordoned, which `kubectl uncordon {name}` ends"
        ));
    }

    let is_binding = |taint: &&Taint| taint.effect != "PreferNoSchedule";
    let mut taints = spec.taints.iter().flatten().filter(is_binding);
    if let Some(Taint { key, effect, .. }) = taints.find(|taint| !is_tolerated(taint)) {
        return Some(format!(
            "node {name} has the taint {key}:{effect}, which the pod does not tolerate"
        ));
    }

    let mut wanted = wishes.node_selector.iter().flatten();
    let (key, value) = wanted.find(|(key, value)| node.labels().get(*key) != Some(value))?;
    Some(format!(
        "node {name} lacks the label {key}={value} of the pod's nodeSelector"
    ))
}

pub(super) fn tolerates(toleration: &Toleration, taint: &Taint) -> bool {
    let is_any_or = |field: &Option<String>, wanted: &str| {
        field
            .as_deref()
            .is_none_or(|given| given.is_empty() || given == wanted)
    };
    let has_value = match toleration.operator.as_deref() {
        None | Some("" | "Equal") => {
            toleration.value.as_deref().unwrap_or_default()
                == taint.value.as_deref().unwrap_or_default()
        }
        // `Exists` takes any value. An operator that this release does not know may take it too.
        Some(_) => true,
    };
    has_value
        && is_any_or(&toleration.key, &taint.key)
        && is_any_or(&toleration.effect, &taint.effect)
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    #[test]
    fn a_node_takes_a_pod_that_tolerates_its_taints_and_selects_its_labels() {
        let tainted =
            |effect| json!({ "taints": [{ "key": "a", "value": "1", "effect": effect }] });
        let tolerant = |toleration| json!({ "tolerations": [toleration] });
        let cordoned = json!({ "unschedulable": true });

        for (node, mut pod, fits) in [
            (json!({}), json!({}), true),
            (cordoned.clone(), json!({}), false),
            (cordoned, tolerant(json!({ "operator": "Exists" })), true),
            (tainted("PreferNoSchedule"), json!({}), true),
            (tainted("NoSchedule"), json!({}), false),
            (
                tainted("NoSchedule"),
                tolerant(json!({ "key": "a", "value": "1" })),
                true,
            ),
            (
                tainted("NoSchedule"),
                tolerant(json!({ "key": "a", "value": "2" })),
                false,
            ),
            (
                tainted("NoExecute"),
                tolerant(json!({ "operator": "Exists", "effect": "NoSchedule" })),
                false,
            ),
            (
                json!({}),
                json!({ "nodeSelector": { "disk": "fast" } }),
                true,
            ),
            (
                json!({}),
                json!({ "nodeSelector": { "disk": "slow" } }),
                false,
            ),
        ] {
            let case = format!("{node} {pod}");
            pod["containers"] = json!([]);
            let metadata = json!({ "labels": { "disk": "fast" } });
            let node = from_value(json!({ "metadata": metadata, "spec": node })).unwrap();
            let pod = from_value(json!({ "spec": pod })).unwrap();
            assert_eq!(obstacle(&node, &pod).is_none(), fits, "{case}");
        }
    }
}
