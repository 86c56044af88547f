//! Tests a store beside other tools: Argo CD, node autoscalers, drains, LimitRanges and Velero.
//!
//! The tools are not run. Each test applies the tool's documented rule to the operator's objects.

use ballast_operator::crd::labels::REPLACE_REQUEST;
use ballast_operator::quantity;
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;
use serde_json::{Value, json};

use crate::support::world::{BACKUPS, BUDGETS, CLAIMS, CLUSTERS, PODS, SECRETS, SERVICES, World};
use crate::support::{backup, merge};

const LIMIT_RANGES: &str = "api/v1/namespaces/default/limitranges";
const SYNC_OPTIONS: &str = "argocd.argoproj.io/sync-options";
const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";

fn all(world: &World, kind: &str) -> Vec<Value> {
    let names = world.kube.names(kind);
    let found = names.iter().map(|name| world.kube.get(kind, name));
    found.flatten().collect()
}

fn annotate(world: &World, kind: &str, name: &str, annotations: Value) {
    let metadata = Value::from_iter([("annotations", annotations)]);
    world
        .kube
        .change(kind, name, json!({ "metadata": metadata }));
}

/// What an Application named like the store prunes, if it tracks by label.
fn pruned_by_argo(world: &World) -> Vec<Value> {
    let objects = [CLAIMS, SECRETS, BACKUPS].map(|kind| all(world, kind));
    let is_pruned = |metadata: &&Value| {
        let options = metadata["annotations"][SYNC_OPTIONS].as_str();
        metadata["labels"]["app.kubernetes.io/instance"] == "sample"
            && metadata["ownerReferences"][0].is_null()
            && options.is_none_or(|all| all.split(',').all(|option| option != "Prune=false"))
    };
    let metadata = objects.iter().flatten().map(|object| &object["metadata"]);
    metadata
        .filter(is_pruned)
        .map(|metadata| metadata["name"].clone())
        .collect()
}

#[tokio::test]
async fn argo_cd_never_finds_data_to_prune() {
    for annotations in [json!({}), json!({ SYNC_OPTIONS: "Validate=false" })] {
        let world = World::new();
        world.apply(json!({
            "version": "0.7.0",
            "storage": { "whenDeleted": "Retain" },
            "metadata": { "annotations": annotations },
        }));
        world.store.set_report(Some(crate::support::report()));
        world
            .converge_checking(|| assert_eq!(pruned_by_argo(&world), [""; 0]))
            .await;
        world.assert_up_to_date();
        assert_eq!(world.kube.names(CLAIMS), ["data-sample-0", "sample-backup"]);
    }
}

#[tokio::test]
async fn existing_claims_are_kept_from_pruning_even_if_the_store_no_longer_uses_them() {
    let world = World::replicated(json!({
        "storage": { "whenDeleted": "Retain", "whenScaled": "Retain" },
        "backup": { "storage": { "pvc": { "size": "1Gi" } } },
    }))
    .await;
    world.edit(json!({ "replicas": 1, "backup": null }));
    world.converge().await;
    for claim in world.kube.names(CLAIMS) {
        annotate(&world, CLAIMS, &claim, json!({ SYNC_OPTIONS: null }));
    }
    assert_eq!(pruned_by_argo(&world).len(), 4);
    world.converge().await;
    assert_eq!(pruned_by_argo(&world), [""; 0]);
}

fn safe_to_evict(world: &World) -> Vec<Value> {
    let pods = all(world, PODS).into_iter();
    pods.map(|pod| pod["metadata"]["annotations"][SAFE_TO_EVICT].clone())
        .collect()
}

#[tokio::test]
async fn the_autoscaler_may_evict_members_only_while_the_store_is_replicated() {
    let world = World::replicated(json!({})).await;
    let pods = world.pod_uids();
    // As an earlier release left it.
    let unmarked = json!({ SAFE_TO_EVICT: null, "ballast.dev/evictable": null });
    annotate(&world, PODS, "sample-1", unmarked);
    world.converge().await;
    assert_eq!(safe_to_evict(&world), ["true"; 3]);
    assert_eq!(world.pod_uids(), pods);

    world.edit(json!({ "replicas": 1 }));
    world.converge().await;
    assert_eq!(safe_to_evict(&world), [Value::Null]);
    annotate(&world, PODS, "sample-0", json!({ SAFE_TO_EVICT: "true" }));
    world.converge().await;
    assert_eq!(safe_to_evict(&world), ["true"], "a user's choice stays");

    let refusal = json!({ "annotations": { SAFE_TO_EVICT: "false" } });
    world.edit(json!({ "replicas": 3, "metadata": refusal }));
    world.converge().await;
    world.assert_up_to_date();
    assert_eq!(safe_to_evict(&world), ["false"; 3]);
}

#[tokio::test]
async fn a_single_member_that_is_down_does_not_block_a_drain() {
    const POLICY: &str = "unhealthyPodEvictionPolicy";
    let world = World::replicated(json!({})).await;
    let policy = || world.kube.get(BUDGETS, "sample").unwrap()["spec"][POLICY].clone();
    assert_eq!(policy(), Value::Null);
    world.edit(json!({ "replicas": 1 }));
    world.converge().await;
    assert_eq!(policy(), "AlwaysAllow");

    // The budget of an earlier release, whose member is already down.
    let earlier = json!({ "spec": { POLICY: null } });
    world.kube.change(BUDGETS, "sample", earlier);
    world.store.set_report(None);
    world.converge().await;
    assert_eq!(policy(), "AlwaysAllow");
}

/// Runs a restore, a bucket test, a backup and a check with `resources`, and returns their pods.
async fn helper_pods(world: &World, resources: &Value) -> Vec<Value> {
    let before = json!(backup("before", "old", Some(true)));
    world.kube.put(BACKUPS, before);
    let s3 = json!({ "bucket": "backups", "credentialsSecretRef": { "name": "s3" } });
    world.apply(json!({
        "resources": resources,
        "backup": { "storage": { "pvc": null, "s3": s3 } },
        "bootstrap": { "restore": { "backupRef": { "name": "before" } } },
    }));
    world.settle().await;
    let mut pods = vec![world.pod("sample-restore")];
    world.container_ends("sample-restore", 0, "");
    world.settle().await;
    world.kubelet_starts();
    world.settle().await;
    world.kube.put(
        BACKUPS,
        json!({
            "apiVersion": "ballast.dev/v1alpha1",
            "kind": "StoreBackup",
            "metadata": { "name": "b", "creationTimestamp": ballast_operator::clock::now() },
            "spec": { "clusterRef": { "name": "sample" } },
        }),
    );
    world.settle_backup("b").await;
    world.edit(json!({ "options": { "log-level": "warn" } }));
    world.settle().await;
    pods.extend(["b-run", "sample-bucket", "sample-check"].map(|name| world.pod(name)));
    pods
}

/// Whether the `LimitRanger` of the API server admits the container's memory.
fn is_admitted(container: &Value, range: &Value) -> bool {
    let amount = |list: &Value| {
        let text = list["memory"].as_str()?;
        quantity::bytes(&Quantity(text.to_owned())).ok()
    };
    let own = &container["resources"];
    let limit = amount(&own["limits"]).or(amount(&range["default"]));
    let request = amount(&own["requests"]).or(amount(&own["limits"]));
    let (request, limit) = request.zip(limit).unwrap();
    request <= limit
        && amount(&range["min"]).is_none_or(|min| min <= request)
        && amount(&range["max"]).is_none_or(|max| limit <= max)
        && amount(&range["maxLimitRequestRatio"]).is_none_or(|ratio| limit <= request * ratio)
}

#[tokio::test]
async fn helper_pods_are_admitted_by_a_limit_range_that_admits_the_members() {
    let memory = |amount| json!({ "memory": amount });
    let both = json!({ "requests": memory("1Gi"), "limits": memory("1Gi") });
    let request = json!({ "requests": memory("1Gi") });
    let ratio = json!({ "maxLimitRequestRatio": memory("3") });
    for (resources, type_, limits) in [
        (&both, "Container", json!({ "min": memory("192Mi") })),
        (&both, "Pod", json!({ "min": memory("300M") })),
        (&both, "Container", ratio.clone()),
        (&request, "Container", ratio),
    ] {
        let mut range = json!({ "type": type_, "max": memory("2Gi") });
        merge(&mut range, limits);
        if type_ == "Container" {
            // The API server fills this in.
            range["default"] = memory("2Gi");
        }
        let world = World::new();
        let spec = json!({ "limits": [range] });
        let object = json!({ "metadata": { "name": "limits" }, "spec": spec });
        world.kube.put(LIMIT_RANGES, object);
        for pod in helper_pods(&world, resources).await {
            let name = &pod["metadata"]["name"];
            let lists = ["initContainers", "containers"].map(|list| pod["spec"][list].as_array());
            for container in lists.into_iter().flatten().flatten() {
                let own = &container["resources"];
                assert!(is_admitted(container, &range), "{name}: {own} in {range}");
                // A member's share might fit neither beside it nor into a ResourceQuota.
                let request = Quantity(own["requests"]["memory"].as_str().unwrap().to_owned());
                let is_smaller = quantity::bytes(&request).unwrap() < 1 << 30;
                assert!(is_smaller || name == "sample-restore", "{name}: {own}");
            }
        }
    }
}

#[tokio::test]
async fn velero_skips_helper_pods_and_karpenter_lets_backups_and_restores_finish() {
    let world = World::new();
    for pod in helper_pods(&world, &Value::Null).await {
        let metadata = &pod["metadata"];
        assert_eq!(metadata["labels"]["velero.io/exclude-from-backup"], "true");
        assert_eq!(
            metadata["annotations"]["karpenter.sh/do-not-disrupt"] == "true",
            metadata["name"] == "sample-restore" || metadata["name"] == "b-run",
            "{metadata}"
        );
    }
}

/// Replaces the objects by what Velero restores: no UID, no owner and no status.
fn hand_back(world: &World, kind: &str) {
    for mut object in all(world, kind) {
        let lost = json!({ "uid": null, "ownerReferences": null, "generation": null });
        merge(&mut object, json!({ "metadata": lost, "status": null }));
        world.kube.put(kind, object);
    }
}

#[tokio::test]
async fn objects_that_velero_hands_back_are_adopted_without_a_restart() {
    let owned = [PODS, SERVICES, BUDGETS];
    let everything = [PODS, CLAIMS, SECRETS, SERVICES, BUDGETS, CLUSTERS];
    for kinds in [everything.as_slice(), &[PODS, CLAIMS, SERVICES, BUDGETS]] {
        let world = World::replicated(json!({ "storage": { "whenDeleted": "Delete" } })).await;
        let client = world.credentials("sample-client");
        for kind in kinds {
            hand_back(&world, kind);
        }
        let (pods, members) = (world.pod_uids(), world.member_ids());
        world.converge().await;
        world.assert_up_to_date();
        assert_eq!((world.pod_uids(), world.member_ids()), (pods, members));
        assert_eq!(world.credentials("sample-client"), client);
        let store = &world.cluster()["metadata"]["uid"];
        for object in owned.into_iter().flat_map(|kind| all(&world, kind)) {
            let metadata = &object["metadata"];
            assert_eq!(&metadata["ownerReferences"][0]["uid"], store, "{metadata}");
        }
        assert_eq!(world.delete_store().await, 0);
    }
}

/// The pods to which kube-proxy sends a connection to each published endpoint.
fn routes(world: &World) -> Vec<Vec<String>> {
    let secret = world.kube.get(SECRETS, "sample-client").unwrap();
    let published: k8s_openapi::ByteString =
        serde_json::from_value(secret["data"]["endpoints"].clone()).unwrap();
    let published = String::from_utf8(published.0).unwrap();
    let route = |url: &str| {
        let (host, port) = url["https://".len()..].split_once(':').unwrap();
        let Some(name) = host.strip_suffix("-client.default.svc") else {
            // A pod's own name resolves whatever its member is.
            return vec![host.split_once('.').unwrap().0.to_owned()];
        };
        let service = world.kube.get(SERVICES, &format!("{name}-client"));
        let spec = &service.unwrap()["spec"];
        let mut ports = spec["ports"].as_array().unwrap().iter();
        let number: u16 = port.parse().unwrap();
        let target = &ports.find(|port| port["port"] == number).unwrap()["targetPort"];
        let mut pods = all(world, PODS);
        pods.retain(|pod| {
            let mut selector = spec["selector"].as_object().unwrap().iter();
            let ports = pod["spec"]["containers"][0]["ports"].as_array();
            let is_target =
                |port: &Value| [&port["name"], &port["containerPort"]].contains(&target);
            selector.all(|(key, value)| pod["metadata"]["labels"][key] == *value)
                && ports.into_iter().flatten().any(is_target)
        });
        let names = pods.iter().map(|pod| pod["metadata"]["name"].as_str());
        names.flatten().map(str::to_owned).collect()
    };
    published.split(',').map(route).collect()
}

#[tokio::test]
async fn each_published_endpoint_leads_to_one_member_and_never_to_a_learner() {
    let world = World::replicated(json!({})).await;
    let apart = [["sample-0"], ["sample-1"], ["sample-2"]];
    assert_eq!(routes(&world), apart);

    let replace = json!({ REPLACE_REQUEST: "now" });
    annotate(&world, CLAIMS, "data-sample-1", replace);
    let learners = std::cell::Cell::new(0);
    world
        .converge_checking(|| {
            let reached = routes(&world).concat();
            let members = world.store.state().members.clone();
            for learner in members.iter().filter(|member| member.learner) {
                learners.set(learners.get() + 1);
                let is_learner = |pod: &String| learner.peer_url.contains(&format!("//{pod}."));
                assert!(!reached.iter().any(is_learner), "{reached:?}");
            }
        })
        .await;
    assert!(learners.get() > 0);
    assert_eq!(routes(&world), apart);
}

#[tokio::test]
async fn an_endpoint_is_published_only_once_the_service_has_its_port() {
    let world = World::replicated(json!({})).await;
    world.kube.refuse("services/sample-client", 403);
    world.edit(json!({ "replicas": 5 }));
    world.converge().await;
    assert_eq!(routes(&world).len(), 3);
    assert!(world.cluster()["status"]["endpoints"][3].is_null());
}

#[tokio::test]
async fn new_pods_compare_hashes_after_a_compaction_unless_the_options_decide() {
    for (given, expected) in [
        (None, "CompactHashCheck=true"),
        (
            Some("InitialCorruptCheck=true"),
            "CompactHashCheck=true,InitialCorruptCheck=true",
        ),
        (Some("CompactHashCheck=false"), "CompactHashCheck=false"),
        (Some("AllAlpha=false"), "AllAlpha=false"),
    ] {
        let world = World::running(json!({ "options": { "feature-gates": given } })).await;
        let pod = world.pod("sample-0").to_string();
        assert_eq!(pod.matches("--feature-gates").count(), 1, "{given:?}");
        assert_eq!(world.flag("sample-0", "--feature-gates").unwrap(), expected);
    }
}

#[tokio::test]
async fn the_former_flag_for_the_hash_check_decides_too() {
    let flag = "experimental-compact-hash-check-enabled";
    let world = World::running(json!({ "options": { flag: "false" } })).await;

    let pod = world.pod("sample-0").to_string();
    assert!(pod.contains(flag) && !pod.contains("CompactHashCheck"));
}

#[tokio::test]
async fn new_pods_report_progress_every_five_seconds_unless_the_options_decide() {
    const FLAG: &str = "--watch-progress-notify-interval";
    const FORMER_FLAG: &str = "--experimental-watch-progress-notify-interval";
    let [name, former_name] = [FLAG, FORMER_FLAG].map(|flag| flag.trim_start_matches('-'));

    for (options, flag, expected) in [
        (json!({}), FLAG, "5s"),
        (json!({ name: "1m" }), FLAG, "1m"),
        (json!({ FLAG: "0s" }), FLAG, "0s"),
        (json!({ former_name: "1m" }), FORMER_FLAG, "1m"),
        (json!({ FORMER_FLAG: "1m" }), FORMER_FLAG, "1m"),
    ] {
        let world = World::running(json!({ "options": options })).await;
        let pod = world.pod("sample-0").to_string();
        assert_eq!(pod.matches(name).count(), 1, "{options}");
        assert_eq!(world.flag("sample-0", flag).unwrap(), expected);
    }
}

#[tokio::test]
async fn the_former_name_of_a_flag_that_the_operator_sets_does_not_reach_a_member() {
    let world = World::running(json!({})).await;
    world.edit(json!({ "options": { "experimental-max-learners": "5" } }));
    world.converge().await;

    let status = world.cluster()["status"].to_string();
    assert!(status.contains("is managed by the operator"), "{status}");
    assert!(!world.pod("sample-0").to_string().contains("experimental-"));
}
