//! Tests that no helper starts on a claim that another pod uses, as SELinux requires.

use ballast_operator::clock;
use serde_json::{Value, json};

use super::{backup_object, proofs, succeeded_condition, with_completed_backup};
use crate::support::merge;
use crate::support::world::{BACKUPS, CLAIMS, PODS, World};

/// Starts the restore of another store on the backup claim, with `change` merged into its pod.
fn occupy_claim(world: &World, change: Value) {
    let labels = json!({
        "app.kubernetes.io/managed-by": "ballast-operator",
        "app.kubernetes.io/component": "restore",
        "ballast.dev/cluster": "drill",
    });
    let mount = json!({ "name": "files", "mountPath": "/files", "readOnly": true });
    let claim = json!({ "claimName": "sample-backup" });
    let mut pod = json!({
        "metadata": { "name": "other", "labels": labels, "creationTimestamp": clock::now() },
        "spec": {
            "restartPolicy": "OnFailure",
            "containers": [{ "name": "restore", "volumeMounts": [mount] }],
            "volumes": [{ "name": "files", "persistentVolumeClaim": claim }],
        },
        "status": { "phase": "Running" },
    });
    merge(&mut pod, change);
    world.kube.put(PODS, pod);
}

async fn backup_starts(world: &World) -> bool {
    if world.kube.get(BACKUPS, "new").is_none() {
        world.kube.put(BACKUPS, backup_object("new"));
    }
    world.settle_backup("new").await;
    world.kube.get(PODS, "new-run").is_some()
}

#[tokio::test]
async fn a_backup_waits_until_another_store_has_read_the_claim() {
    let world = World::running(json!({})).await;
    occupy_claim(&world, json!({}));
    assert!(!backup_starts(&world).await);
    assert!(succeeded_condition(&world, "new").contains("waiting for pod other"));

    world.container_ends("other", 0, "");
    assert!(backup_starts(&world).await);
}

#[tokio::test]
async fn a_restore_waits_for_the_backup_that_writes_to_its_claim() {
    let world = with_completed_backup(json!({})).await;
    assert!(backup_starts(&world).await);
    world.make_ready("new-run");

    world
        .ask_for(json!({ "source": { "backupRef": { "name": "b" } } }))
        .await;
    world.settle().await;
    assert!(world.kube.get(PODS, "sample-fill").is_none());
    let message = world.request()["message"].to_string();
    assert!(message.contains("waiting for pod new-run"), "{message}");
    assert_eq!(world.condition("Degraded")["status"], "False");
}

#[tokio::test]
async fn only_a_restore_that_keeps_failing_gives_way_to_a_backup() {
    let world = World::running(json!({})).await;
    let old = json!({ "metadata": { "creationTimestamp": "2020-01-01T00:00:00Z" } });
    occupy_claim(&world, old);
    assert!(!backup_starts(&world).await);

    world.container_ends("other", 1, "wrong key");
    assert!(backup_starts(&world).await);
    assert!(world.kube.get(PODS, "other").is_none());
}

#[tokio::test]
async fn pods_of_one_label_share_a_claim_that_several_nodes_can_mount() {
    let label = |level| json!({ "seLinuxOptions": { "level": level } });
    let world = World::running(json!({ "security": label("s0:c1,c2") })).await;
    let of_member = &world.pod("sample-0")["spec"]["securityContext"];
    assert_eq!(of_member["seLinuxOptions"]["level"], "s0:c1,c2");

    for (level, mode, is_shared) in [
        ("s0:c1,c3", "ReadWriteMany", false),
        ("s0:c1,c2", "ReadWriteOnce", false),
        ("s0:c1,c2", "ReadWriteMany", true),
    ] {
        let modes = json!({ "spec": { "accessModes": [mode] } });
        world.kube.change(CLAIMS, "sample-backup", modes);
        occupy_claim(
            &world,
            json!({ "spec": { "securityContext": label(level) } }),
        );
        assert_eq!(backup_starts(&world).await, is_shared);
    }
}

#[tokio::test]
async fn a_reader_has_the_claim_relabelled_unless_a_pod_of_the_user_has_it() {
    let world = with_completed_backup(json!({})).await;
    let declared_read_only = async |request| {
        proofs::ask(&world, request).await;
        let mut spec = world.pod("b-run")["spec"].take();
        proofs::answer(&world, "b", "Passed").await;

        let mount = &spec["containers"][0]["volumeMounts"][1];
        assert!(mount["name"] == "backup" && mount["readOnly"] == true);
        spec["volumes"][1]["persistentVolumeClaim"]["readOnly"].take()
    };

    assert_eq!(declared_read_only("1").await, Value::Null);
    occupy_claim(&world, json!({ "metadata": { "labels": null } }));
    assert_eq!(declared_read_only("2").await, true);
}
