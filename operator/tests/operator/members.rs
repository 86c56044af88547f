//! Tests stores of several members through the whole pipeline, from objects to calls and status.

use std::sync::Arc;

use ballast_api::supervision::exit;
use ballast_operator::controller::reconcile;
use ballast_operator::crd::StoreCluster;
use ballast_operator::crd::labels::{
    DEFRAGMENT_REQUEST, LEAD_REQUEST, REPLACE_REQUEST, RESTART_REQUEST,
};
use kube::runtime::controller::Action;
use serde_json::{Value, json};

use crate::support::report;
use crate::support::world::{BUDGETS, CLAIMS, CLUSTERS, PODS, SECRETS, SERVICES, World};

fn min_available(world: &World) -> Value {
    world.kube.get(BUDGETS, "sample").unwrap()["spec"]["minAvailable"].clone()
}

#[tokio::test]
async fn a_new_store_is_ready_only_with_all_members_and_its_client_secret() {
    let world = World::new();
    world.apply(json!({ "replicas": 3, "version": "0.7.0" }));
    world.store.set_report(Some(report()));
    world
        .converge_checking(|| {
            let status = &world.cluster()["status"];
            if world.condition("Ready")["status"] == "True" {
                assert_eq!(status["columns"]["members"], "3/3");
                assert_eq!(status["clientSecretName"], "sample-client");
            } else if status.is_object() {
                assert_eq!(world.condition("Reconciling")["status"], "True");
            }
            assert!(world.condition("Stalled").is_null(), "{}", world.message());
        })
        .await;
    world.assert_up_to_date();
    assert!(world.condition("Reconciling").is_null());
    assert_eq!(world.status_and_reason("Encrypted"), "True MutualTLS");
    let status = &world.cluster()["status"];
    assert_eq!(
        status["endpoints"][2],
        "https://sample-client.default.svc:23792"
    );
    assert_eq!(status["members"][0]["role"], "Leader");
}

#[tokio::test]
async fn the_first_member_gets_clients_only_once_it_cannot_start_a_second_cluster() {
    let world = World::new();
    world.apply(json!({}));
    world.settle().await;
    let serving = || world.pod("sample-0")["metadata"]["labels"]["ballast.dev/serving"] == "true";
    assert_eq!(world.cluster_state("sample-0"), "new");
    world.store.set_report(Some(report()));
    world
        .converge_checking(|| {
            if serving() {
                assert_eq!(world.cluster()["status"]["clusterID"], "abc");
                assert_eq!(world.cluster_state("sample-0"), "existing");
            }
        })
        .await;
    assert!(serving());
}

#[tokio::test]
async fn scaling_leaves_no_objects_behind_and_the_budget_follows() {
    let world = World::replicated(json!({})).await;
    let objects = || [PODS, CLAIMS, SECRETS].map(|kind| world.kube.names(kind));
    let (before, pods) = (objects(), world.pod_uids());
    for (replicas, available) in [(5, 4), (3, 2)] {
        world.edit(json!({ "replicas": replicas }));
        world.converge().await;
        world.assert_up_to_date();
        assert_eq!(min_available(&world), available);
    }
    assert_eq!((objects(), world.pod_uids()), (before, pods));
    world.edit(json!({ "replicas": 1 }));
    world.converge().await;
    assert_eq!(min_available(&world), 0);
}

#[tokio::test]
async fn a_member_with_an_empty_volume_gets_a_new_id_and_a_retained_claim_is_not_reused() {
    let world = World::replicated(json!({ "storage": { "whenScaled": "Retain" } })).await;
    world
        .kube
        .change(PODS, "sample-1", json!({ "status": { "podIP": null } }));
    world.container_ends("sample-1", exit::DATA_LOST.into(), "");
    world.converge().await;
    world.assert_up_to_date();
    assert_eq!(world.member_ids(), [1, 3, 4]);
    assert_eq!(
        world.cluster()["status"]["members"][1]["volume"],
        "data2-sample-1"
    );
    let retained = world.kube.get(CLAIMS, "data-sample-1").unwrap();
    assert_eq!(retained["metadata"]["ownerReferences"], json!([]));

    world.kube.change(
        CLAIMS,
        "data2-sample-1",
        json!({ "metadata": { "labels": null } }),
    );
    world.kube.force_delete(PODS, "sample-1");
    world.converge().await;
    assert_eq!(
        world.member_ids(),
        [1, 3, 4],
        "a claim without labels is not lost"
    );
}

#[tokio::test]
async fn a_store_wakes_from_hibernation_even_without_its_status() {
    let world = World::replicated(json!({})).await;
    world.edit(json!({ "replicas": 0 }));
    world.converge().await;
    assert_eq!(world.status_and_reason("Ready"), "False Hibernated");
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
    assert!(world.kube.names(PODS).is_empty());
    world
        .kube
        .change(CLUSTERS, "sample", json!({ "status": null }));
    world.edit(json!({ "replicas": 3 }));
    world.settle().await;
    assert_eq!(world.cluster_state("sample-0"), "existing");
    world.converge().await;
    world.assert_up_to_date();
    assert_eq!(world.member_ids(), [1, 2, 3]);
}

#[tokio::test]
async fn an_evicted_member_does_not_get_an_image_that_failed_its_check() {
    let world = World::replicated(json!({})).await;
    world.edit(json!({ "version": "0.7.1" }));
    world.settle().await;
    world.image_is_missing("sample-check");
    world.kube.force_delete(PODS, "sample-2");
    world.settle().await;
    world.image_is_missing("sample-check");
    world.converge().await;
    assert_eq!(
        world.pod("sample-2")["spec"]["containers"][0]["image"],
        "ballast:0.7.0"
    );
    assert_eq!(world.status_and_reason("Stalled"), "True UpdateCheckFailed");
    assert_eq!(world.condition("Ready")["observedGeneration"], 1);
}

#[tokio::test]
async fn options_reach_every_member_as_text_and_the_operators_own_are_refused() {
    let world = World::replicated(json!({})).await;
    world.edit(json!({ "options": { "--cors": "$(HOME)", "force-new-cluster": "true" } }));
    world.converge().await;
    for pod in ["sample-0", "sample-1", "sample-2"] {
        assert_eq!(world.flag(pod, "--cors").unwrap(), "$$(HOME)");
        assert_eq!(world.flag(pod, "--force-new-cluster"), None);
    }
    assert_eq!(world.status_and_reason("Degraded"), "True InvalidSpec");
}

#[tokio::test]
async fn metadata_reaches_every_object_without_a_restart() {
    let world = World::replicated(json!({})).await;
    let pods = world.pod_uids();
    let labels = json!({ "team": "a", "not a label": "b" });
    world.edit(json!({ "metadata": { "labels": labels, "annotations": { "note": "c d" } } }));
    world.converge().await;
    for kind in [PODS, CLAIMS, SECRETS, SERVICES, BUDGETS] {
        for name in world.kube.names(kind) {
            let metadata = &world.kube.get(kind, &name).unwrap()["metadata"];
            assert_eq!(metadata["labels"]["team"], "a", "{name}");
            assert_eq!(metadata["annotations"]["note"], "c d", "{name}");
            assert!(metadata["labels"]["not a label"].is_null());
        }
    }
    assert!(world.message().contains("not a label"));
    assert_eq!(world.pod_uids(), pods);
}

#[tokio::test]
async fn requests_are_carried_out_once() {
    let world = World::replicated(json!({})).await;
    let pods = world.pod_uids();
    world.annotate(PODS, "sample-0", RESTART_REQUEST);
    world.annotate(PODS, "sample-1", DEFRAGMENT_REQUEST);
    world.annotate(CLAIMS, "data-sample-2", REPLACE_REQUEST);
    world.converge().await;
    world.annotate(PODS, "sample-2", LEAD_REQUEST);
    world.converge().await;
    world.assert_up_to_date();
    assert_ne!(world.pod_uids()[0], pods[0]);
    assert_eq!(world.pod_uids()[1], pods[1]);
    assert_eq!(world.store.calls(), ["defragment"]);
    assert_eq!(world.member_ids(), [1, 2, 4]);
    assert_eq!(world.cluster()["status"]["leader"], "sample-2");
}

#[tokio::test]
async fn volumes_shrink_only_if_the_data_fits_and_a_quota_share_follows() {
    let world = World::replicated(json!({ "quota": "50%" })).await;
    let pods = world.pod_uids();
    world.edit(json!({ "storage": { "size": "300Mi" } }));
    world.converge().await;
    assert!(world.message().contains("too small"), "{}", world.message());
    assert_eq!(world.pod_uids(), pods);

    world.edit(json!({ "storage": { "size": "1G" } }));
    world
        .converge_checking(|| assert!(world.member_ids().len() >= 3))
        .await;
    world.assert_up_to_date();
    assert!(world.member_ids().iter().all(|id| *id > 3));
    assert_eq!(
        world.flag("sample-0", "--quota-backend-bytes").unwrap(),
        "500000000"
    );
}

#[tokio::test]
async fn an_orphaning_deletion_leaves_the_pods_running() {
    let world = World::replicated(json!({})).await;
    let finalizers = json!({ "metadata": { "finalizers": ["ballast.dev/cluster", "orphan"] } });
    world.kube.change(CLUSTERS, "sample", finalizers);
    world.kube.delete(CLUSTERS, "sample");
    world.settle().await;
    assert_eq!(world.cluster()["metadata"]["finalizers"], json!(["orphan"]));
    assert_eq!(world.kube.names(PODS).len(), 3);
}

/// Reported in kube-rs/kube#712.
#[tokio::test]
async fn nothing_is_recreated_for_a_store_that_is_being_deleted_or_gone() {
    let world = World::replicated(json!({})).await;
    let cached = Arc::new(serde_json::from_value(world.cluster()).unwrap());
    world.kube.delete(CLUSTERS, "sample");
    world.kube.force_delete(SERVICES, "sample");
    world.settle().await;
    let next = reconcile::<StoreCluster>(cached, world.ctx.clone()).await;
    assert_eq!(next.unwrap(), Action::await_change());
    assert_eq!(world.kube.names(SERVICES), ["sample-client"]);
    assert!(world.kube.names(PODS).is_empty());
}

#[tokio::test]
async fn a_single_member_is_ready_only_with_its_client_secret() {
    let world = World::new();
    world.apply(json!({ "version": "0.7.0" }));
    world.store.set_report(Some(report()));
    world
        .converge_checking(|| {
            let has_secret = world.kube.get(SECRETS, "sample-client").is_some();
            assert!(has_secret || world.condition("Ready")["status"] != "True");
        })
        .await;
    world.assert_up_to_date();
}

#[tokio::test]
async fn a_required_anti_affinity_does_not_repel_helper_pods() {
    let key = "requiredDuringSchedulingIgnoredDuringExecution";
    let selector = json!({ "matchLabels": { "ballast.dev/cluster": "sample" } });
    let term = json!({ "topologyKey": "host", "labelSelector": selector });
    let world = World::running(json!({ "affinity": { "podAntiAffinity": { key: [term] } } })).await;
    let term = &world.pod("sample-0")["spec"]["affinity"]["podAntiAffinity"][key][0];
    let rule = &term["labelSelector"]["matchExpressions"][0];
    assert_eq!(rule["operator"], "NotIn");
    assert_eq!(rule["values"], json!(["check", "bucket", "backup"]));
}

#[tokio::test]
async fn an_image_of_unknown_release_is_not_rolled_out() {
    let world = World::replicated(json!({})).await;
    let before = world.pod("sample-2");
    world.edit(json!({ "image": "ballast:stable" }));
    world.converge().await;
    assert_eq!(
        world.pod("sample-2")["metadata"]["uid"],
        before["metadata"]["uid"]
    );
    assert_eq!(
        world.status_and_reason("Degraded"),
        "True UpdateCheckFailed"
    );
}

#[tokio::test]
async fn adopted_pods_are_deleted_with_their_new_store() {
    let world = World::running(json!({})).await;
    world.kube.force_delete(CLUSTERS, "sample");
    for kind in [PODS, CLAIMS, SERVICES] {
        for name in world.kube.names(kind) {
            world.kube.change(
                kind,
                &name,
                json!({ "metadata": { "ownerReferences": null } }),
            );
        }
    }
    world.apply(json!({}));
    world.settle().await;
    world.kube.delete(CLUSTERS, "sample");
    world.settle().await;
    assert!(world.kube.names(PODS).is_empty());
}

#[tokio::test]
async fn a_member_is_set_back_by_its_typed_reason_and_by_its_words_only_in_release_0_6_0() {
    const WORDS: &str = "this member has lost log entries that it acknowledged";
    for (release, status, log, is_set_back) in [
        ("0.6.0", 1, WORDS, true),
        ("0.6.0", exit::DATA_LOST, WORDS, true),
        ("0.6.0", 137, WORDS, false),
        ("0.7.0", 1, WORDS, false),
        ("0.7.0", 1, r#"{"msg":"failed","reason":"set-back"}"#, true),
        (
            "0.7.0",
            1,
            "error\tfailed\t{\"reason\":\"set-back\"}\n",
            true,
        ),
    ] {
        let world = World::running(json!({})).await;
        world.store.state().release = Some(release.to_owned());
        world.settle().await;

        world.store.set_report(None);
        world.container_ends("sample-0", status.into(), log);
        world.settle().await;
        let message = world.message();
        assert_eq!(
            message.contains("volume is set back"),
            is_set_back,
            "{message}"
        );
    }
}
