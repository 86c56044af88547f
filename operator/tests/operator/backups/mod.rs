//! Tests the reconciliation of StoreBackups: success, failure and deletion.

mod bucket;
mod changed_store;
mod deletion;
mod evidence;
mod files;
mod proofs;
mod schedule;
mod shared_claims;

use serde_json::{Value, json};

use crate::support::world::{BACKUPS, CLAIMS, CLUSTERS, PODS, World};

const REPORT: &str = r#"{"revision":1234,"totalKeys":7,"sizeBytes":20512,"sha256":"aa",
    "snapshotTime":"2026-03-01T00:00:00Z"}"#;

fn backup_object(name: &str) -> Value {
    json!({
        "apiVersion": "ballast.dev/v1alpha1",
        "kind": "StoreBackup",
        "metadata": {
            "name": name,
            "creationTimestamp": ballast_operator::clock::now().0.to_string(),
        },
        "spec": { "clusterRef": { "name": "sample" } },
    })
}

/// A running store with the backup `b` in progress.
async fn with_running_backup(change: Value) -> World {
    let world = World::running(change).await;
    world.kube.put(BACKUPS, backup_object("b"));
    world.settle_backup("b").await;
    world
}

async fn with_completed_backup(change: Value) -> World {
    let world = World::running(change).await;
    complete(&world, "b").await;
    world
}

/// Takes a backup that succeeds.
async fn complete(world: &World, name: &str) {
    world.kube.put(BACKUPS, backup_object(name));
    world.settle_backup(name).await;
    world.container_ends(&format!("{name}-run"), 0, REPORT);
    world.settle_backup(name).await;
}

fn ask_to_delete_file(world: &World, name: &str) {
    let change = json!({ "metadata": { "annotations": { "ballast.dev/delete-file": "true" } } });
    world.kube.change(BACKUPS, name, change);
}

/// Skips the pause after a failed attempt.
async fn end_pause(world: &World, name: &str) {
    world.settle_backup(name).await;
    let change = json!({ "status": { "nextAttemptTime": "2020-01-01T00:00:00Z" } });
    world.kube.change(BACKUPS, name, change);
    world.settle_backup(name).await;
}

/// The Succeeded condition of a backup, as text.
fn succeeded_condition(world: &World, name: &str) -> String {
    world.kube.get(BACKUPS, name).unwrap()["status"]["conditions"][0].to_string()
}

#[tokio::test]
async fn a_backup_made_by_hand_runs_is_recorded_and_removes_its_file_on_request() {
    let world = World::running(json!({})).await;
    world.kube.put(BACKUPS, backup_object("by-hand"));
    world.settle_backup("by-hand").await;
    let status = world.kube.get(BACKUPS, "by-hand").unwrap()["status"].clone();
    assert_eq!(status["conditions"][0]["reason"], "Running");
    assert!(
        status["startTime"].is_string(),
        "the start is recorded before the pod is created"
    );
    assert_eq!(world.kube.names(PODS), ["by-hand-run", "sample-0"]);

    world.container_ends("by-hand-run", 0, REPORT);
    world.settle_backup("by-hand").await;
    let status = world.kube.get(BACKUPS, "by-hand").unwrap()["status"].clone();
    assert_eq!(status["conditions"][0]["status"], "True");
    assert_eq!(status["revision"], 1234);
    assert_eq!(status["snapshotTime"], "2026-03-01T00:00:00Z");
    assert_eq!(
        world.kube.names(PODS),
        ["sample-0"],
        "the backup pod is deleted"
    );
    world.settle().await;
    assert_eq!(world.cluster()["status"]["lastBackup"]["name"], "by-hand");
    assert_eq!(world.condition("BackupReady")["status"], "True");

    ask_to_delete_file(&world, "by-hand");
    world.kube.delete(BACKUPS, "by-hand");
    world.settle_backup("by-hand").await;
    let pod = world
        .kube
        .get(PODS, "by-hand-remove")
        .expect("a pod removes the file");
    let path = status["location"]["path"].as_str().unwrap();
    assert!(
        pod["spec"]["containers"][0]["args"]
            .to_string()
            .contains(path)
    );
    world.container_ends("by-hand-remove", 0, "");
    world.backup_pass("by-hand").await.unwrap();
    assert!(world.kube.get(BACKUPS, "by-hand").is_none());
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
}

#[tokio::test]
async fn a_backup_that_fails_three_times_says_why() {
    let world = World::running(json!({})).await;
    world.kube.put(BACKUPS, backup_object("b"));
    world.settle_backup("b").await;
    for _ in 0..3 {
        end_pause(&world, "b").await;
        world.container_ends("b-run", 1, "no space left on device");
        world.settle_backup("b").await;
    }
    let status = world.kube.get(BACKUPS, "b").unwrap()["status"].clone();
    assert_eq!(status["conditions"][0]["status"], "False");
    assert_eq!(status["message"], "no space left on device");
    world.settle().await;
    assert_eq!(world.condition("BackupReady")["reason"], "LastBackupFailed");
}

#[tokio::test]
async fn a_backup_of_a_store_without_backup_storage_is_rejected() {
    let world = World::running(json!({ "backup": null })).await;
    world.kube.put(BACKUPS, backup_object("b"));
    world.settle_backup("b").await;
    let status = world.kube.get(BACKUPS, "b").unwrap()["status"].clone();
    assert_eq!(status["conditions"][0]["reason"], "Rejected");
}

#[tokio::test]
async fn a_backup_whose_volume_is_gone_can_be_deleted() {
    let world = World::running(json!({})).await;
    let mut object = serde_json::to_value(crate::support::backup("b", "uid", Some(true))).unwrap();
    object["metadata"]["finalizers"] = json!(["ballast.dev/backup"]);
    world.kube.put(BACKUPS, object);
    world.kube.force_delete(CLAIMS, "sample-backup");
    world.kube.delete(BACKUPS, "b");
    world.backup_pass("b").await.unwrap();
    assert!(world.kube.get(BACKUPS, "b").is_none());
    assert!(world.event_reasons().contains(&"FileRemains".to_owned()));
}

#[tokio::test]
async fn a_pod_of_another_owner_rejects_the_backup_and_is_never_deleted() {
    for phase in ["Running", "Succeeded", "Failed"] {
        let world = World::running(json!({})).await;
        world.kube.put(
            PODS,
            json!({ "metadata": { "name": "b-run" }, "status": { "phase": phase } }),
        );
        world.kube.put(BACKUPS, backup_object("b"));
        world.settle_backup("b").await;
        let message = succeeded_condition(&world, "b");
        assert!(
            message.contains("Rejected") && message.contains("NameTaken"),
            "{message}"
        );
        world.kube.delete(BACKUPS, "b");
        world.settle_backup("b").await;
        assert!(world.kube.names(BACKUPS).is_empty());
        assert_eq!(world.kube.names(PODS), ["b-run", "sample-0"]);
    }
}

#[tokio::test]
async fn a_pod_of_another_owner_does_not_count_as_the_removal_of_the_file() {
    let world = with_completed_backup(json!({})).await;
    for name in ["b-run", "b-remove"] {
        world.kube.put(
            PODS,
            json!({ "metadata": { "name": name }, "status": { "phase": "Succeeded" } }),
        );
    }
    ask_to_delete_file(&world, "b");
    world.kube.delete(BACKUPS, "b");
    world.settle_backup("b").await;
    assert_eq!(world.kube.names(BACKUPS), ["b"]);
    world.container_ends(&world.kube.names(PODS)[3], 0, "");
    world.settle_backup("b").await;
    assert!(world.kube.names(BACKUPS).is_empty());
    assert_eq!(world.kube.names(PODS), ["b-remove", "b-run", "sample-0"]);
}

#[tokio::test]
async fn a_backup_says_what_keeps_its_pod_from_running() {
    let world = with_running_backup(json!({ "backup": { "schedule": "0 24 * * *" } })).await;
    world.image_is_missing("b-run");
    world.settle_backup("b").await;
    assert!(succeeded_condition(&world, "b").contains("no such image"));

    world.kube.force_delete(PODS, "b-run");
    world.kube.refuse("/pods", 403);
    assert!(world.backup_pass("b").await.is_err());
    world.kube.change(
        BACKUPS,
        "b",
        json!({ "status": { "startTime": "2020-01-01T00:00:00Z" } }),
    );
    world.settle_backup("b").await;
    let message = succeeded_condition(&world, "b");
    assert!(
        message.contains("DeadlineExceeded") && message.contains("the test refuses"),
        "{message}"
    );
}

#[tokio::test]
async fn a_backup_that_times_out_in_the_queue_names_the_backup_ahead() {
    let world = with_running_backup(json!({})).await;
    let mut late = backup_object("late");
    late["metadata"]["creationTimestamp"] = json!("2020-01-01T00:00:00Z");
    world.kube.put(BACKUPS, late);
    world.settle_backup("late").await;
    assert!(
        succeeded_condition(&world, "late")
            .contains("within 3600s: waiting for backup b to finish")
    );
}

#[tokio::test]
async fn a_refused_removal_is_retried_and_then_abandoned_with_an_event() {
    let world = with_completed_backup(json!({})).await;
    world.kube.refuse("/pods", 403);
    ask_to_delete_file(&world, "b");
    world.kube.delete(BACKUPS, "b");
    assert!(world.backup_pass("b").await.is_err());
    assert_eq!(world.kube.names(BACKUPS), ["b"]);
    world.mark_terminating(BACKUPS, "b");
    world.settle_backup("b").await;
    assert!(world.kube.names(BACKUPS).is_empty());
    assert!(world.event_reasons().contains(&"FileRemains".to_owned()));
}

#[tokio::test]
async fn neither_a_lost_node_nor_an_unreadable_object_holds_a_deletion() {
    for change in [json!({}), json!({ "status": { "revision": "newer" } })] {
        let world = with_running_backup(json!({})).await;
        world.kube.change(BACKUPS, "b", change);
        world.mark_terminating(PODS, "b-run");
        world.mark_terminating(BACKUPS, "b");
        world.settle_backup("b").await;
        assert!(world.kube.names(BACKUPS).is_empty());
        assert!(world.event_reasons().contains(&"FileRemains".to_owned()));
    }
}

#[tokio::test]
async fn the_removal_pod_uses_the_recorded_settings_after_the_store_is_deleted() {
    let world = with_completed_backup(json!({
        "security": { "runAsUser": 2000 },
        "nodeSelector": { "pool": "control" },
        "resources": { "limits": { "cpu": "2" } },
    }))
    .await;
    world.kube.force_delete(CLUSTERS, "sample");
    ask_to_delete_file(&world, "b");
    world.kube.delete(BACKUPS, "b");
    world.settle_backup("b").await;
    let spec = &world.pod("b-remove")["spec"];
    assert_eq!(spec["securityContext"]["runAsUser"], 2000);
    assert_eq!(spec["nodeSelector"]["pool"], "control");
    assert_eq!(
        spec["containers"][0]["resources"],
        json!({ "requests": { "cpu": "100m" }, "limits": { "cpu": "2" } })
    );
}

#[tokio::test]
async fn an_update_that_waits_for_a_backup_is_reported_as_progressing() {
    let world = with_running_backup(json!({})).await;
    world.make_ready("b-run");
    world.edit(json!({ "quota": "2Gi" }));
    world.settle().await;
    assert_eq!(
        world.status_and_reason("Progressing"),
        "True WaitingForBackup"
    );
    assert_eq!(world.condition("Ready")["observedGeneration"], 1);
    world.container_ends("b-run", 0, REPORT);
    world.settle_backup("b").await;
    world.pass().await.unwrap();
    assert_eq!(world.status_and_reason("Ready"), "False ReplacePod");
}

#[tokio::test]
async fn a_pod_that_cannot_start_follows_the_spec_but_keeps_the_image_that_runs() {
    let world = with_running_backup(json!({})).await;
    world.image_is_missing("b-run");
    world.edit(json!({ "version": "9.9.9", "imagePullSecrets": [{ "name": "key" }] }));
    world.settle_backup("b").await;
    let spec = &world.pod("b-run")["spec"];
    assert_eq!(spec["imagePullSecrets"][0]["name"], "key");
    assert_eq!(spec["containers"][0]["image"], "ballast:0.6.0");
}

#[tokio::test]
async fn a_file_is_still_removed_after_a_long_outage_of_the_operator() {
    for world in [
        with_completed_backup(json!({})).await,
        with_running_backup(json!({})).await,
    ] {
        ask_to_delete_file(&world, "b");
        world.mark_terminating(BACKUPS, "b");
        world.settle_backup("b").await;
        world.container_ends("b-remove", 0, "");
        world.settle_backup("b").await;
        assert!(world.kube.names(BACKUPS).is_empty());
        assert!(!world.event_reasons().contains(&"FileRemains".to_owned()));
    }
}

#[tokio::test]
async fn a_removal_pod_that_never_runs_does_not_hold_the_deletion() {
    let world = with_completed_backup(json!({})).await;
    ask_to_delete_file(&world, "b");
    world.mark_terminating(BACKUPS, "b");
    world.settle_backup("b").await;
    make_old(&world, "b-remove");
    world.settle_backup("b").await;
    assert!(world.kube.names(BACKUPS).is_empty());
    assert!(world.event_reasons().contains(&"FileRemains".to_owned()));
}

fn make_old(world: &World, pod: &str) {
    let change = json!({ "metadata": { "creationTimestamp": "2020-01-01T00:00:00Z" } });
    world.kube.change(PODS, pod, change);
}

#[tokio::test]
async fn a_backup_reads_from_a_ready_follower_over_tls_and_a_retry_from_another_member() {
    for (is_ready, second) in [(true, "sample-2"), (false, "sample-0")] {
        let world = World::replicated(json!({ "backup": { "suspend": false } })).await;
        let mut members = world.cluster()["status"]["members"].take();
        assert_eq!(members[0]["role"], "Leader");
        members[2]["ready"] = json!(is_ready);
        world.kube.change(
            CLUSTERS,
            "sample",
            json!({ "status": { "members": members } }),
        );
        world.kube.put(BACKUPS, backup_object("b"));
        for member in ["sample-1", second] {
            end_pause(&world, "b").await;
            assert_eq!(
                world.flag("b-run", "--endpoint").unwrap(),
                format!("https://{member}.sample.default.svc:2379")
            );
            assert_eq!(
                world.kube.get(BACKUPS, "b").unwrap()["status"]["member"],
                member
            );
            world.container_ends("b-run", 1, "connection reset");
        }
    }
}

/// Reported in coreos/etcd-operator#2152.
#[tokio::test]
async fn a_restarted_operator_catches_up_once_and_keeps_the_schedule() {
    let world = World::running(json!({})).await;
    // Three runs were missed, and the next is ten hours away.
    let created = ballast_operator::clock::now().0.as_second() - 70 * 3600;
    let hour = |n: i64| json!(ballast_operator::clock::at(created + n * 3600));
    world.kube.change(
        CLUSTERS,
        "sample",
        json!({ "metadata": { "creationTimestamp": hour(0) } }),
    );
    world.edit(json!({ "backup": { "schedule": "@every 20h" } }));
    for expected in [1, 0, 0] {
        world.ctx.forget_store("default", "sample");
        world.settle().await;
        let status = &world.cluster()["status"];
        assert_eq!(
            [&status["lastScheduleTime"], &status["nextBackupTime"]],
            [&hour(60), &hour(80)]
        );
        assert_eq!(world.kube.names(BACKUPS).len(), expected);
        for name in world.kube.names(BACKUPS) {
            world.kube.force_delete(BACKUPS, &name);
        }
    }
}

#[tokio::test]
async fn an_upgrade_does_not_rely_on_a_backup_that_is_being_deleted() {
    let world = with_completed_backup(json!({})).await;
    world.kube.delete(BACKUPS, "b");
    world.edit(json!({ "version": "0.7.0" }));
    world.converge().await;
    assert!(
        world
            .kube
            .names(BACKUPS)
            .iter()
            .any(|name| name.contains("-pre-"))
    );
}
