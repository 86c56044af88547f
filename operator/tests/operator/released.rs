//! Tests that objects written by a released operator stay valid and are adopted without a restart.
//!
//! The fixtures were dumped from a real cluster and are never edited.

use std::sync::Arc;

use ballast_operator::crd::{StoreBackup, StoreCluster};
use ballast_operator::reconcile::reconcile;
use serde_json::{Value, json};

use crate::support::fake_store::StoreReport;
use crate::support::report;
use crate::support::world::{BACKUPS, CLAIMS, CLUSTERS, PODS, SERVICES, World};

fn released(kind: &str) -> Vec<Value> {
    let list: Value =
        serde_yaml_ng::from_str(include_str!("../released/118d90e/objects.yaml")).unwrap();
    let mut items = list["items"].as_array().unwrap().clone();
    items.retain(|item| item["kind"] == kind);
    assert!(!items.is_empty(), "{kind}");
    items
}

#[test]
fn released_objects_round_trip_and_pass_validation() {
    for object in released("StoreCluster") {
        let mut cluster: StoreCluster = serde_json::from_value(object.clone()).unwrap();
        assert_eq!(json!(cluster), object);
        cluster.validate_cel_update(&cluster).unwrap();
        cluster.status = None;
        cluster.validate_cel().unwrap();
    }
    for object in released("StoreBackup") {
        let backup: StoreBackup = serde_json::from_value(object.clone()).unwrap();
        assert_eq!(json!(backup), object);
        backup.validate_cel_update(&backup).unwrap();
    }
}

#[tokio::test]
async fn released_stores_are_taken_over_with_nothing_but_marks() {
    let world = World::new();
    for (kind, collection) in [
        ("StoreCluster", CLUSTERS),
        ("StoreBackup", BACKUPS),
        ("Pod", PODS),
        ("PersistentVolumeClaim", CLAIMS),
        ("Service", SERVICES),
    ] {
        for object in released(kind) {
            world.kube.put(collection, object);
        }
    }
    for name in world.kube.names(BACKUPS) {
        for _ in 0..3 {
            world.backup_pass(&name).await.unwrap();
        }
    }
    for before in released("StoreCluster") {
        // `wants-three` was refused by that release, and is now created.
        let Some(id) = before["status"]["clusterID"].as_str() else {
            continue;
        };
        world.store.state().members.clear();
        world.store.set_report(Some(StoreReport {
            cluster_id: u64::from_str_radix(id, 16).unwrap(),
            ..report()
        }));
        let seen = Arc::new(serde_json::from_value(before.clone()).unwrap());
        for _ in 0..8 {
            reconcile::<StoreCluster>(Arc::clone(&seen), world.ctx.clone())
                .await
                .unwrap();
        }
        let name = before["metadata"]["name"].as_str().unwrap();
        let after = world.kube.get(CLUSTERS, name).unwrap();
        // BackupReady depends on today's date, and messages are not API.
        let comparable = |object: &Value| {
            let mut all = object["status"]["conditions"].as_array().unwrap().clone();
            all.retain(|condition| {
                condition["type"] != "BackupReady" && condition["type"] != "Encrypted"
            });
            for condition in &mut all {
                condition["message"].take();
                if condition["type"] == "Progressing" {
                    condition["lastTransitionTime"].take();
                }
            }
            all
        };
        assert_eq!(comparable(&after), comparable(&before), "{name}");
        for field in ["clusterID", "restore", "lastBackup"] {
            assert_eq!(after["status"][field], before["status"][field], "{name}");
        }
    }
    let mut writes = world.kube.writes();
    writes.retain(|write| {
        write.starts_with("POST /api/v1/")
            || write.contains("/policy/")
            || write.starts_with("DELETE")
    });
    assert_eq!(writes, Vec::<String>::new());
    for (kind, collection) in [("Pod", PODS), ("PersistentVolumeClaim", CLAIMS)] {
        for before in released(kind) {
            let after = world
                .kube
                .get(collection, before["metadata"]["name"].as_str().unwrap());
            assert_eq!(after.unwrap()["spec"], before["spec"]);
        }
    }
}
