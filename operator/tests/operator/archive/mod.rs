//! Tests the operator's part in a store's archive. No pod runs, so no bucket is contacted.

mod restore;
mod status;

use ballast_archive::report::{Outcome, Proof, Role, State};
use ballast_operator::clock;
use jiff::Timestamp;
use serde_json::{Value, json};

use crate::support::merge;
use crate::support::world::{BACKUPS, CLUSTERS, PODS, World};

pub(crate) const POD: &str = "sample-archive";
pub(crate) const URI: &str = "s3://backups/all/default/sample/uid/archive";

pub(crate) fn bucket() -> Value {
    json!({
        "bucket": "backups",
        "prefix": "all",
        "endpoint": "http://s3.test",
        "credentialsSecretRef": { "name": "s3" },
    })
}

/// A spec with an archive in a bucket and backups on a claim, and `change` merged into `backup`.
pub(crate) fn spec(change: Value) -> Value {
    let mut backup = json!({
        "storage": { "pvc": { "size": "2Gi" } },
        "archive": { "storage": { "s3": bucket() } },
    });
    merge(&mut backup, change);
    json!({ "backup": backup })
}

pub(crate) fn ago(seconds: i64) -> Timestamp {
    Timestamp::from_second(clock::now().0.as_second() - seconds).unwrap()
}

pub(crate) fn proof(outcome: Outcome, time: Timestamp) -> Proof {
    Proof {
        time,
        outcome,
        revision: 5,
        hash: Some(1),
        witness: Some("2".to_owned()),
        keys: None,
        restore_seconds: 2.5,
        message: (outcome != Outcome::Passed).then(|| "the cause".to_owned()),
    }
}

/// The state of an archiver whose archive is current, and was proved ten minutes ago.
pub(crate) fn current() -> State {
    State {
        uri: URI.to_owned(),
        role: Role::Active,
        healthy: true,
        timeline: Some("first".to_owned()),
        restorable_from: Some(ago(900)),
        restorable_to: Some(ago(3)),
        lag_seconds: Some(3.2),
        last_proof: Some(proof(Outcome::Passed, ago(600))),
        last_passed_proof: Some(ago(600)),
        ..State::default()
    }
}

/// A store of one member in plain text, which converges in a fraction of the time of three.
pub(crate) async fn single(mut spec: Value) -> World {
    merge(
        &mut spec,
        json!({ "replicas": 1, "tls": { "mode": "Disabled" } }),
    );
    World::replicated(spec).await
}

/// Such a store, whose archiver reports `current`.
pub(crate) async fn archiving(change: Value) -> World {
    let world = single(spec(change)).await;
    report(&world, current()).await;
    world
}

pub(crate) async fn report(world: &World, state: State) {
    world.store.state().archiver = Some(state);
    world.converge().await;
}

fn uid(world: &World, pod: &str) -> Value {
    world.pod(pod)["metadata"]["uid"].take()
}

#[tokio::test]
async fn the_archiver_writes_to_the_stores_own_folder_and_is_no_member() {
    let world = World::replicated(spec(json!({}))).await;
    world.assert_up_to_date();
    let (cluster, pod) = (world.cluster(), world.pod(POD));
    let store_uid = cluster["metadata"]["uid"].as_str().unwrap();
    assert_eq!(
        world.flag(POD, "--to").unwrap(),
        format!("s3://backups/all/default/sample/{store_uid}/archive")
    );
    assert_eq!(
        pod["spec"]["volumes"][2]["secret"]["secretName"],
        "sample-backup-tls"
    );
    assert_eq!(cluster["status"]["members"].as_array().unwrap().len(), 3);
    assert_eq!(cluster["status"]["replicas"], 3);
    let labels = &pod["metadata"]["labels"];
    assert!(
        labels["app.kubernetes.io/instance"].is_null() && labels["ballast.dev/serving"].is_null()
    );
}

#[tokio::test]
async fn the_note_has_the_size_of_the_store_and_none_of_its_options() {
    let mut spec = spec(json!({}));
    merge(&mut spec, json!({ "options": { "auth-token": "hunter2" } }));
    let world = World::running(spec).await;
    let note = world.flag(POD, "--note").unwrap();
    assert!(!note.contains("hunter2"), "{note}");
    let note: Value = serde_json::from_str(&note).unwrap();
    assert_eq!(note["spec"]["storage"]["size"], "4Gi");
}

#[tokio::test]
async fn new_settings_replace_the_archiver_and_restart_no_member() {
    let world = single(json!({})).await;
    let member = uid(&world, "sample-0");
    let mut seen = Vec::new();
    for (change, flag, value) in [
        (json!({}), "--interval", "5s"),
        (
            json!({ "archive": { "keep": "2 days" } }),
            "--keep",
            "172800s",
        ),
        (
            json!({ "archive": { "intervalSeconds": 0 } }),
            "--interval",
            "off",
        ),
        (
            json!({ "encryption": { "identitySecretRef": { "name": "key" } } }),
            "--identity",
            "/etc/ballast/age/identity",
        ),
    ] {
        world.edit(spec(change));
        world.converge().await;
        assert_eq!(world.flag(POD, flag).unwrap(), value);
        assert!(!seen.contains(&uid(&world, POD)));
        seen.push(uid(&world, POD));
    }
    world.edit(json!({ "backup": { "archive": null } }));
    world.converge().await;
    assert!(world.kube.get(PODS, POD).is_none());
    assert!(world.cluster()["status"]["archive"].is_null());
    assert!(world.condition("Archiving").is_null() && world.condition("BackupVerified").is_null());
    assert_eq!(uid(&world, "sample-0"), member);
}

#[tokio::test]
async fn retention_that_the_spec_omits_is_left_to_the_archives_record() {
    let world = archiving(json!({ "archive": { "keep": "30d", "keepDaily": 90 } })).await;
    let flags = || ["--keep", "--keep-daily", "--keep-weekly"].map(|flag| world.flag(POD, flag));
    assert_eq!(flags(), [Some("2592000s".into()), Some("90".into()), None]);

    world.edit(json!({ "backup": { "archive": { "keep": null, "keepDaily": null } } }));
    world.converge().await;
    assert_eq!(flags(), [None, None, None]);

    // To write a default is a decision, and reaches the archiver.
    world.edit(spec(json!({ "archive": { "keep": "7d", "keepDaily": 0 } })));
    world.converge().await;
    assert_eq!(flags(), [Some("604800s".into()), Some("0".into()), None]);
}

#[tokio::test]
async fn a_typo_in_keep_is_reported_and_lets_retention_delete_nothing() {
    let world = World::running(spec(json!({ "archive": { "keep": "7 fortnights" } }))).await;
    assert_eq!(world.status_and_reason("Degraded"), "True InvalidSpec");
    assert!(world.message().contains("backup.archive.keep"));
    assert_eq!(world.flag(POD, "--keep").unwrap(), "315360000s");
}

#[tokio::test]
async fn the_archiver_gets_a_new_image_after_the_member_and_its_archive_replaces_the_backup() {
    let world = archiving(json!({})).await;
    let image =
        |pod: &str| Some(world.kube.get(PODS, pod)?["spec"]["containers"][0]["image"].take());
    let new = Some(json!("ballast:0.7.1"));
    world.edit(json!({ "version": "0.7.1" }));
    world
        .converge_checking(|| {
            assert!(image(POD) != new || image("sample-0") == new);
        })
        .await;
    assert_eq!(image(POD), new);
    assert!(world.kube.names(BACKUPS).is_empty());
}

#[tokio::test]
async fn an_old_or_disproved_archive_does_not_replace_the_backup_before_an_upgrade() {
    let old = State {
        healthy: false,
        restorable_to: Some(ago(4000)),
        ..current()
    };
    let disproved = State {
        last_proof: Some(proof(Outcome::Failed, ago(10))),
        ..current()
    };
    for state in [old, disproved] {
        let world = single(spec(json!({}))).await;
        report(&world, state).await;
        world.edit(json!({ "version": "0.7.1" }));
        world.converge().await;
        assert_eq!(
            world.status_and_reason("Progressing"),
            "True WaitingForBackup"
        );
    }
}

#[tokio::test]
async fn the_archiver_stops_after_the_last_member_of_a_hibernating_store_and_wakes_with_it() {
    let world = archiving(json!({})).await;
    world.edit(json!({ "replicas": 0 }));
    world
        .converge_checking(|| {
            let pods = world.kube.names(PODS);
            assert!(
                pods.is_empty() || pods.contains(&POD.to_owned()),
                "{pods:?}"
            );
        })
        .await;
    assert!(world.kube.names(PODS).is_empty());
    assert_eq!(world.status_and_reason("Archiving"), "Unknown Hibernated");
    assert_eq!(world.cluster()["status"]["archive"]["uri"], URI);
    let metrics = world.ctx.metrics.render();
    assert!(
        !metrics.contains("cluster_archiving{")
            && !metrics.contains("proof_deadline_timestamp_seconds{")
    );
    world.edit(json!({ "replicas": 1 }));
    world.converge().await;
    assert_eq!(world.status_and_reason("Archiving"), "True ArchiveCurrent");
}

#[tokio::test]
async fn an_evicted_archiver_is_replaced_and_so_is_one_on_a_lost_node() {
    let world = archiving(json!({})).await;
    let first = uid(&world, POD);
    let evicted = json!({ "status": { "phase": "Failed", "message": "Usage of EmptyDir" } });
    world.kube.change(PODS, POD, evicted);
    world.converge().await;
    let second = uid(&world, POD);
    assert_ne!(second, first);
    world.mark_terminating(PODS, POD);
    world.converge().await;
    assert_ne!(uid(&world, POD), second);
}

#[tokio::test]
async fn another_owners_pod_of_that_name_is_reported_and_left_alone() {
    let world = World::running(json!({})).await;
    world.kube.put(PODS, json!({ "metadata": { "name": POD } }));
    world.edit(spec(json!({})));
    world.settle().await;
    assert_eq!(world.status_and_reason("Degraded"), "True NameTaken");
    assert!(world.pod(POD)["spec"].is_null());
}

#[tokio::test]
async fn deleting_the_store_stops_the_archiver_and_starts_no_pod() {
    let world = archiving(json!({})).await;
    world.kube.delete(CLUSTERS, "sample");
    world.kube.writes();
    for _ in 0..3 {
        world.pass().await.unwrap();
    }
    let writes = world.kube.writes();
    let creates_object = |write: &String| write.starts_with("POST") && !write.contains("/events");
    assert!(!writes.iter().any(creates_object), "{writes:?}");
    assert!(world.kube.names(PODS).is_empty() && world.kube.names(CLUSTERS).is_empty());
}
