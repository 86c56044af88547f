//! Tests the operator's part in backups to a bucket. No pod runs, so no bucket is contacted.

use kube::core::cel::validate_cel;
use serde_json::{Value, json};

use super::{ask_to_delete_file, make_old, with_completed_backup};
use crate::support::world::{BACKUPS, CLAIMS, CLUSTERS, PODS, World};
use crate::support::{backup, cluster_with, merge};

const TEST_POD: &str = "sample-bucket";

fn s3() -> Value {
    json!({
        "bucket": "backups",
        "prefix": "/bk/a/",
        "endpoint": "http://127.0.0.1:9000",
        "credentialsSecretRef": { "name": "s3" },
    })
}

/// A spec with the bucket, and `change` merged into that.
pub(super) fn spec(change: Value) -> Value {
    let mut s3 = s3();
    merge(&mut s3, change);
    json!({
        "backup": { "storage": { "pvc": null, "s3": s3 } },
        "metadata": { "labels": { "team": "a" }, "annotations": { "mesh": "off" } },
    })
}

#[test]
fn the_crd_names_mistakes_in_a_bucket() {
    const TIME: &str = "2027-01-05T14:02:00Z";
    let archive = |archive: Value| {
        let mut all = spec(json!({}));
        all["backup"]["archive"] = archive;
        all
    };
    let encrypted = |recipient: &str, compression: &str| {
        let keys = json!({ "identitySecretRef": { "name": "k" }, "recipients": [recipient] });
        json!({ "backup": { "encryption": keys, "compression": compression } })
    };
    let point = |point: Value| {
        let mut all = spec(json!({}));
        all["bootstrap"]["restore"]["archive"] = point;
        all
    };
    for valid in [
        archive(json!({ "keep": "2w", "baseEvery": "1h30m" })),
        encrypted("age1x", "Zstd"),
        point(json!({ "time": TIME })),
        point(json!({ "ifExists": true })),
    ] {
        validate_cel(&cluster_with(valid)).unwrap();
    }
    for (change, fragment) in [
        (spec(json!({ "bucket": "s3://backups" })), "without s3://"),
        (
            spec(json!({ "endpoint": "127.0.0.1:9000" })),
            "https:// URL",
        ),
        (
            spec(json!({ "credentialsSecretRef": null })),
            "serviceAccountName",
        ),
        (
            spec(json!({ "proxy": { "url": "http://me:secret@proxy:3128" } })),
            "belong in credentialsSecretRef",
        ),
        (
            spec(json!({ "serverSideEncryption": "kms" })),
            "aws:kms:dsse",
        ),
        (
            json!({ "backup": { "storage": { "s3": s3() } } }),
            "one of pvc, s3, gcs and azure",
        ),
        (
            json!({ "bootstrap": { "restore": { "s3": s3() } } }),
            "and key must be set together",
        ),
        (
            json!({ "bootstrap": { "restore": {} } }),
            "one of backupRef, s3, gcs, azure and archive",
        ),
        (
            json!({ "backup": { "archive": {} } }),
            "must name a bucket when storage is a claim",
        ),
        (archive(json!({ "keep": "7" })), "with a unit"),
        (
            archive(json!({ "storage": {} })),
            "one of s3, gcs and azure",
        ),
        (encrypted("age1x", "None"), "must not be None"),
        (encrypted("AGE-SECRET-KEY-1", "Zstd"), "must be public keys"),
        (point(json!({ "time": "10m-ago" })), "a time with its zone"),
        (
            point(json!({ "time": TIME, "revision": 5 })),
            "not set both",
        ),
        (
            point(json!({ "time": TIME, "ifExists": true })),
            "newest point",
        ),
    ] {
        let error = validate_cel(&cluster_with(change)).unwrap_err().to_string();
        assert!(error.contains(fragment), "{error}");
    }
}

#[tokio::test]
async fn backups_go_to_google_cloud_storage_and_to_azure() {
    let gcs = json!({ "bucket": "b", "credentialsSecretRef": { "name": "key" } });
    let azure = json!({ "account": "me", "container": "b", "serviceAccountName": "uploader" });
    for (kind, section, uri, sign_of_access) in [
        ("gcs", gcs, "gs://b/default/", "GOOGLE_SERVICE_ACCOUNT_KEY"),
        ("azure", azure, "az://b/default/", "azure.workload.identity"),
    ] {
        let change = json!({ "backup": { "storage": { "pvc": null, kind: section } } });
        validate_cel(&cluster_with(change.clone())).unwrap();
        let world = with_completed_backup(change).await;
        let artifact = world.kube.get(BACKUPS, "b").unwrap()["status"]["artifact"].take();
        assert!(artifact["uri"].as_str().unwrap().starts_with(uri));
        assert_eq!(artifact[kind], section);
        ask_to_delete_file(&world, "b");
        world.kube.delete(BACKUPS, "b");
        world.settle_backup("b").await;
        let key = world.flag("b-remove", &format!("--{kind}-key"));
        assert_eq!(artifact["key"], key.unwrap());
        for pod in [TEST_POD, "b-remove"] {
            assert!(world.pod(pod).to_string().contains(sign_of_access), "{pod}");
        }
    }
}

#[tokio::test]
async fn a_bucket_is_tested_until_it_passes_and_again_when_its_settings_change() {
    let world = World::running(spec(json!({}))).await;
    assert_eq!(world.kube.names(CLAIMS), ["data-sample-0"]);
    world.container_ends(TEST_POD, 1, "cannot delete: AccessDenied");
    make_old(&world, TEST_POD);
    world.settle().await;
    assert_eq!(
        world.status_and_reason("BackupReady"),
        "False BucketCheckFailed"
    );
    assert!(world.message().contains("cannot delete"));
    world.assert_up_to_date();

    world.container_ends(TEST_POD, 0, "");
    world.settle().await;
    assert_eq!(
        world.status_and_reason("BackupReady"),
        "Unknown WaitingForFirstBackup"
    );
    assert_eq!(world.kube.names(PODS), ["sample-0"]);

    world.edit(spec(json!({ "bucket": "other" })));
    world.settle().await;
    world.image_is_missing(TEST_POD);
    make_old(&world, TEST_POD);
    world.settle().await;
    assert!(world.message().contains("no such image"));

    world.edit(json!({ "backup": null }));
    world.settle().await;
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
}

#[tokio::test]
async fn the_bucket_test_gets_the_proxys_secret_and_its_report_of_versioning_is_recorded() {
    let proxy = json!({ "url": "http://proxy:3128", "credentialsSecretRef": { "name": "proxy" } });
    let world = World::running(spec(json!({ "proxy": proxy }))).await;
    let secret = &world.pod(TEST_POD)["spec"]["volumes"][0]["projected"]["sources"][1]["secret"];
    assert_eq!(secret["name"], "proxy");
    assert_eq!(secret["items"][1]["key"], "PROXY_PASSWORD");
    world.container_ends(TEST_POD, 0, ballast_operator::agent::VERSIONED);
    world.settle().await;
    assert_eq!(world.cluster()["status"]["bucketCheck"]["versioned"], true);
}

#[tokio::test]
async fn an_object_is_removed_with_the_current_secret_or_else_the_recorded_one() {
    for (bucket, secret) in [
        (Some("backups"), "new"),
        (Some("other"), "s3"),
        (None, "s3"),
    ] {
        let world = with_completed_backup(spec(json!({}))).await;
        let artifact = &world.kube.get(BACKUPS, "b").unwrap()["status"]["artifact"];
        assert!(
            artifact["uri"]
                .as_str()
                .unwrap()
                .starts_with("s3://backups/bk/a/default/sample/")
        );
        let change = json!({ "bucket": bucket, "credentialsSecretRef": { "name": "new" } });
        match bucket {
            Some(_) => world.edit(spec(change)),
            None => world.kube.force_delete(CLUSTERS, "sample"),
        }
        ask_to_delete_file(&world, "b");
        world.kube.delete(BACKUPS, "b");
        world.settle_backup("b").await;
        let pod = world.pod("b-remove");
        assert_eq!(artifact["key"], world.flag("b-remove", "--s3-key").unwrap());
        assert_eq!(
            pod["spec"]["volumes"][1]["projected"]["sources"][0]["secret"]["name"],
            secret
        );
        assert_eq!(pod["metadata"]["labels"]["team"], "a");
        assert_eq!(pod["metadata"]["annotations"]["mesh"], "off");
        world.container_ends("b-remove", 0, "");
        world.settle_backup("b").await;
        assert!(world.kube.names(BACKUPS).is_empty());
    }
}

/// Reported in etcd#16028.
#[tokio::test]
async fn a_restore_from_an_object_bumps_the_revision_and_founds_a_new_cluster() {
    let (world, pod) = (World::new(), "sample-restore");
    world.apply(json!({ "bootstrap": { "restore": { "s3": s3(), "key": "bk/a/b.db" } } }));
    world.settle().await;
    assert_eq!(world.flag(pod, "--s3-key").unwrap(), "bk/a/b.db");
    assert_eq!(world.flag(pod, "--bump-revision").unwrap(), "1000000000");
    assert!(world.pod(pod).to_string().contains("--mark-compacted"));
    let token = world.flag(pod, "--initial-cluster-token").unwrap();
    assert!(token.ends_with(world.cluster()["metadata"]["uid"].as_str().unwrap()));
    world.container_ends(pod, 0, "42");
    world.settle().await;
    world.kubelet_starts();
    world.settle().await;
    let restore = &world.cluster()["status"]["restore"];
    assert_eq!(restore["backupName"], "s3://backups/bk/a/b.db");
    assert_eq!(restore["backupRevision"], 42);
}

/// Reported in k3s#8182 and rke2#6115.
#[tokio::test]
async fn retention_spares_other_stores_of_the_bucket_and_on_demand_backups() {
    let world = World::running(spec(json!({}))).await;
    let uid = world.cluster()["metadata"]["uid"].take();
    for (prefix, uid) in [("a", uid.as_str().unwrap()), ("ab", "other")] {
        for n in 0..=5 {
            let mut object = json!(backup(&format!("{prefix}-{n}"), uid, Some(true)));
            let key = format!("bk/{prefix}/{prefix}-{n}-backup-u.db");
            let artifact = json!({ "uri": format!("s3://backups/{key}"), "s3": s3(), "key": key });
            let labels = json!({ "ballast.dev/scheduled": (n > 0).then_some("true") });
            merge(
                &mut object,
                json!({
                    "metadata": { "labels": labels, "finalizers": ["ballast.dev/backup"] },
                    "status": { "location": null, "artifact": artifact },
                }),
            );
            world.kube.put(BACKUPS, object);
        }
    }
    world.settle().await;
    for name in world.kube.names(BACKUPS) {
        world.settle_backup(&name).await;
    }
    let removers = world
        .kube
        .names(PODS)
        .into_iter()
        .filter(|pod| pod.ends_with("-remove"));
    let keys: Vec<_> = removers
        .filter_map(|pod| world.flag(&pod, "--s3-key"))
        .collect();
    assert_eq!(keys, [1, 2, 3].map(|n| format!("bk/a/a-{n}-backup-u.db")));
}

#[tokio::test]
async fn a_restore_has_as_much_room_as_a_backup() {
    let world = World::new();
    world.apply(json!({
        "resources": { "limits": { "ephemeral-storage": "256Mi" } },
        "backup": { "resources": { "limits": { "ephemeral-storage": "8Gi" } } },
        "bootstrap": { "restore": { "s3": s3(), "key": "b.db" } },
    }));
    world.settle().await;
    let container = &world.pod("sample-restore")["spec"]["containers"][0];
    assert_eq!(container["resources"]["limits"]["ephemeral-storage"], "8Gi");
}
