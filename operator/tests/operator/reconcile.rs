//! Tests the reconciliation of StoreClusters against an in-memory API server and a fake store.

use std::sync::Arc;

use ballast_api::{ClusterId, MemberId};
use ballast_operator::controller::reconcile;
use ballast_operator::crd::StoreCluster;
use kube::core::DeserializeGuard;
use serde_json::json;

use crate::support::fake_store::StoreReport;
use crate::support::report;
use crate::support::world::{BACKUPS, CLAIMS, CLUSTERS, PODS, SERVICES, World};

#[tokio::test]
async fn an_applied_store_becomes_ready_and_then_nothing_more_is_written() {
    let world = World::new();
    world.apply(json!({}));
    world.settle().await;
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
    assert_eq!(world.kube.names(CLAIMS), ["data-sample-0", "sample-backup"]);
    assert_eq!(world.kube.names(SERVICES), ["sample", "sample-client"]);
    assert_eq!(world.condition("Ready")["status"], "False");
    assert_eq!(world.condition("Progressing")["reason"], "PodStarting");

    world.kubelet_starts();
    world.settle().await;
    assert_eq!(world.condition("Ready")["status"], "True");
    assert_eq!(world.condition("Progressing")["reason"], "UpToDate");
    assert_eq!(world.condition("Degraded")["status"], "False");
    let status = world.cluster()["status"].clone();
    assert_eq!(status["clusterID"], "abc");
    assert_eq!(status["endpoint"], "http://sample-client.default.svc:2379");
    assert_eq!(status["observedGeneration"], 1);

    world.kube.writes();
    for _ in 0..3 {
        world.pass().await.unwrap();
    }
    assert_eq!(world.kube.writes(), Vec::<String>::new());
}

#[tokio::test]
async fn one_pass_changes_one_object() {
    let world = World::new();
    world.apply(json!({}));
    world.pass().await.unwrap();
    assert!(
        world.kube.names(SERVICES).is_empty(),
        "the first pass only adds the finalizer"
    );
    for _ in 0..10 {
        world.kube.writes();
        world.pass().await.unwrap();
        let objects: Vec<_> = world
            .kube
            .writes()
            .into_iter()
            .filter(|w| !w.contains("/events") && !w.ends_with("/status"))
            .collect();
        assert!(objects.len() <= 1, "{objects:?}");
    }
}

#[tokio::test]
async fn an_invalid_spec_makes_the_store_degraded() {
    let world = World::new();
    world.apply(json!({ "quota": "8Gi" }));
    world.settle().await;
    let degraded = world.condition("Degraded");
    assert_eq!(degraded["reason"], "InvalidSpec");
    assert!(
        degraded["message"]
            .as_str()
            .unwrap()
            .contains("must be smaller than the volume")
    );
}

#[tokio::test]
async fn the_finalizer_is_removed_after_the_pods_are_gone() {
    let world = World::running(json!({})).await;
    world.kube.change(
        PODS,
        "sample-0",
        json!({ "metadata": { "finalizers": ["kubelet"] } }),
    );
    world.kube.delete(CLUSTERS, "sample");
    world.kube.writes();
    world.pass().await.unwrap();
    world.pass().await.unwrap();
    let deletes = world
        .kube
        .writes()
        .iter()
        .filter(|w| w.starts_with("DELETE"))
        .count();
    assert_eq!(deletes, 1, "a terminating pod is not deleted again");
    assert!(world.kube.get(CLUSTERS, "sample").is_some());
    world.kube.force_delete(PODS, "sample-0");
    world.pass().await.unwrap();
    assert!(world.kube.get(CLUSTERS, "sample").is_none());
}

#[tokio::test]
async fn retain_applies_even_if_the_spec_is_invalid_or_paused() {
    for also in [
        json!({}),
        json!({ "quota": "8Gi" }),
        json!({ "paused": true }),
        json!({ "replicas": "many" }),
    ] {
        let world = World::running(json!({ "storage": { "whenDeleted": "Delete" } })).await;
        world.edit(json!({ "storage": { "whenDeleted": "Retain" } }));
        world.edit(also.clone());
        world.kube.delete(CLUSTERS, "sample");
        world.settle().await;
        assert!(world.kube.get(CLUSTERS, "sample").is_none(), "{also}");
        assert!(world.kube.get(CLAIMS, "data-sample-0").is_some(), "{also}");
    }
}

#[tokio::test]
async fn a_pod_on_a_lost_node_does_not_hold_a_deletion_for_ever() {
    let world = World::running(json!({})).await;
    world.mark_terminating(PODS, "sample-0");
    world.mark_terminating(CLUSTERS, "sample");
    world.settle().await;
    assert!(world.kube.get(CLUSTERS, "sample").is_none());
}

/// The replacement has the same name, so it must wait until the terminating pod is gone.
#[tokio::test]
async fn a_terminating_pod_is_waited_for() {
    let world = World::running(json!({})).await;
    world.kube.change(
        PODS,
        "sample-0",
        json!({ "metadata": { "deletionTimestamp": "2026-03-01T00:10:00Z" } }),
    );
    world.kube.writes();
    world.settle().await;
    assert_eq!(
        world.condition("Progressing")["reason"],
        "ObjectTerminating"
    );
    let touched = world.kube.writes().iter().any(|w| w.contains("/pods"));
    assert!(!touched);
}

#[tokio::test]
async fn a_lost_pod_comes_back_on_the_same_volume_as_an_existing_member() {
    let world = World::running(json!({})).await;
    let claim = world.kube.get(CLAIMS, "data-sample-0").unwrap();
    world.kube.force_delete(PODS, "sample-0");
    world.store.set_report(None);
    world.settle().await;
    assert_eq!(world.cluster_state("sample-0"), "existing");
    assert_eq!(
        world.kube.get(CLAIMS, "data-sample-0").unwrap()["metadata"]["uid"],
        claim["metadata"]["uid"]
    );
    assert_ne!(world.condition("Ready")["status"], "True");
}

#[tokio::test]
async fn a_lost_volume_is_reported_and_never_replaced() {
    let world = World::running(json!({})).await;
    world.kube.force_delete(CLAIMS, "data-sample-0");
    world.kube.force_delete(PODS, "sample-0");
    world.settle().await;
    assert_eq!(world.condition("Degraded")["reason"], "VolumeLost");
    assert!(world.kube.get(CLAIMS, "data-sample-0").is_none());
}

#[tokio::test]
async fn an_unreachable_store_is_not_ready() {
    let world = World::running(json!({})).await;
    world.store.set_report(None);
    world.settle().await;
    assert_eq!(world.condition("Ready")["status"], "Unknown");
    assert_eq!(world.condition("Ready")["reason"], "StoreUnreachable");
    assert!(
        world
            .event_reasons()
            .contains(&"StoreUnreachable".to_owned())
    );
}

#[tokio::test]
async fn a_changed_quota_replaces_the_pod() {
    let world = World::running(json!({})).await;
    world
        .kube
        .change(CLUSTERS, "sample", json!({ "spec": { "quota": "2Gi" } }));
    world.pass().await.unwrap();
    assert!(world.kube.get(PODS, "sample-0").is_none());
    world.settle().await;
    let pod = world.kube.get(PODS, "sample-0").unwrap();
    let args = pod["spec"]["containers"][0]["args"].to_string();
    assert!(args.contains("--quota-backend-bytes=2147483648"), "{args}");
}

#[tokio::test]
async fn an_empty_database_is_defragmented_once_and_the_figures_are_kept() {
    let world = World::running(json!({})).await;
    world.store.set_report(Some(StoreReport {
        db_size_in_use: 20 << 20,
        ..report()
    }));
    world.settle().await;
    assert_eq!(world.store.calls(), ["defragment"]);
    let last = world.cluster()["status"]["lastDefragmentation"].clone();
    assert_eq!(last["beforeBytes"], 200 << 20);
    assert_eq!(last["afterBytes"], 20 << 20);
    assert!(world.event_reasons().contains(&"Defragmented".to_owned()));
}

#[tokio::test]
async fn failed_defragmentations_degrade_a_store_only_while_another_is_needed() {
    let fragmented = StoreReport {
        db_size_in_use: 20 << 20,
        ..report()
    };
    for (mode, later, want) in [
        ("Automatic", Some(fragmented.clone()), "True"),
        ("Automatic", None, "True"),
        ("Automatic", Some(report()), "False"),
        ("Disabled", Some(fragmented), "False"),
    ] {
        let world = World::running(json!({ "defragmentation": { "mode": mode } })).await;
        let in_backoff = json!({ "status": {
            "defragmentationFailures": 3,
            "lastDefragmentationAttemptTime": ballast_operator::clock::now(),
        } });
        world.kube.change(CLUSTERS, "sample", in_backoff);
        world.store.set_report(later.clone());
        world.settle().await;
        let degraded = world.condition("Degraded");
        assert_eq!(degraded["status"], want, "{mode}, {later:?}");
    }
}

/// The controller's cache lags behind what the last pass wrote.
#[tokio::test]
async fn an_old_copy_of_the_object_does_not_undo_what_was_written_since() {
    let world = World::running(json!({})).await;
    let old = world.cluster();
    world.store.set_report(Some(StoreReport {
        db_size_in_use: 20 << 20,
        ..report()
    }));
    world.settle().await;
    let guard: DeserializeGuard<StoreCluster> = serde_json::from_value(old).unwrap();
    reconcile(Arc::new(guard), world.ctx.clone()).await.unwrap();
    assert!(world.cluster()["status"]["lastDefragmentation"].is_object());
}

#[tokio::test]
async fn no_space_is_shown_while_it_lasts_and_lifted_when_there_is_room() {
    let world = World::running(json!({})).await;
    let full = StoreReport {
        db_size: 1 << 30,
        db_size_in_use: 1 << 30,
        no_space_members: vec![MemberId(1)],
        ..report()
    };
    world.store.set_report(Some(full));
    world.settle().await;
    let condition = world.condition("NoSpace");
    assert_eq!(
        (&condition["status"], &condition["reason"]),
        (&json!("True"), &json!("AlarmRaised"))
    );
    assert_eq!(world.cluster()["status"]["alarms"], json!(["NOSPACE"]));
    assert_eq!(
        world.condition("Ready")["status"],
        "True",
        "reads are served"
    );
    assert_eq!(
        world.store.calls(),
        ["compact"],
        "neither defragmenting nor disarming would help"
    );

    world.store.set_report(Some(StoreReport {
        no_space_members: vec![MemberId(1)],
        ..report()
    }));
    world.settle().await;
    assert_eq!(world.store.calls(), ["disarm"]);
    assert_eq!(world.condition("NoSpace")["status"], "False");
}

#[tokio::test]
async fn an_alarm_that_a_former_member_raised_is_lifted_too() {
    let world = World::running(json!({})).await;
    world.store.set_report(Some(StoreReport {
        no_space_members: vec![MemberId(0x99), MemberId(1)],
        ..report()
    }));
    world.settle().await;
    assert_eq!(world.store.calls(), ["disarm", "disarm"]);
    assert_eq!(world.status_and_reason("NoSpace"), "False SpaceAvailable");
}

#[tokio::test]
async fn passes_go_on_while_a_defragmentation_runs() {
    let world = World::running(json!({})).await;
    let slow = world.store.busy.lock().await;
    world.store.set_report(Some(StoreReport {
        db_size_in_use: 20 << 20,
        ..report()
    }));
    world.settle().await;
    assert_eq!(world.cluster()["status"]["message"], "ready, defragmenting");
    drop(slow);
    world.settle().await;
    assert_eq!(world.store.calls(), ["defragment"]);
    assert!(world.cluster()["status"]["lastDefragmentation"].is_object());
}

#[tokio::test]
async fn a_volume_that_is_being_deleted_keeps_its_pod_and_is_backed_up_at_once() {
    let world = World::running(json!({})).await;
    let pod = world.pod("sample-0");
    world.mark_terminating(CLAIMS, "data-sample-0");
    world.edit(json!({ "quota": "2Gi" }));
    world.settle().await;
    assert_eq!(
        world.status_and_reason("Degraded"),
        "True VolumeTerminating"
    );
    assert_eq!(world.status_and_reason("Ready"), "True StoreReady");
    assert_eq!(world.pod("sample-0"), pod);
    let [backup] = world.kube.names(BACKUPS).try_into().unwrap();
    assert!(backup.starts_with("sample-last-"), "{backup}");
}

#[tokio::test]
async fn labels_and_selectors_that_somebody_changed_are_put_back() {
    let world = World::running(json!({})).await;
    let all = [
        (SERVICES, "sample"),
        (CLAIMS, "data-sample-0"),
        (PODS, "sample-0"),
        (SERVICES, "sample-client"),
    ];
    let look = || {
        all.map(|(kind, name)| {
            let object = world.kube.get(kind, name).unwrap();
            json!([object["metadata"]["labels"], object["spec"]])
        })
    };
    let before = look();
    for (kind, name) in &all[..3] {
        world
            .kube
            .change(kind, name, json!({ "metadata": { "labels": null } }));
    }
    world.kube.change(
        SERVICES,
        "sample-client",
        json!({ "spec": { "selector": { "a": "b" } } }),
    );
    world.settle().await;
    assert_eq!(look(), before);
}

#[tokio::test]
async fn a_store_in_a_pod_of_another_owner_is_not_taken_for_ours() {
    let world = World::new();
    world
        .kube
        .put(PODS, json!({ "metadata": { "name": "sample-0" } }));
    world.kubelet_starts();
    world.apply(json!({}));
    world.settle().await;
    assert_eq!(world.status_and_reason("Ready"), "False NameTaken");
    assert!(world.cluster()["status"]["clusterID"].is_null());
}

#[tokio::test]
async fn an_object_that_cannot_be_read_says_so_and_keeps_its_store() {
    let world = World::running(json!({})).await;
    let pod = world.pod("sample-0");
    world.edit(json!({ "imagePullPolicy": "OfANewerRelease" }));
    world.settle().await;
    assert_eq!(world.status_and_reason("Ready"), "Unknown InvalidSpec");
    assert!(world.message().contains("OfANewerRelease"));
    assert_eq!(world.cluster()["status"]["clusterID"], "abc");
    assert_eq!(world.pod("sample-0"), pod);
}

#[tokio::test]
async fn the_kubectl_columns_are_human_readable() {
    let world = World::running(json!({ "version": "v0.6.0", "tls": { "mode": "Disabled" } })).await;
    let status = &world.cluster()["status"];
    assert_eq!(status["image"], "ballast:0.6.0");
    assert_eq!(
        status["columns"],
        json!({
            "status": "ready",
            "members": "1/1",
            "release": "0.6.0",
            "dbSize": "200.0 MiB",
            "quota": "1.0 GiB",
        })
    );
}

#[tokio::test]
async fn an_object_that_is_terminating_or_has_another_owner_is_never_changed() {
    let other = json!([{ "controller": true, "uid": "other" }]);
    for (kind, name, metadata, reason) in [
        (
            SERVICES,
            "sample",
            json!({ "deletionTimestamp": "2026-03-01T00:10:00Z" }),
            "ObjectTerminating",
        ),
        (
            SERVICES,
            "sample",
            json!({ "labels": null, "ownerReferences": null }),
            "NameTaken",
        ),
        (
            CLAIMS,
            "data-sample-0",
            json!({ "ownerReferences": other }),
            "NameTaken",
        ),
    ] {
        let world = World::running(json!({})).await;
        world
            .kube
            .change(kind, name, json!({ "metadata": metadata }));
        let before = world.kube.get(kind, name);
        world.settle().await;
        assert_eq!(world.condition("Progressing")["reason"], reason);
        assert_eq!(world.kube.get(kind, name), before);
    }
}

/// After a node shutdown, its pods stay Succeeded or Failed permanently.
#[tokio::test]
async fn a_pod_that_ended_is_replaced() {
    for phase in ["Succeeded", "Failed"] {
        let world = World::running(json!({})).await;
        world
            .kube
            .change(PODS, "sample-0", json!({ "status": { "phase": phase } }));
        world.settle().await;
        assert!(world.pod("sample-0")["status"].is_null(), "{phase}");
    }
}

#[tokio::test]
async fn the_wait_for_a_failing_pod_quotes_the_kubelet_or_the_last_log_line() {
    let world = World::running(json!({})).await;
    world.store.set_report(None);
    world.image_is_missing("sample-0");
    world.settle().await;
    assert!(world.message().contains("no such image"));
    let log = [
        json!({ "msg": "starting" }),
        json!({ "msg": "stopping", "error": "no luck" }),
    ];
    world.container_ends("sample-0", 1, &log.map(|line| line.to_string()).join("\n"));
    world.settle().await;
    assert!(world.message().contains("restarts: stopping: no luck"));
}

#[tokio::test]
async fn a_member_of_another_cluster_is_reported_and_kept_stopped() {
    let world = World::running(json!({})).await;
    world.store.set_report(Some(StoreReport {
        cluster_id: ClusterId(0xdef),
        ..report()
    }));
    world.settle().await;
    assert_eq!(world.status_and_reason("Ready"), "False WrongCluster");
    assert!(world.kube.names(PODS).is_empty());

    // The user puts the right data back, and follows the message.
    let unmark = json!({ "metadata": { "annotations": { "ballast.dev/other-cluster": null } } });
    assert!(world.message().contains("ballast.dev/other-cluster-"));
    world.kube.change(CLAIMS, "data-sample-0", unmark);
    world.settle().await;
    world.kubelet_starts();
    world.settle().await;
    assert_eq!(world.status_and_reason("Ready"), "True StoreReady");
}

#[tokio::test(start_paused = true)]
async fn a_roll_stops_no_member_that_the_disruption_budget_protects() {
    let world = World::replicated(json!({})).await;
    let pods = world.pod_uids();
    world.kube.refuse("/eviction", 429);
    world.edit(json!({ "quota": "2Gi" }));
    for _ in 0..5 {
        world.pass().await.unwrap();
    }
    assert_eq!(world.pod_uids(), pods);

    world.kube.allow_all();
    world.edit(json!({ "quota": "1500Mi" }));
    world.converge().await;
    assert!(world.pod_uids().iter().all(|uid| !pods.contains(uid)));
}

#[tokio::test]
async fn a_pass_does_not_read_the_objects_of_other_stores() {
    let world = World::running(json!({})).await;
    let metadata = json!({ "name": "other-0", "labels": { "ballast.dev/cluster": "other" } });
    for kind in [BACKUPS, PODS, CLAIMS] {
        world.kube.put(kind, json!({ "metadata": metadata }));
    }
    world.kube.listed();
    world.pass().await.unwrap();
    assert_eq!(world.kube.listed(), 3, "one pod and two claims");
}
