//! Tests the status, the conditions and the metrics of archives and proofs.

use ballast_archive::report::{Gap, Outcome, Role, State};
use serde_json::{Value, json};

use super::{POD, URI, ago, archiving, current, proof, report, single, spec};
use crate::support::backup;
use crate::support::world::{BACKUPS, PODS, World};

fn gauge(world: &World, name: &str) -> Option<i64> {
    let series = format!("ballast_operator_cluster_{name}{{");
    let metrics = world.ctx.metrics.render();
    let line = metrics.lines().find(|line| line.starts_with(&series))?;
    line.rsplit(' ').next()?.parse().ok()
}

fn recorded(world: &World) -> Value {
    world.cluster()["status"]["archive"].take()
}

#[tokio::test]
async fn the_newest_point_is_written_every_five_minutes_and_the_lag_is_a_metric() {
    let world = single(spec(json!({}))).await;
    let (start, state) = (ago(400), current());
    let after = |seconds: u64| State {
        restorable_to: Some(start + std::time::Duration::from_secs(seconds)),
        ..state.clone()
    };
    report(&world, after(0)).await;
    assert_eq!(recorded(&world)["restorableTo"], json!(start));
    assert_eq!(recorded(&world)["lastProof"]["restoreSeconds"], 3);

    world.store.state().archiver = Some(after(299));
    world.kube.writes();
    world.pass().await.unwrap();
    assert_eq!(world.kube.writes(), [""; 0]);
    assert_eq!(gauge(&world, "archive_lag_seconds"), Some(4));
    assert_eq!(gauge(&world, "archiving"), Some(1));

    report(&world, after(300)).await;
    assert_eq!(
        recorded(&world)["restorableTo"],
        json!(after(300).restorable_to)
    );
    let stopped = State {
        healthy: false,
        ..after(310)
    };
    report(&world, stopped).await;
    assert_eq!(
        recorded(&world)["restorableTo"],
        json!(after(310).restorable_to)
    );
}

#[tokio::test]
async fn a_restarted_archiver_erases_nothing_and_another_archive_inherits_nothing() {
    let world = archiving(json!({})).await;
    let gaps = (0..12).map(|n| Gap {
        from: ago(800 - 10 * n),
        to: ago(795 - 10 * n),
    });
    let state = State {
        gaps: gaps.collect(),
        ..current()
    };
    report(&world, state.clone()).await;
    let before = recorded(&world);
    assert_eq!(before["gaps"], json!(state.gaps[2..]));
    assert_eq!(gauge(&world, "archive_gaps"), Some(12));
    for (uri, expected) in [
        (URI, before),
        ("s3://other", json!({ "uri": "s3://other" })),
    ] {
        let starting = State {
            uri: uri.to_owned(),
            ..State::default()
        };
        report(&world, starting).await;
        assert_eq!(recorded(&world), expected);
    }
}

#[tokio::test]
async fn archiving_names_each_cause_and_the_store_stays_ready() {
    let world = archiving(json!({})).await;
    let unhealthy = |role, problem: Option<&str>| State {
        role,
        healthy: false,
        problem: problem.map(str::to_owned),
        ..current()
    };
    for (state, expected, fragment) in [
        (
            unhealthy(Role::Starting, None),
            "Unknown ArchiverStarting",
            "starting",
        ),
        (unhealthy(Role::Waiting, None), "False ArchiveInUse", URI),
        (
            unhealthy(Role::Active, None),
            "False ArchiveBehind",
            "not recent",
        ),
        (
            unhealthy(Role::Active, Some("AccessDenied")),
            "False ArchiveBehind",
            "AccessDenied; see `kubectl logs sample-archive -n default`",
        ),
    ] {
        report(&world, state).await;
        assert_eq!(world.status_and_reason("Archiving"), expected);
        let message = world.condition("Archiving")["message"].to_string();
        assert!(message.contains(fragment), "{message}");
        assert_eq!(gauge(&world, "archiving"), Some(0));
        world.assert_up_to_date();
    }
    assert_eq!(
        world.cluster()["status"]["columns"]["status"],
        "ready, but not archiving"
    );
    assert!(world.event_reasons().contains(&"ArchiveBehind".to_owned()));

    world.store.state().archiver = None;
    let running = json!({ "running": { "startedAt": ago(60) } });
    let started = json!([{ "name": "archive", "started": true, "state": running }]);
    let change = json!({ "status": { "containerStatuses": started } });
    world.kube.change(PODS, POD, change);
    world.converge().await;
    assert_eq!(
        world.status_and_reason("Archiving"),
        "Unknown ArchiverUnreachable"
    );

    world.container_ends(POD, 1, "the identity has no key");
    world.converge().await;
    assert_eq!(
        world.status_and_reason("Archiving"),
        "False ArchiverFailing"
    );
    assert!(world.message().contains("the identity has no key"));
}

#[tokio::test]
async fn an_archiver_without_its_key_names_the_secret() {
    let encryption = json!({ "identitySecretRef": { "name": "backup-key" } });
    let world = archiving(json!({ "encryption": encryption })).await;
    world.store.state().archiver = None;

    for (why, expected) in [
        (
            "No such file or directory (os error 2)",
            "Secret backup-key does not exist",
        ),
        (
            "it has no key",
            "Secret backup-key is unusable: it has no key",
        ),
    ] {
        let log = format!("Error: cannot use the key file /etc/ballast/age/identity: {why}");
        world.container_ends(POD, 1, &log);
        world.converge().await;
        let message = world.condition("Archiving")["message"].to_string();
        assert!(
            message.contains(expected) && !message.contains("/etc/"),
            "{message}"
        );
    }
}

#[tokio::test]
async fn backup_verified_follows_the_proofs_of_the_archive() {
    let world = archiving(json!({ "archive": { "baseEvery": "1h" } })).await;
    for (newest, passed, oldest, expected) in [
        (None, None, 60, "Unknown WaitingForFirstProof"),
        (None, None, 7300, "False ProofOverdue"),
        (Some(Outcome::Passed), Some(7100), 9000, "True ProofPassed"),
        (
            Some(Outcome::Passed),
            Some(7300),
            9000,
            "False ProofOverdue",
        ),
        (
            Some(Outcome::CouldNotRun),
            Some(3700),
            9000,
            "Unknown ProofCouldNotRun",
        ),
        (
            Some(Outcome::CouldNotRun),
            Some(7300),
            9000,
            "False ProofOverdue",
        ),
        (Some(Outcome::Failed), Some(3700), 9000, "False ProofFailed"),
    ] {
        let state = State {
            // Another archive, so that nothing of the previous row is kept.
            uri: format!("{URI}/{expected}/{oldest}"),
            restorable_from: Some(ago(oldest)),
            last_proof: newest.map(|outcome| proof(outcome, ago(10))),
            last_passed_proof: passed.map(ago),
            ..current()
        };
        let since = state.last_passed_proof.or(state.restorable_from).unwrap();
        report(&world, state).await;
        assert_eq!(world.status_and_reason("BackupVerified"), expected);
        let failed = newest == Some(Outcome::Failed);
        assert_eq!(gauge(&world, "proof_failed"), Some(failed.into()));
        let deadline = gauge(&world, "proof_deadline_timestamp_seconds");
        assert_eq!(deadline, Some(since.as_second() + 7200));
    }
    assert!(
        world
            .message()
            .contains("the proof of the archive failed: the cause")
    );
}

#[tokio::test]
async fn backup_verified_is_the_worse_of_the_archive_and_the_backups() {
    let world = archiving(json!({ "verify": { "schedule": "@every 1h" } })).await;
    assert_eq!(
        world.status_and_reason("BackupVerified"),
        "Unknown WaitingForFirstProof"
    );
    let uid = world.cluster()["metadata"]["uid"].take();
    for (outcome, age, expected) in [
        ("Passed", 60, "True ProofPassed"),
        ("Passed", 4 * 3600, "False ProofOverdue"),
        ("Failed", 60, "False ProofFailed"),
    ] {
        let mut object = json!(backup("b", uid.as_str().unwrap(), Some(true)));
        object["status"]["verified"] =
            json!({ "time": ago(age), "outcome": outcome, "durationSeconds": 9 });
        world.kube.put(BACKUPS, object);
        world.converge().await;
        assert_eq!(world.status_and_reason("BackupVerified"), expected);
        let message = world.condition("BackupVerified")["message"].to_string();
        assert!(message.contains("backup b"), "{message}");
    }
}

#[tokio::test]
async fn a_store_without_the_new_fields_has_no_new_status_and_no_new_series() {
    let world = World::running(json!({})).await;
    let status = world.cluster()["status"].to_string();
    assert!(
        !status.contains("rchiv") && !status.contains("Verified"),
        "{status}"
    );
    let metrics = world.ctx.metrics.render();
    assert!(
        !metrics.contains("archiv") && !metrics.contains("proof"),
        "{metrics}"
    );
}
