//! Tests the reconciliation of new stores that are restored from a backup.

use ballast_operator::agent::EXIT_NOT_EMPTY;
use serde_json::{Value, json};

use crate::support::world::{BACKUPS, CLAIMS, CLUSTERS, PODS, SERVICES, World};
use crate::support::{backup, cluster_with};

const POD: &str = "sample-restore";

fn from(backup: &str) -> Value {
    json!({ "bootstrap": { "restore": { "backupRef": { "name": backup } } } })
}

async fn begin_restore(world: &World) {
    world
        .kube
        .put(BACKUPS, json!(backup("before", "old", Some(true))));
    world.apply(from("before"));
    world.settle().await;
    assert_eq!(world.kube.names(PODS), [POD]);
}

#[tokio::test]
async fn a_restored_store_remembers_its_backup_and_does_not_hold_the_backup_volume() {
    let world = World::new();
    begin_restore(&world).await;
    world.container_ends(POD, 0, "");
    world.kube.force_delete(BACKUPS, "before");
    world.settle().await;
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
    assert!(!world.pod("sample-0").to_string().contains("backup"));
    world.kubelet_starts();
    world.settle().await;
    let restore = &world.cluster()["status"]["restore"];
    assert_eq!(restore["backupName"], "before");
    assert_eq!(restore["backupRevision"], 1000);
}

async fn delete_and_retain(world: &World) {
    world.edit(json!({ "storage": { "whenDeleted": "Retain" } }));
    world.kube.delete(CLUSTERS, "sample");
    world.settle().await;
    for service in world.kube.names(SERVICES) {
        world.kube.force_delete(SERVICES, &service);
    }
}

#[tokio::test]
async fn a_restored_store_that_is_applied_again_goes_on_with_its_volume_without_the_backup() {
    let world = World::new();
    begin_restore(&world).await;
    world.container_ends(POD, 0, "");
    world.settle().await;
    world.kubelet_starts();
    world.settle().await;
    delete_and_retain(&world).await;
    world.kube.force_delete(BACKUPS, "before");
    world.apply(from("before"));
    world.settle().await;
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
    assert_eq!(world.cluster_state("sample-0"), "existing");
}

#[tokio::test]
async fn a_retained_volume_is_reported_even_if_the_backup_is_gone() {
    let world = World::running(json!({})).await;
    delete_and_retain(&world).await;
    world.apply(from("pruned"));
    world.settle().await;
    assert_eq!(world.status_and_reason("Degraded"), "True VolumeNotEmpty");
    assert!(world.kube.names(PODS).is_empty());
}

/// A restore that finds data on a volume without marks, as release 0.1 left them.
async fn refused_restore() -> World {
    let world = World::running(json!({})).await;
    delete_and_retain(&world).await;
    let unmarked = json!({ "metadata": { "annotations": null } });
    world.kube.change(CLAIMS, "data-sample-0", unmarked);
    begin_restore(&world).await;
    world.container_ends(POD, EXIT_NOT_EMPTY.into(), "");
    world.settle().await;
    assert_eq!(world.status_and_reason("Degraded"), "True VolumeNotEmpty");
    world
}

#[tokio::test]
async fn removing_bootstrap_ends_a_refused_restore_and_starts_the_store() {
    let world = refused_restore().await;
    world.edit(json!({ "bootstrap": null }));
    world.settle().await;
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
}

#[tokio::test]
async fn a_restore_neither_uses_nor_adopts_a_retained_volume() {
    let world = refused_restore().await;
    assert_eq!(world.kube.names(PODS), [POD]);
    assert!(world.cluster()["status"]["restore"].is_null());
    assert!(!world.volume_is_owned());

    // The user deletes the claim, as the message suggests.
    world.mark_terminating(CLAIMS, "data-sample-0");
    world.settle().await;
    assert!(world.kube.names(PODS).is_empty());
    world.kube.force_delete(CLAIMS, "data-sample-0");
    world.settle().await;
    assert_eq!(world.status_and_reason("Progressing"), "True Restoring");
}

#[tokio::test]
async fn a_failing_restore_follows_a_backup_that_was_replaced() {
    let world = World::new();
    begin_restore(&world).await;
    world.container_ends(POD, 1, "no such file");
    world.settle().await;
    assert!(world.message().contains("no such file"));
    world
        .kube
        .put(BACKUPS, json!(backup("before", "other", Some(true))));
    world.settle().await;
    assert_eq!(
        world.flag(POD, "--snapshot").unwrap(),
        "/backup/other/before.db"
    );
}

#[tokio::test]
async fn a_backup_is_not_pruned_until_the_store_that_is_restored_from_it_answers() {
    let world = World::running(json!({})).await;
    let uid = &world.cluster()["metadata"]["uid"];
    for name in ["s-1", "s-2", "s-3", "s-4"] {
        world.kube.put(
            BACKUPS,
            json!(backup(name, uid.as_str().unwrap(), Some(true))),
        );
    }
    let mut copy = json!(cluster_with(from("s-1")));
    copy["metadata"]["name"] = json!("copy");
    world.kube.put(CLUSTERS, copy);
    world.settle().await;
    assert_eq!(world.kube.names(BACKUPS), ["s-1", "s-3", "s-4"]);
    world.kube.change(
        CLUSTERS,
        "copy",
        json!({ "status": { "clusterID": "def" } }),
    );
    world.settle().await;
    assert_eq!(world.kube.names(BACKUPS), ["s-3", "s-4"]);
}
