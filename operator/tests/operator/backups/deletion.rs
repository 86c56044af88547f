//! Tests which deletions of a StoreBackup remove its file, and how the removal runs.

use serde_json::{Value, json};

use super::{ask_to_delete_file, complete, make_old, with_completed_backup, with_running_backup};
use crate::support::world::{BACKUPS, CLUSTERS, PODS, World};

/// A store with the successful backups `a`, `b` and `c`, taken in this order.
async fn with_three_backups() -> World {
    let world = World::running(json!({})).await;
    for (day, name) in ["a", "b", "c"].into_iter().enumerate() {
        complete(&world, name).await;
        let status = json!({ "startTime": format!("2020-01-0{}T00:00:00Z", day + 1) });
        world
            .kube
            .change(BACKUPS, name, json!({ "status": status }));
    }
    world
}

/// Reconciles all backups, and returns the pods that remove a file.
async fn removers(world: &World) -> Vec<String> {
    for name in world.kube.names(BACKUPS) {
        world.settle_backup(&name).await;
    }
    let mut pods = world.kube.names(PODS);
    pods.retain(|pod| pod.ends_with("-remove"));
    pods
}

#[tokio::test]
async fn deleting_all_backups_of_a_living_store_removes_no_file() {
    let world = with_three_backups().await;
    // The operator may see each deletion before the next one is made.
    for name in ["a", "b", "c"] {
        world.kube.delete(BACKUPS, name);
        assert_eq!(removers(&world).await, [""; 0]);
    }
    assert_eq!(removers(&world).await, [""; 0]);
    assert!(world.kube.names(BACKUPS).is_empty());
    let mut events = world.event_reasons();
    events.retain(|reason| reason == "FileRemains");
    assert_eq!(events.len(), 3);
}

#[tokio::test]
async fn a_file_goes_only_while_its_store_lives_and_has_a_newer_good_backup() {
    type Change = fn(&World);
    fn newer(world: &World, change: Value) {
        world.kube.change(BACKUPS, "c", change);
    }
    let cases: [(&str, Change, bool); 7] = [
        ("a newer one exists", |_| {}, true),
        (
            "the store is gone",
            |w| w.kube.force_delete(CLUSTERS, "sample"),
            false,
        ),
        (
            "the store is terminating",
            |w| w.mark_terminating(CLUSTERS, "sample"),
            false,
        ),
        ("another store has the name", |w| w.apply(json!({})), false),
        (
            "the newer one is terminating",
            |w| w.kube.delete(BACKUPS, "c"),
            false,
        ),
        (
            "the newer one has less data",
            |w| newer(w, json!({ "status": { "revision": 5 } })),
            false,
        ),
        (
            "the newer one was taken without a quorum",
            |w| {
                let annotations = json!({ "ballast.dev/without-quorum": "sample-0" });
                newer(w, json!({ "metadata": { "annotations": annotations } }));
            },
            false,
        ),
    ];
    for (case, change, removed) in cases {
        let world = with_three_backups().await;
        change(&world);
        world.mark_terminating(BACKUPS, "b");
        assert_eq!(removers(&world).await == ["b-remove"], removed, "{case}");
        assert_eq!(world.kube.get(BACKUPS, "b").is_some(), removed, "{case}");
    }
}

#[tokio::test]
async fn the_only_backup_loses_its_file_only_on_request() {
    for (value, removed) in [("true", true), ("false", false)] {
        let world = with_completed_backup(json!({})).await;
        let annotations = json!({ "ballast.dev/delete-file": value });
        let change = json!({ "metadata": { "annotations": annotations } });
        world.kube.change(BACKUPS, "b", change);
        world.kube.delete(BACKUPS, "b");
        assert_eq!(removers(&world).await == ["b-remove"], removed, "{value}");
    }
}

#[tokio::test]
async fn a_copy_with_the_status_of_another_object_neither_removes_nor_writes_its_file() {
    for world in [
        with_completed_backup(json!({})).await,
        with_running_backup(json!({})).await,
    ] {
        let mut copy = world.kube.get(BACKUPS, "b").unwrap();
        copy["metadata"]["uid"] = json!("another-uid");
        world.kube.force_delete(PODS, "b-run");
        world.kube.put(BACKUPS, copy);
        world.settle_backup("b").await;
        assert_eq!(world.kube.names(PODS), ["sample-0"]);
        ask_to_delete_file(&world, "b");
        world.kube.delete(BACKUPS, "b");
        assert_eq!(removers(&world).await, [""; 0]);
        assert!(world.kube.names(BACKUPS).is_empty());
    }
}

#[tokio::test]
async fn the_removal_pod_has_an_owner_and_starts_after_a_foreground_deletion_has_passed() {
    let world = with_completed_backup(json!({})).await;
    let set_finalizers = |all: &[&str]| {
        let change = json!({ "metadata": { "finalizers": all } });
        world.kube.change(BACKUPS, "b", change);
    };
    ask_to_delete_file(&world, "b");
    set_finalizers(&["ballast.dev/backup", "foregroundDeletion"]);
    world.kube.delete(BACKUPS, "b");
    assert_eq!(removers(&world).await, [""; 0]);
    set_finalizers(&["ballast.dev/backup"]);
    assert_eq!(removers(&world).await, ["b-remove"]);
    let owner = &world.pod("b-remove")["metadata"]["ownerReferences"][0];
    assert_eq!(
        (&owner["name"], &owner["controller"]),
        (&json!("b"), &json!(true))
    );
}

#[tokio::test]
async fn a_claim_has_one_pod_at_a_time_and_the_wait_does_not_count_as_a_failure() {
    let world = with_three_backups().await;
    world.kube.put(BACKUPS, super::backup_object("d"));
    world.settle_backup("d").await;
    let an_hour_ago = ballast_operator::clock::now().0.as_second() - 3600;
    for name in ["a", "b"] {
        let meta = json!({ "deletionTimestamp": ballast_operator::clock::at(an_hour_ago) });
        world
            .kube
            .change(BACKUPS, name, json!({ "metadata": meta }));
    }
    assert_eq!(removers(&world).await, [""; 0], "d-run has the claim");
    world.container_ends("d-run", 0, super::REPORT);
    world.settle_backup("d").await;
    world.settle_backup("b").await;
    assert_eq!(removers(&world).await, ["a-remove"]);
    world.container_ends("a-remove", 0, "");
    assert_eq!(removers(&world).await, ["b-remove"]);
    assert!(!world.event_reasons().contains(&"FileRemains".to_owned()));
    make_old(&world, "b-remove");
    assert_eq!(removers(&world).await, [""; 0]);
    assert!(world.event_reasons().contains(&"FileRemains".to_owned()));
}
