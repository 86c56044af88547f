//! Tests the reconciliation of new stores that are restored from an archive.

use serde_json::{Value, json};

use super::{URI, bucket, spec};
use crate::support::merge;
use crate::support::world::{CLUSTERS, PODS, SERVICES, World};

const POD: &str = "sample-restore";

fn from(source: Value) -> Value {
    let mut spec = spec(json!({}));
    let restore = Value::from_iter([("archive", source)]);
    merge(&mut spec, json!({ "bootstrap": { "restore": restore } }));
    spec
}

async fn begin(source: Value) -> World {
    let world = World::new();
    world.apply(from(source));
    world.settle().await;
    world
}

async fn finish(world: &World, report: &Value) {
    world.container_ends(POD, 0, &report.to_string());
    world.settle().await;
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
}

fn point() -> Value {
    json!({
        "uri": URI,
        "timeline": "first",
        "clusterID": "def",
        "time": "2026-03-01T12:00:00Z",
        "revision": 42,
        "warnings": ["users are as they were then"],
    })
}

#[tokio::test]
async fn the_source_names_the_folder_and_the_point() {
    let other = json!({ "gcs": { "bucket": "far", "serviceAccountName": "reader" } });
    for (source, folder, at) in [
        (json!({}), "s3://backups/all/default/sample", "latest"),
        (
            json!({ "storeName": "a", "storeNamespace": "b", "revision": 7 }),
            "s3://backups/all/b/a",
            "revision:7",
        ),
        (
            json!({ "folder": URI, "time": "2026-03-01T12:00:00Z" }),
            URI,
            "2026-03-01T12:00:00Z",
        ),
        (
            json!({ "storage": other, "folder": "x/y" }),
            "gs://far/x/y",
            "latest",
        ),
    ] {
        let world = begin(source).await;
        assert_eq!(world.flag(POD, "--from").unwrap(), folder);
        assert_eq!(world.flag(POD, "--at").unwrap(), at);
    }
}

#[tokio::test]
async fn a_source_without_a_bucket_or_outside_it_starts_nothing() {
    let elsewhere = from(json!({ "ifExists": true, "folder": "s3://other/x" }));
    let nowhere = json!({ "bootstrap": { "restore": { "archive": { "ifExists": true } } } });
    for (spec, fragment) in [
        (elsewhere, "is not in s3://backups/"),
        (nowhere, "names no bucket"),
    ] {
        let world = World::new();
        world.apply(spec);
        world.settle().await;
        assert_eq!(world.status_and_reason("Degraded"), "True InvalidSpec");
        assert!(world.message().contains(fragment), "{}", world.message());
        assert!(world.kube.names(PODS).is_empty());
    }
}

#[tokio::test]
async fn a_drill_reports_its_point_and_its_warnings_and_archives_only_into_its_own_folder() {
    let world = begin(json!({ "storage": { "s3": bucket() }, "folder": URI })).await;
    finish(&world, &point()).await;
    assert_eq!(world.cluster_state("sample-0"), "existing");
    world.kubelet_starts();
    world.settle().await;
    let cluster = world.cluster();
    let restore = &cluster["status"]["restore"];
    assert_eq!(restore["point"], point());
    assert_eq!(
        (&restore["backupName"], &restore["backupRevision"]),
        (&json!(URI), &json!(42))
    );
    assert!(world.event_reasons().contains(&"RestoreWarning".to_owned()));

    let own = format!("/{}/archive", cluster["metadata"]["uid"].as_str().unwrap());
    assert!(world.flag(super::POD, "--to").unwrap().ends_with(&own));
    assert_eq!(world.flag(super::POD, "--replaces"), None);
    let note = world.flag(super::POD, "--note").unwrap();
    assert_eq!(
        serde_json::from_str::<Value>(&note).unwrap()["restoredFrom"],
        "def"
    );
}

#[tokio::test]
async fn if_exists_founds_an_empty_store_only_after_the_pod_has_found_nothing() {
    let world = begin(json!({ "ifExists": true })).await;
    world.container_ends(POD, 1, "cannot list s3://backups: AccessDenied");
    world.settle().await;
    assert_eq!(world.kube.names(PODS), [POD]);
    assert_eq!(world.status_and_reason("Degraded"), "True PodFailing");
    assert!(world.message().contains("AccessDenied"));

    finish(&world, &Value::Null).await;
    assert_eq!(world.cluster_state("sample-0"), "new");
    world.kubelet_starts();
    world.settle().await;
    world.assert_up_to_date();
    assert!(world.cluster()["status"]["restore"].is_null());
}

#[tokio::test]
async fn if_exists_never_founds_a_store_on_a_restored_volume() {
    let world = begin(json!({ "ifExists": true })).await;
    finish(&world, &point()).await;
    assert_eq!(world.cluster_state("sample-0"), "existing");
}

#[tokio::test]
async fn retained_claims_win_over_if_exists_and_stop_any_other_restore() {
    for (source, pods) in [
        (json!({ "ifExists": true }), ["sample-0"].as_slice()),
        (json!({}), &[]),
    ] {
        let world = World::running(json!({ "storage": { "whenDeleted": "Retain" } })).await;
        world.kube.delete(CLUSTERS, "sample");
        world.settle().await;
        for service in world.kube.names(SERVICES) {
            world.kube.force_delete(SERVICES, &service);
        }
        world.apply(from(source));
        world.settle().await;
        assert_eq!(world.kube.names(PODS), pods);
        assert_eq!(
            world.message().contains("holds an earlier store"),
            pods.is_empty()
        );
    }
}
