//! Tests which claim, bucket and Secrets a backup's pods get after its store's spec has changed.
//!
//! The scenario `changed-store` restores such backups on a real cluster.

use serde_json::{Value, json};

use super::bucket::spec;
use super::{proofs, with_completed_backup};
use crate::support::world::PODS;

fn key(secret: &str) -> Value {
    json!({ "backup": { "encryption": { "identitySecretRef": { "name": secret } } } })
}

#[tokio::test]
async fn a_backup_is_tested_and_restored_where_it_was_written() {
    let bucket = || spec(json!({}));
    let renamed = json!({ "credentialsSecretRef": { "name": "renamed" } });
    let moved = json!({ "bucket": "other", "credentialsSecretRef": { "name": "other" } });
    let claim = json!({ "backup": { "storage": { "pvc": { "size": null, "claimName": "c" } } } });
    for (before, after, needed) in [
        (json!({}), claim, &["sample-backup"][..]),
        (json!({}), bucket(), &["sample-backup"]),
        (json!({}), json!({ "backup": null }), &["sample-backup"]),
        (bucket(), spec(json!({ "prefix": "new" })), &["-key=bk/a/"]),
        (bucket(), spec(renamed), &["renamed"]),
        (bucket(), spec(moved), &[r#"\"bucket\":\"backups\""#]),
        (key("old-key"), key("new-key"), &["old-key", "new-key"]),
    ] {
        let world = with_completed_backup(before).await;
        world.edit(after);
        let assert_has_all = |name| {
            let pod = json!(world.kube.get(PODS, name))["spec"].to_string();
            assert!(
                needed.iter().all(|text| pod.contains(text)),
                "{name} lacks {needed:?}: {pod}; {}",
                world.message()
            );
        };

        proofs::ask(&world, "1").await;
        assert_has_all("b-run");
        proofs::answer(&world, "b", "Passed").await;

        world
            .ask_for(json!({ "source": { "backupRef": { "name": "b" } } }))
            .await;
        assert_has_all("sample-fill");
    }
}

#[tokio::test]
async fn a_former_bucket_that_refuses_a_restore_is_named_while_the_store_serves() {
    let world = with_completed_backup(spec(json!({}))).await;
    world.edit(spec(json!({ "bucket": "other" })));
    world
        .ask_for(json!({ "source": { "backupRef": { "name": "b" } } }))
        .await;
    world
        .job_ends("sample-fill", Some((1, "AccessDenied")), None)
        .await;

    let message = world.request()["message"].to_string();
    assert!(message.contains("--from s3://backups/bk/a/"), "{message}");
    assert!(message.contains("--credentials-secret"), "{message}");
    assert_eq!(world.status_and_reason("Ready"), "True StoreReady");
}
