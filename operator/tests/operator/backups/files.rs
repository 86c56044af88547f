//! Tests that a StoreBackup keeps its meaning when it is handed back, and follows its file.

use serde_json::{Value, json};

use super::bucket::spec;
use super::{
    ask_to_delete_file, backup_object, make_old, succeeded_condition, with_completed_backup,
    with_running_backup,
};
use crate::support::world::{BACKUPS, CLUSTERS, PODS, World};

fn status(world: &World) -> Value {
    world.kube.get(BACKUPS, "b").unwrap()["status"].take()
}

/// Replaces `b` as a backup tool does: without its status and identity.
async fn hand_back(world: &World) {
    let old = world.kube.get(BACKUPS, "b").unwrap();
    let mut bare = backup_object("b");
    for key in ["labels", "annotations"] {
        bare["metadata"][key] = old["metadata"][key].clone();
    }
    world.kube.force_delete(PODS, "b-run");
    world.kube.put(BACKUPS, bare);
    world.settle_backup("b").await;
}

/// Ends the pod that looks for the file.
pub(super) async fn answer(world: &World, code: i32, message: &str) {
    assert_eq!(world.pod("b-run")["spec"]["containers"][0]["name"], "find");
    world.container_ends("b-run", code, message);
    world.settle_backup("b").await;
    assert!(world.kube.get(PODS, "b-run").is_none());
}

#[tokio::test]
async fn a_backup_that_is_handed_back_finds_its_old_file_and_never_removes_it() {
    for change in [json!({}), spec(json!({}))] {
        let world = with_completed_backup(change).await;
        let before = status(&world);
        hand_back(&world).await;
        assert_eq!(status(&world)["conditions"][0]["status"], "Unknown");
        answer(&world, 0, "20512").await;
        let after = status(&world);
        assert_eq!(after["conditions"][0]["status"], "True");
        for field in ["artifact", "revision", "sha256", "completionTime"] {
            assert_eq!(after[field], before[field], "{field}");
        }
        ask_to_delete_file(&world, "b");
        world.kube.delete(BACKUPS, "b");
        world.settle_backup("b").await;
        assert!(world.kube.names(BACKUPS).is_empty());
    }
}

#[tokio::test]
async fn a_backup_that_is_handed_back_fails_if_its_file_is_gone_or_was_never_complete() {
    let world = with_completed_backup(json!({})).await;
    hand_back(&world).await;
    answer(&world, 0, "missing").await;
    assert_eq!(status(&world)["conditions"][0]["reason"], "FileMissing");

    let world = with_running_backup(json!({})).await;
    hand_back(&world).await;
    assert_eq!(status(&world)["conditions"][0]["status"], "False");
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
}

#[tokio::test]
async fn a_backup_that_is_handed_back_without_its_store_can_be_restored() {
    let world = with_completed_backup(spec(json!({}))).await;
    world.kube.force_delete(CLUSTERS, "sample");
    hand_back(&world).await;
    assert_eq!(status(&world)["conditions"][0]["status"], "True");
    assert!(succeeded_condition(&world, "b").contains("not checked"));
    assert!(world.kube.get(PODS, "b-run").is_none());
}

#[tokio::test]
async fn a_backup_of_an_earlier_release_gets_its_record_and_its_cluster_id() {
    let world = with_completed_backup(json!({})).await;
    let older = json!({
        "metadata": { "annotations": null },
        "status": { "clusterID": null, "nextCheckTime": null },
    });
    world.kube.change(BACKUPS, "b", older);
    world.settle_backup("b").await;
    hand_back(&world).await;
    answer(&world, 0, "20512").await;
    assert_eq!(status(&world)["clusterID"], "abc");
}

#[tokio::test]
async fn an_old_backup_without_a_usable_record_is_rejected_and_not_taken_again() {
    let record = |text: &str| json!({ "annotations": { "ballast.dev/record": text } });
    for metadata in [
        json!({ "labels": { "velero.io/restore-name": "r" } }),
        json!({ "labels": { "ballast.dev/cluster-uid": "an-earlier-store" } }),
        json!({ "annotations": { "ballast.dev/scheduled-at": "2026-03-01T00:01:00Z" } }),
        record("{"),
        record(r#"{"name":"other","status":{}}"#),
    ] {
        let world = World::running(json!({})).await;
        let last = json!({ "status": { "lastScheduleTime": "2026-03-01T00:02:00Z" } });
        world.kube.change(CLUSTERS, "sample", last);
        let mut object = backup_object("b");
        crate::support::merge(&mut object["metadata"], metadata.clone());
        world.kube.put(BACKUPS, object);
        world.settle_backup("b").await;
        let reason = &status(&world)["conditions"][0]["reason"];
        assert_eq!(reason, "Rejected", "{metadata}");
        assert_eq!(world.kube.names(PODS), ["sample-0"]);
    }
}

#[tokio::test]
async fn the_status_follows_what_is_in_the_bucket() {
    let world = with_completed_backup(spec(json!({}))).await;
    let make_due = async || {
        let due = json!({ "status": { "nextCheckTime": "2020-01-01T00:00:00Z" } });
        world.kube.change(BACKUPS, "b", due);
        world.settle_backup("b").await;
    };
    for (code, message, reason, fragment) in [
        (1, "AccessDenied", "Completed", "not checked: AccessDenied"),
        (0, "missing", "FileMissing", "s3://backups/"),
        (1, "AccessDenied", "FileMissing", "s3://backups/"),
        (0, "20512", "Completed", "hash verified"),
        (0, "7", "FileMissing", "7 bytes"),
    ] {
        make_due().await;
        answer(&world, code, message).await;
        let condition = succeeded_condition(&world, "b");
        assert!(
            condition.contains(reason) && condition.contains(fragment),
            "{condition}"
        );
        world.settle().await;
        let is_good = reason == "Completed";
        assert_eq!(world.condition("BackupReady")["status"] == "True", is_good);
        assert_eq!(world.cluster()["status"]["lastBackup"].is_object(), is_good);
    }
    make_due().await;
    make_old(&world, "b-run");
    world.settle_backup("b").await;
    assert!(
        world.kube.get(PODS, "b-run").is_none(),
        "a stuck check ends"
    );
}
