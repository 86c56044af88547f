//! Tests stores whose nodes die, come late, run short, or are exchanged for others.

use ballast_operator::crd::labels::REPLACE_REQUEST;
use serde_json::{Value, json};

use crate::archive::ago;
use crate::support::report;
use crate::support::world::{CLAIMS, PODS, World};

const CHECK: &str = "sample-check";
const TAINT: &str = "`kubectl taint node dead node.kubernetes.io/out-of-service=";

impl World {
    pub(crate) fn silence_node(&self, name: &str) {
        let status = json!({ "conditions": [{ "type": "Ready", "status": "Unknown" }] });
        let node = json!({ "metadata": { "name": name }, "status": status });
        self.kube.put("api/v1/nodes", node);
    }

    /// Lets the pod have been without a node since its creation, `secs` ago.
    fn gets_no_node(&self, pod: &str, secs: i64) {
        let refused = json!({ "type": "PodScheduled", "status": "False", "message": "no room" });
        let change = json!({
            "metadata": { "creationTimestamp": ago(secs) },
            "status": { "phase": "Pending", "podIP": null, "conditions": [refused] },
        });
        self.kube.change(PODS, pod, change);
    }

    /// Takes the quorum away, and leaves the pods as a silent node does.
    fn die_with_node(&self, volume: &Value) {
        self.silence_node("dead");
        self.store.set_report(None);
        let volume = json!({ "metadata": { "name": "disk" }, "spec": volume });
        self.kube.put("api/v1/persistentvolumes", volume);

        for pod in self.kube.names(PODS) {
            let status = json!({
                "conditions": [{ "type": "Ready", "status": "False" }],
                "containerStatuses": [{ "name": "store", "ready": true }],
            });
            let change = json!({ "spec": { "nodeName": "dead" }, "status": status });
            self.kube.change(PODS, &pod, change);
            let bound = json!({ "spec": { "volumeName": "disk" } });
            self.kube.change(CLAIMS, &format!("data-{pod}"), bound);
        }
    }

    #[track_caller]
    fn assert_stalled(&self, is_stalled: bool) {
        let found = ["Stalled", "Reconciling"].map(|name| self.condition(name).is_object());
        assert_eq!(found, [is_stalled, !is_stalled], "{}", self.message());
    }

    /// The first command in the status.
    fn first_advice(&self) -> String {
        self.message().split('`').nth(1).unwrap().to_owned()
    }
}

#[tokio::test]
async fn the_taint_is_advised_first_unless_the_volumes_are_tied_to_the_dead_node() {
    let reachable_from = |key: &str, value: &str| {
        let rule = json!({ "key": key, "operator": "In", "values": [value] });
        let required = json!({ "nodeSelectorTerms": [{ "matchExpressions": [rule] }] });
        json!({ "nodeAffinity": { "required": required } })
    };

    let world = World::replicated(json!({})).await;
    for (volume, can_move) in [
        (json!({}), true),
        (reachable_from("topology.kubernetes.io/zone", "a"), true),
        (reachable_from("kubernetes.io/hostname", "short"), false),
        (reachable_from("disks.example.com/node", "dead"), false),
        (json!({ "hostPath": { "path": "/data" } }), false),
    ] {
        world.die_with_node(&volume);
        world.settle().await;
        world.assert_degraded("QuorumLost", &["to lose nothing, bring node dead back"]);
        world.assert_stalled(true);

        let verb = if can_move { "taint" } else { "recover" };
        assert!(
            world.first_advice().contains(verb),
            "{volume}: {}",
            world.message()
        );
        assert_eq!(world.message().contains("really powered off"), can_move);
    }
}

#[tokio::test]
async fn a_single_member_that_tolerates_the_taint_must_also_be_deleted() {
    let world = World::running(json!({ "tolerations": [{ "operator": "Exists" }] })).await;
    world.die_with_node(&json!({}));
    world.settle().await;

    let message = world.message();
    assert!(message.contains(TAINT), "{message}");
    assert!(
        message.contains("`kubectl delete pod sample-0 "),
        "{message}"
    );
}

#[tokio::test]
async fn full_disks_are_enlarged_before_anything_is_recovered() {
    let world = World::replicated(json!({})).await;
    world.store.set_report(None);
    for pod in world.kube.names(PODS) {
        let status = ballast_api::supervision::exit::DISK_FULL;
        world.container_ends(&pod, status.into(), "no space left");
    }

    world.settle().await;
    world.assert_degraded("QuorumLost", &["to lose nothing, raise spec.storage.size"]);
    assert_eq!(world.first_advice(), "kubectl edit stc sample -n default");
}

#[tokio::test]
async fn a_check_pod_without_a_node_degrades_at_once_and_stalls_after_ten_minutes() {
    let world = World::running(json!({ "backup": null })).await;
    let required = "requiredDuringSchedulingIgnoredDuringExecution";
    let terms = json!([{ "topologyKey": "rack" }]);
    world.edit(json!({ "affinity": { "podAffinity": { required: terms } } }));
    world.settle().await;
    assert_eq!(
        world.pod(CHECK)["spec"]["affinity"]["podAffinity"][required],
        terms
    );
    assert!(!world.pod(CHECK).to_string().contains("nodeAffinity"));

    for (secs, is_stalled) in [(0, false), (400, false), (600, true), (0, true)] {
        world.gets_no_node(CHECK, secs);
        world.settle().await;
        world.assert_degraded("UpdateCheckFailed", &["no room", "autoscaler"]);
        world.assert_stalled(is_stalled);
    }
}

#[tokio::test]
async fn a_pod_whose_node_came_late_gets_time_to_start_but_not_to_fail() {
    let world = World::new();
    world.apply(json!({}));
    world.settle().await;
    world.gets_no_node("sample-0", 400);
    world.settle().await;
    world.assert_degraded("Overdue", &["autoscaler"]);
    world.assert_stalled(false);

    let scheduled =
        json!({ "type": "PodScheduled", "status": "True", "lastTransitionTime": ago(0) });
    let change = json!({ "status": { "conditions": [scheduled] } });
    world.never_starts("sample-0", 400);
    world.kube.change(PODS, "sample-0", change);
    world.settle().await;
    world.assert_stalled(false);

    world.image_is_missing("sample-0");
    world.settle().await;
    world.assert_stalled(true);
}

#[tokio::test]
async fn a_wait_for_a_node_excuses_no_other_problem() {
    let world = World::new();
    world.apply(json!({ "options": { "data-dir": "/elsewhere" } }));
    world.settle().await;
    world.gets_no_node("sample-0", 100);
    world.settle().await;
    world.assert_stalled(true);
}

#[tokio::test]
async fn a_replacement_proves_the_new_placement_and_gets_nothing_else_of_the_update() {
    let world = World::replicated(json!({})).await;
    world.edit(json!({ "nodeSelector": { "pool": "new" }, "spread": "Zones", "version": "0.9.0" }));
    world.settle().await;
    world.gets_no_node(CHECK, 0);
    world.settle().await;
    world.assert_degraded(
        "UpdateCheckFailed",
        &["`kubectl ballast replace sample sample-2 -n default`"],
    );

    world.annotate(CLAIMS, "data-sample-2", REPLACE_REQUEST);
    world.settle().await;
    let check = &world.pod(CHECK)["spec"];
    assert!(check["volumes"].is_null());
    for rules in ["affinity", "topologySpreadConstraints"] {
        assert!(
            check[rules].to_string().contains(r#"["sample-2"]"#),
            "{check}"
        );
    }
    world.gets_no_node(CHECK, 0);
    world.settle().await;
    world.assert_degraded(
        "UpdateCheckFailed",
        &["the successor of sample-2 would get no node"],
    );
    assert_eq!(world.member_ids(), [1, 2, 3]);

    world.container_ends(CHECK, 0, "");
    world.converge().await;
    assert_eq!(world.member_ids(), [1, 2, 4]);
    world.assert_degraded("UpdateCheckFailed", &["cannot follow"]);

    // An eviction must not send the member back to the old nodes.
    world.kube.force_delete(PODS, "sample-2");
    world.converge().await;
    let spec = &world.pod("sample-2")["spec"];
    assert_eq!(spec["nodeSelector"]["pool"], "new");
    assert!(
        spec["containers"][0]["image"]
            .as_str()
            .unwrap()
            .ends_with(":0.7.0")
    );
}

#[tokio::test]
async fn a_store_stays_degraded_between_two_kills_for_memory() {
    let world = World::running(json!({})).await;
    let kill = async |secs| {
        let exit = json!({ "exitCode": 137, "reason": "OOMKilled", "finishedAt": ago(secs) });
        let container = json!({ "name": "store", "lastState": { "terminated": exit } });
        let change = json!({ "status": { "containerStatuses": [container] } });
        world.kube.change(PODS, "sample-0", change);
        world.settle().await;
    };

    kill(600).await;
    world.assert_not_degraded();
    kill(30).await;
    world.assert_degraded("PodFailing", &["OOMKilled", "limits.memory"]);

    world.edit(json!({ "resources": { "limits": { "memory": "4Gi" } } }));
    world.settle().await;
    world.assert_not_degraded();
}

#[tokio::test]
async fn ready_does_not_report_an_update_as_done_after_the_store_was_unreachable() {
    let world = World::running(json!({})).await;
    let is_current = || {
        world.condition("Ready")["observedGeneration"] == world.cluster()["metadata"]["generation"]
    };

    world.edit(json!({ "resources": { "limits": { "memory": "4Gi" } } }));
    for answer in [None, Some(report())] {
        world.store.set_report(answer);
        world.settle().await;
    }
    assert_eq!(world.status_and_reason("Ready"), "True StoreReady");
    assert!(!is_current());

    world.converge().await;
    assert!(is_current());
}
