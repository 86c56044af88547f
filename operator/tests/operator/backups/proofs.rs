//! Tests the operator's part in encrypted backups, and when and how it proves a backup.

use ballast_operator::clock;
use ballast_operator::cluster::plan::expired_backups;
use ballast_operator::crd::{BackupProof, ProofOutcome};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::{ask_to_delete_file, complete, with_completed_backup, with_running_backup};
use crate::support::world::{BACKUPS, CLUSTERS, PODS, World};
use crate::support::{NOW, UID, backup, desired_with, healthy};

const LONG_AGO: &str = "2026-03-01T00:00:00Z";

fn status(world: &World, name: &str) -> Value {
    world.kube.get(BACKUPS, name).unwrap()["status"].take()
}

async fn change(world: &World, name: &str, change: Value) {
    world.kube.change(BACKUPS, name, change);
    world.settle_backup(name).await;
}

pub(super) async fn ask(world: &World, request: &str) {
    let annotations = json!({ "annotations": { "ballast.dev/verify": request } });
    change(world, "b", json!({ "metadata": annotations })).await;
}

fn is_proving(world: &World, name: &str) -> bool {
    let pod = world.kube.get(PODS, &format!("{name}-run"));
    pod.is_some_and(|pod| pod["spec"]["containers"][0]["name"] == "verify")
}

/// Ends the proof's pod with this outcome.
pub(super) async fn answer(world: &World, name: &str, outcome: &str) {
    assert!(is_proving(world, name), "{}", status(world, name));
    let report =
        json!({ "time": LONG_AGO, "outcome": outcome, "durationSeconds": 9, "message": "why" });
    world.container_ends(&format!("{name}-run"), 0, &report.to_string());
    world.settle_backup(name).await;
}

#[tokio::test]
async fn an_encrypted_backup_is_written_proved_and_removed_with_the_keys_it_began_with() {
    let keys = json!({ "identitySecretRef": { "name": "backup-key" } });
    let spec = json!({ "backup": { "encryption": keys, "verify": { "scratchSize": "3Gi" } } });
    let world = with_running_backup(spec).await;
    let file = world.flag("b-run", "--file").unwrap();
    assert!(file.ends_with(".db.zst.age"), "{file}");
    assert!(world.pod("b-run").to_string().contains("--encrypt"));
    world.edit(json!({ "backup": { "encryption": null } }));
    let report = r#"{"revision":9,"totalKeys":7,"sizeBytes":5,"sha256":"aa","witness":"ab:7:3"}"#;
    world.container_ends("b-run", 0, report);
    world.settle_backup("b").await;

    for (flag, value) in [
        ("--snapshot", &*file),
        ("--sha256", "aa"),
        ("--witness", "ab:7:3"),
        ("--identity-secret", "backup-key"),
    ] {
        assert_eq!(world.flag("b-run", flag).unwrap(), value);
    }
    assert!(
        world
            .pod("b-run")
            .to_string()
            .contains(r#""sizeLimit":"3Gi""#)
    );
    answer(&world, "b", "Passed").await;
    assert_eq!(status(&world, "b")["verified"]["durationSeconds"], 9);
    assert_eq!(world.kube.names(PODS), ["sample-0"]);

    ask_to_delete_file(&world, "b");
    world.kube.delete(BACKUPS, "b");
    world.settle_backup("b").await;
    assert_eq!(world.flag("b-remove", "--file").unwrap(), file);
}

#[tokio::test]
async fn the_newest_backup_is_proved_on_schedule_and_at_once_after_a_failure() {
    let seldom = json!({ "backup": { "verify": { "schedule": "0 0 29 2 *" } } });
    let world = with_completed_backup(seldom).await;
    answer(&world, "b", "Passed").await;
    complete(&world, "c").await;
    assert!(!is_proving(&world, "c"));

    let old = json!({ "status": { "verified": { "time": "2020-01-01T00:00:00Z" } } });
    change(&world, "b", old).await;
    world.settle_backup("c").await;
    assert!(!is_proving(&world, "b"));
    answer(&world, "c", "Failed").await;
    world.settle().await;
    assert_eq!(world.cluster()["status"]["lastBackup"]["name"], "b");
    assert!(!is_proving(&world, "c"));

    complete(&world, "d").await;
    answer(&world, "d", "Passed").await;
    assert!(!is_proving(&world, "d"));
}

#[tokio::test]
async fn every_request_gets_an_answer_of_its_own() {
    let world = with_completed_backup(json!({})).await;
    let proof = || status(&world, "b")["verified"].take();
    assert!(!is_proving(&world, "b"));
    ask(&world, "1").await;
    ask(&world, "2").await;
    answer(&world, "b", "Passed").await;
    assert_eq!(proof()["request"], "1");

    world.image_is_missing("b-run");
    change(
        &world,
        "b",
        json!({ "status": { "verifyStartTime": LONG_AGO } }),
    )
    .await;
    assert_eq!(
        [&proof()["request"], &proof()["outcome"]],
        ["2", "CouldNotRun"]
    );
    assert!(proof().to_string().contains("no such image"));
    assert_eq!(world.kube.names(PODS), ["sample-0"]);

    ask(&world, "3").await;
    answer(&world, "b", "Failed").await;
    world.kube.force_delete(CLUSTERS, "sample");
    for request in ["4", "5"] {
        ask(&world, request).await;
        assert_eq!(
            [&proof()["request"], &proof()["outcome"]],
            [request, "Failed"]
        );
        assert_eq!(
            proof()["message"],
            "why; a later proof could not run: no active store of that name writes its backups \
             there"
        );
    }
}

#[test]
fn retention_keeps_the_newest_proved_backup_and_pauses_after_a_failed_proof() {
    use ProofOutcome::{CouldNotRun, Failed, Passed};
    for (verify, proofs, expired) in [
        (json!({}), [Some(Passed), Some(Passed), None], &["0"][..]),
        (json!({}), [None, Some(CouldNotRun), None], &["0", "1"]),
        (json!({}), [Some(Passed), Some(Failed), None], &[]),
        (json!({}), [None, Some(Failed), Some(Passed)], &["0", "1"]),
        (json!(null), [Some(Passed), Some(Failed), None], &["0", "1"]),
    ] {
        let spec = json!({ "backup": { "retention": { "count": 1 }, "verify": verify } });
        let mut view = healthy(&desired_with(spec));
        for (n, outcome) in (0..).zip(proofs) {
            let (mut one, time) = (backup(&n.to_string(), UID, Some(true)), NOW - 60 + n);
            let status = one.status.as_mut().unwrap();
            status.completion_time = Some(clock::at(time));
            status.verified = outcome
                .map(|outcome| BackupProof::stopped(clock::at(time), outcome, String::new()));
            view.backups.all.push(one);
        }
        let names: Vec<_> = expired_backups(&view)
            .iter()
            .map(|b| b.name_any())
            .collect();
        assert_eq!(names, expired, "{proofs:?}");
    }
}
