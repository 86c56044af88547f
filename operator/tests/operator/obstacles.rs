//! Tests a store that Kubernetes obstructs: nothing stops in vain, and the status names the cause.

use ballast_operator::crd::labels::REPLACE_REQUEST;
use serde_json::{Value, json};

use crate::archive::{self, ago};
use crate::support::world::{CLAIMS, CLUSTERS, PODS, World};

const CORE_EVENTS: &str = "api/v1/namespaces/default/events";
const WEBHOOK_IS_DOWN: &str = "Internal error occurred: failed calling webhook \"pods.example.com\": \
                               failed to call webhook: context deadline exceeded";

impl World {
    #[track_caller]
    pub(crate) fn assert_degraded(&self, reason: &str, words: &[&str]) {
        let message = self.message();
        let found = self.status_and_reason("Degraded");
        assert_eq!(found, format!("True {reason}"), "{message}");
        for word in words {
            assert!(message.contains(word), "{word} is not in {message}");
        }
    }

    #[track_caller]
    pub(crate) fn assert_not_degraded(&self) {
        let found = self.status_and_reason("Degraded");
        assert_eq!(found, "False AsExpected", "{}", self.message());
    }

    /// Leaves the pod in `ContainerCreating`, as it has been since its creation `secs` ago.
    pub(crate) fn never_starts(&self, pod: &str, secs: i64) {
        let name = &self.pod(pod)["spec"]["containers"][0]["name"];
        let state = json!({ "waiting": { "reason": "ContainerCreating" } });
        let change = json!({
            "metadata": { "creationTimestamp": ago(secs) },
            "status": { "phase": "Pending", "containerStatuses": [{ "name": name, "state": state }] },
        });
        self.kube.change(PODS, pod, change);
    }

    /// Records an event about the object, `secs` ago.
    fn event(&self, about: &Value, type_: &str, reason: &str, secs: i64) {
        let event = json!({
            "metadata": { "name": reason },
            "involvedObject": { "uid": about["metadata"]["uid"] },
            "type": type_,
            "reason": reason,
            "message": "its details",
            "lastTimestamp": ago(secs),
        });
        self.kube.put(CORE_EVENTS, event);
    }

    /// Lets all pending steps and waits have begun `secs` ago.
    fn backdate_operations(&self, secs: i64) {
        let mut operations = self.cluster()["status"]["operations"].clone();
        for operation in operations.as_array_mut().unwrap() {
            operation["since"] = json!(ago(secs));
        }
        let change = json!({ "status": { "operations": operations } });
        self.kube.change(CLUSTERS, "sample", change);
    }
}

#[tokio::test]
async fn a_new_quota_restarts_no_member_until_its_next_pod_is_admitted() {
    for (code, words) in [
        (500, WEBHOOK_IS_DOWN),
        (504, "request did not complete within requested timeout"),
        (409, "admission webhook pods.example.com denied the request"),
    ] {
        let world = World::running(json!({})).await;
        let pods = world.pod_uids();
        world.kube.refuse_with("/pods", code, words);
        world.edit(json!({ "quota": "600Mi" }));
        world.settle().await;
        assert_eq!(world.pod_uids(), pods);
        world.assert_degraded("ReplacePodRefused", &[&words[words.len() - 20..]]);

        world.kube.allow_all();
        world.edit(json!({ "quota": "700Mi" }));
        world.converge().await;
        world.assert_up_to_date();
    }
}

#[tokio::test]
async fn a_webhook_that_keeps_a_lost_pod_from_returning_is_named() {
    let world = World::running(json!({})).await;
    world.kube.refuse_with("/pods", 500, WEBHOOK_IS_DOWN);
    world.kube.force_delete(PODS, "sample-0");
    world.settle().await;
    world.assert_degraded("CreatePodRefused", &["pods.example.com"]);
}

#[tokio::test]
async fn a_sound_member_is_not_removed_while_its_replacement_would_get_no_pod() {
    let world = World::replicated(json!({})).await;
    world.kube.refuse_with("/pods", 500, WEBHOOK_IS_DOWN);
    world.annotate(CLAIMS, "data-sample-2", REPLACE_REQUEST);
    world.settle().await;
    assert_eq!(world.member_ids(), [1, 2, 3]);
    world.assert_degraded("RemoveMemberRefused", &["pods.example.com"]);
}

#[tokio::test]
async fn the_archiver_keeps_its_old_settings_while_its_next_pod_would_be_refused() {
    let world = archive::single(archive::spec(json!({}))).await;
    let pod = world.pod(archive::POD);
    world.kube.refuse_with("/pods", 500, WEBHOOK_IS_DOWN);
    let storage = json!({ "s3": { "prefix": "other" } });
    world.edit(json!({ "backup": { "archive": { "storage": storage } } }));
    world.settle().await;
    assert_eq!(world.pod(archive::POD), pod);
    world.assert_degraded("StopArchiverRefused", &["pods.example.com"]);
}

#[tokio::test]
async fn a_full_resource_quota_allows_a_restart_only_if_the_old_pod_makes_enough_room() {
    let resources = json!({ "requests": { "cpu": "500m" }, "limits": { "memory": "1Gi" } });
    for (used, fits) in [
        ("limits.memory=3Gi,pods=3,requests.cpu=1500m", true),
        ("limits.memory=3Gi,pods=4,requests.cpu=1500m", false),
        ("limits.memory=3Gi,pods=3,requests.cpu=1501m", false),
        ("limits.memory=3073Mi,pods=3,requests.cpu=1500m", false),
    ] {
        let world = World::running(json!({ "resources": resources })).await;
        let pods = world.pod_uids();
        world.kube.refuse_second_pod(&format!(
            "pods \"sample-0\" is forbidden: exceeded quota: q, \
             requested: limits.memory=1Gi,pods=1,requests.cpu=500m, used: {used}, \
             limited: limits.memory=3Gi,pods=3,requests.cpu=1500m"
        ));
        world.edit(json!({ "quota": "600Mi" }));
        world.settle().await;
        assert_eq!(world.pod_uids() != pods, fits, "{used}");
        assert_eq!(world.message().contains("exceeded quota"), !fits);
    }
}

#[tokio::test]
async fn a_quota_that_the_dry_run_does_not_name_must_have_room_too() {
    let of_class = json!({ "scopeName": "PriorityClass", "operator": "In", "values": ["high"] });
    for (limit, spec, fits) in [
        ("1Gi", json!({}), true),
        ("1023Mi", json!({}), false),
        ("1023Mi", json!({ "scopes": ["NotBestEffort"] }), false),
        ("1023Mi", json!({ "scopes": ["Terminating"] }), true),
        (
            "1023Mi",
            json!({ "scopeSelector": { "matchExpressions": [of_class] } }),
            true,
        ),
    ] {
        let resources = json!({ "requests": { "memory": "1Gi" } });
        let world = World::running(json!({ "resources": resources })).await;
        let pods = world.pod_uids();
        world.kube.refuse_second_pod(
            "exceeded quota: first, requested: pods=1, used: pods=1, limited: pods=1",
        );
        let status = json!({ "hard": { "memory": limit }, "used": { "memory": "1Gi" } });
        let quota = json!({ "metadata": { "name": "second" }, "spec": spec, "status": status });
        world
            .kube
            .put("api/v1/namespaces/default/resourcequotas", quota);

        world.edit(json!({ "quota": "600Mi" }));
        world.settle().await;
        assert_eq!(world.pod_uids() != pods, fits, "{limit} {spec}");
        assert_eq!(world.message().contains("the quota second"), !fits);
    }
}

#[tokio::test]
async fn a_quota_counts_what_a_limit_range_would_give_to_the_new_pod() {
    let world = World::running(json!({})).await;
    let pods = world.pod_uids();
    world.kube.refuse_second_pod(
        "exceeded quota: first, requested: pods=1, used: pods=1, limited: pods=1",
    );
    let status = json!({ "hard": { "limits.cpu": "1500m" }, "used": { "limits.cpu": "0" } });
    let quota = json!({ "metadata": { "name": "second" }, "status": status });
    world
        .kube
        .put("api/v1/namespaces/default/resourcequotas", quota);
    let rule = json!({ "type": "Container", "default": { "cpu": "2" } });
    let range = json!({ "metadata": { "name": "raised" }, "spec": { "limits": [rule] } });
    world
        .kube
        .put("api/v1/namespaces/default/limitranges", range);

    world.edit(json!({ "quota": "600Mi" }));
    world.settle().await;
    assert_eq!(world.pod_uids(), pods);
}

#[tokio::test]
async fn a_member_whose_volume_is_on_a_cordoned_node_is_not_restarted() {
    let world = World::running(json!({})).await;
    let pods = world.pod_uids();

    let (scheduled, bound) = (
        json!({ "nodeName": "node" }),
        json!({ "volumeName": "local" }),
    );
    world
        .kube
        .change(PODS, "sample-0", json!({ "spec": scheduled }));
    world
        .kube
        .change(CLAIMS, "data-sample-0", json!({ "spec": bound }));
    let rule = json!({ "key": "metadata.name", "operator": "In", "values": ["node"] });
    let affinity = json!({ "required": { "nodeSelectorTerms": [{ "matchFields": [rule] }] } });
    let volume = json!({ "metadata": { "name": "local" }, "spec": { "nodeAffinity": affinity } });
    world.kube.put("api/v1/persistentvolumes", volume);

    // The member's node comes after two pages without a match.
    for number in 0..45 {
        let other = json!({ "metadata": { "name": format!("another-{number}") } });
        world.kube.put("api/v1/nodes", other);
    }
    let set_cordon = |is_cordoned: bool| {
        let spec = json!({ "unschedulable": is_cordoned });
        let node = json!({ "metadata": { "name": "node" }, "spec": spec });
        world.kube.put("api/v1/nodes", node);
    };

    set_cordon(true);
    world.edit(json!({ "quota": "600Mi" }));
    world.settle().await;
    assert_eq!(world.pod_uids(), pods);
    assert!(
        world.message().contains("kubectl uncordon node"),
        "{}",
        world.message()
    );

    set_cordon(false);
    world.edit(json!({ "quota": "700Mi" }));
    world.settle().await;
    assert_ne!(world.pod_uids(), pods);
}

#[tokio::test]
async fn an_eviction_that_fails_is_reported_in_the_words_of_kubernetes() {
    let world = World::replicated(json!({})).await;
    let words = "Too many requests, please try again later.";
    world.kube.refuse_with("/eviction", 429, words);
    world.edit(json!({ "quota": "600Mi" }));
    world.settle().await;
    world.assert_not_degraded();
    assert!(world.message().contains(words), "{}", world.message());

    world.backdate_operations(300);
    world.settle().await;
    world.assert_degraded("Overdue", &["5 minutes", "sample-2", words]);
}

#[tokio::test]
async fn a_check_pod_that_never_starts_is_named_with_its_warning() {
    let world = World::running(json!({ "backup": null })).await;
    world.edit(json!({ "resources": { "limits": { "memory": "512m" } } }));
    world.settle().await;
    let pod = world.pod("sample-check");
    world.event(&pod, "Warning", "FailedCreatePodSandBox", 20);
    world.event(&pod, "Normal", "SandboxChanged", 15);
    world.never_starts("sample-check", 30);
    world.settle().await;
    world.assert_not_degraded();

    world.never_starts("sample-check", 60);
    world.settle().await;
    let cause = "pod sample-check does not start: FailedCreatePodSandBox: its details";
    world.assert_degraded("Overdue", &[cause, "revert it"]);

    // A pod that has got further has more time, but not for ever.
    world.event(&pod, "Normal", "Pulling", 10);
    world.settle().await;
    world.assert_not_degraded();
    world.never_starts("sample-check", 300);
    world.settle().await;
    world.assert_degraded("Overdue", &["sample-check does not start: Pulling"]);
}

#[tokio::test]
async fn a_claim_that_gets_no_volume_is_named_with_its_warning() {
    let world = World::new();
    world.apply(json!({}));
    world.settle().await;
    let pending = json!({ "status": { "phase": "Pending" } });
    world.kube.change(CLAIMS, "data-sample-0", pending);
    let claim = world.kube.get(CLAIMS, "data-sample-0").unwrap();
    world.event(&claim, "Warning", "ProvisioningFailed", 20);
    world.event(&claim, "Normal", "ExternalProvisioning", 5);
    world.never_starts("sample-0", 60);
    world.settle().await;
    let cause = "pvc data-sample-0 gets no volume: ProvisioningFailed";
    world.assert_degraded("Overdue", &[cause]);
}

#[tokio::test]
async fn an_archiver_that_never_starts_is_no_problem_of_the_store() {
    let world = archive::single(archive::spec(json!({}))).await;
    let no_status = json!({ "status": null });
    world.kube.change(PODS, archive::POD, no_status);
    world.never_starts(archive::POD, 60);
    world.event(&world.pod(archive::POD), "Warning", "FailedMount", 5);
    world.settle().await;
    world.assert_not_degraded();
    assert_eq!(
        world.status_and_reason("Archiving"),
        "False ArchiverFailing"
    );
    assert!(world.message().contains("FailedMount"));
}

#[tokio::test]
async fn a_node_is_suspected_only_well_after_the_grace_period_of_its_pod() {
    let world = World::replicated(json!({})).await;
    let change = |metadata: Value| {
        let change = json!({ "metadata": metadata });
        world.kube.change(PODS, "sample-1", change);
    };
    change(json!({ "deletionTimestamp": ago(5) }));
    world.settle().await;
    world.assert_not_degraded();

    change(json!({ "deletionTimestamp": ago(60) }));
    world.settle().await;
    world.assert_degraded("MemberDown", &["may be lost"]);

    change(json!({ "deletionGracePeriodSeconds": 0, "finalizers": ["example.com/hold"] }));
    world.settle().await;
    world.assert_degraded("Overdue", &["sample-1", "example.com/hold"]);
}
