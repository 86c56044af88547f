//! Tests that a backup counts only while the operator has no evidence against it.

use ballast_operator::clock;
use ballast_operator::cluster::plan::expired_backups;
use ballast_operator::crd::{BackupProof, ProofOutcome};
use kube::ResourceExt;
use serde_json::{Value, json};

use super::{REPORT, complete, files, proofs, succeeded_condition, with_completed_backup};
use crate::support::world::{BACKUPS, CLAIMS, PODS, World};
use crate::support::{NOW, UID, backup, desired_with, healthy};

const CLAIM: &str = "sample-backup";

fn gauge(world: &World, name: &str) -> Option<i64> {
    let start = format!("ballast_operator_cluster_{name}{{");
    let metrics = world.ctx.metrics.render();
    let line = metrics.lines().find(|line| line.starts_with(&start))?;
    Some(line.rsplit(' ').next()?.parse().unwrap())
}

fn last_backup(world: &World) -> Value {
    world.cluster()["status"]["lastBackup"]["name"].take()
}

/// Deletes the claim, upon which the operator creates another.
async fn replace_claim(world: &World) {
    world.kube.force_delete(CLAIMS, CLAIM);
    world.settle().await;
}

#[tokio::test]
async fn a_backup_that_went_with_its_claim_is_reported_until_there_is_a_newer_one() {
    let world = with_completed_backup(json!({})).await;
    world.settle().await;

    // The store's pass does not wait for that of the backup.
    replace_claim(&world).await;
    assert_eq!(
        world.status_and_reason("BackupReady"),
        "Unknown CheckingFiles"
    );
    assert_eq!(last_backup(&world), Value::Null);

    world.settle_backup("b").await;
    files::answer(&world, 0, "missing").await;
    world.settle().await;
    assert_eq!(
        world.status_and_reason("BackupReady"),
        "False LastBackupFailed"
    );
    assert_eq!(gauge(&world, "backup_missing"), Some(1));

    complete(&world, "c").await;
    world.settle().await;
    assert_eq!(world.condition("BackupReady")["status"], "True");
    assert_eq!(gauge(&world, "backup_missing"), Some(0));
}

#[tokio::test]
async fn the_status_names_no_backup_whose_object_is_gone() {
    let world = with_completed_backup(json!({})).await;
    world.settle().await;
    assert_eq!(last_backup(&world), "b");

    world.kube.force_delete(BACKUPS, "b");
    world.settle().await;
    assert_eq!(last_backup(&world), Value::Null);
}

#[tokio::test]
async fn a_backup_counts_again_when_its_volume_comes_back_under_a_new_claim() {
    let world = with_completed_backup(json!({})).await;
    world.kube.force_delete(CLAIMS, CLAIM);
    world.settle_backup("b").await;
    assert!(succeeded_condition(&world, "b").contains("gone with its claim"));
    assert_eq!(world.kube.names(PODS), ["sample-0"]);

    world.settle().await;
    world.settle_backup("b").await;
    files::answer(&world, 0, "20512").await;
    world.settle().await;
    assert_eq!(last_backup(&world), "b");
}

#[tokio::test]
async fn a_check_without_an_answer_neither_confirms_nor_condemns_a_file() {
    let world = with_completed_backup(json!({})).await;
    replace_claim(&world).await;
    world.settle_backup("b").await;
    files::answer(&world, 1, "permission denied").await;

    world.settle().await;
    assert_eq!(
        world.status_and_reason("BackupReady"),
        "Unknown CheckingFiles"
    );
    assert_eq!(gauge(&world, "backup_missing"), Some(0));
}

#[tokio::test]
async fn a_backup_of_an_earlier_release_is_checked_only_if_its_claim_is_younger() {
    for (ended, is_checked) in [
        ("2026-02-01T00:00:00Z", true),
        ("2026-04-01T00:00:00Z", false),
    ] {
        let world = with_completed_backup(json!({})).await;
        let older = json!({ "status": { "claimUID": null, "completionTime": ended } });
        world.kube.change(BACKUPS, "b", older);
        world.settle_backup("b").await;
        assert_eq!(world.kube.get(PODS, "b-run").is_some(), is_checked);
    }
}

#[tokio::test]
async fn a_failed_restore_test_shows_without_a_schedule_until_there_is_a_newer_backup() {
    let world = with_completed_backup(json!({})).await;
    proofs::ask(&world, "1").await;
    proofs::answer(&world, "b", "CouldNotRun").await;
    world.settle().await;
    assert_eq!(last_backup(&world), "b");
    assert_eq!(gauge(&world, "proof_failed"), None);

    proofs::ask(&world, "2").await;
    proofs::answer(&world, "b", "Failed").await;
    world.settle().await;
    for condition in ["BackupReady", "BackupVerified"] {
        assert_eq!(world.status_and_reason(condition), "False ProofFailed");
    }
    assert_eq!(gauge(&world, "proof_failed"), Some(1));

    complete(&world, "c").await;
    world.settle().await;
    assert_eq!(world.condition("BackupVerified"), Value::Null);
    assert_eq!(gauge(&world, "proof_failed"), None);
}

#[tokio::test]
async fn an_upgrade_takes_another_backup_for_each_that_is_lost_or_damaged() {
    let world = with_completed_backup(json!({})).await;
    let member = || world.pod("sample-0")["metadata"]["uid"].take();
    let old_member = member();
    let finish_next = async |count: usize| {
        world.converge().await;
        assert_eq!(member(), old_member);
        let name = world.kube.names(BACKUPS).remove(count);
        let created = json!({ "metadata": { "creationTimestamp": clock::now() } });
        world.kube.change(BACKUPS, &name, created);
        world.settle_backup(&name).await;
        world.container_ends(&format!("{name}-run"), 0, REPORT);
        world.settle_backup(&name).await;
        name
    };

    world.kube.force_delete(CLAIMS, CLAIM);
    world.edit(json!({ "version": "0.7.0" }));
    let first = finish_next(1).await;

    let proof = json!({ "time": clock::now(), "outcome": "Failed" });
    world
        .kube
        .change(BACKUPS, &first, json!({ "status": { "verified": proof } }));
    assert_eq!(finish_next(2).await, format!("{first}-2"));

    world.kube.force_delete(CLAIMS, CLAIM);
    finish_next(3).await;
    world.converge().await;
    assert_ne!(member(), old_member);
}

#[tokio::test]
async fn a_schedule_that_has_never_succeeded_has_an_age() {
    const SINCE: &str = "without_backup_since_timestamp_seconds";
    let world = World::running(json!({})).await;
    assert_eq!(gauge(&world, SINCE), None);

    world.edit(json!({ "backup": { "schedule": "@daily", "suspend": true } }));
    world.settle().await;
    assert_eq!(gauge(&world, SINCE), Some(desired_with(json!({})).created));

    complete(&world, "b").await;
    world.settle().await;
    assert_eq!(gauge(&world, SINCE), None);
}

/// Tries all 1,024 ways in which five backups can be sound, missing, damaged or unconfirmed.
#[test]
fn retention_keeps_the_newest_sound_backups_whatever_has_become_of_the_others() {
    let mut view = healthy(&desired_with(json!({})));
    for fates in 0..1024 {
        let fate = |number: i64| (fates >> (2 * number)) & 3;
        view.backups.all.clear();
        for number in 0..5 {
            let mut one = backup(&number.to_string(), UID, Some(fate(number) != 1));
            let status = one.status.as_mut().unwrap();
            let damage = BackupProof::stopped(clock::at(NOW), ProofOutcome::Failed, String::new());
            status.completion_time = Some(clock::at(NOW - 60 + number));
            status.sha256 = Some("aa".to_owned());
            status.verified = (fate(number) == 2).then_some(damage);
            status.file_unconfirmed = fate(number) == 3;
            view.backups.all.push(one);
        }

        // The count is two, so the last two always stay.
        let sound: Vec<i64> = (0..5)
            .rev()
            .filter(|number| fate(*number) == 0)
            .take(2)
            .collect();
        let is_replaced = |number: &i64| !sound.contains(number) && Some(number) < sound.first();
        let wanted: Vec<i64> = (0..3).filter(is_replaced).collect();
        let expired: Vec<i64> = (expired_backups(&view).iter())
            .map(|backup| backup.name_any().parse().unwrap())
            .collect();
        assert_eq!(expired, wanted, "{fates:010b}");
    }
}

#[tokio::test]
async fn a_restore_needs_no_check_of_a_new_claim_and_its_failure_leads_to_a_restore_test() {
    let source = json!({ "source": { "backupRef": { "name": "b" } } });
    let world = with_completed_backup(json!({})).await;
    world.kube.force_delete(CLAIMS, CLAIM);
    world.settle_backup("b").await;
    world.settle().await;
    world.settle_backup("b").await;

    // The restore takes the claim from the check.
    world.ask_for(source).await;
    assert_eq!(world.kube.names(PODS), ["sample-0", "sample-fill"]);

    world
        .job_ends("sample-fill", Some((1, "wrong hash")), None)
        .await;
    world.settle_backup("b").await;
    proofs::answer(&world, "b", "Failed").await;
}
