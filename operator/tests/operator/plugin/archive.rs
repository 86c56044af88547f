//! Tests the commands that concern archives and proofs. The test plays the pods that they start.

use std::time::Duration;

use ballast_archive::report::{Listing, Outcome, State, Summary, TimelineSummary};
use serde_json::{Value, json};

use super::{assert_has, restored_spec, run};
use crate::archive::{POD, URI, ago, archiving, bucket, current, proof, report};
use crate::support::backup;
use crate::support::fake_kube::LOG_ANNOTATION;
use crate::support::world::{BACKUPS, PODS, RESTORES, World};

const ACCESS: &str = "--endpoint http://s3.test --credentials-secret s3 --image ballast:1";

/// Runs a command whose pod prints `log` and exits with `code`. Returns that pod too.
async fn with_pod(
    world: &World,
    line: &str,
    log: &str,
    code: i32,
) -> (Result<String, String>, Value) {
    let before = world.kube.names(PODS);
    let kubelet = async {
        loop {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let mut names = world.kube.names(PODS).into_iter();
            if let Some(name) = names.find(|name| !before.contains(name)) {
                let logged = json!({ "metadata": { "annotations": { LOG_ANNOTATION: log } } });
                world.kube.change(PODS, &name, logged);
                world.container_ends(&name, code, log);
                return world.pod(&name);
            }
        }
    };
    let ended = tokio::join!(run(world, line), kubelet);
    assert_eq!(world.kube.names(PODS), before, "the pod is left");
    ended
}

fn listing(note: &Value) -> String {
    let archive = Summary {
        uri: URI.to_owned(),
        store: "default/sample".to_owned(),
        restorable_to: Some(ago(60)),
        keys: vec!["age1abc".to_owned()],
        timelines: vec![TimelineSummary {
            name: "first".to_owned(),
            cluster_id: "abc".to_owned(),
            reason: String::new(),
            bases: 1,
            intervals: Vec::new(),
            note: Some(note.to_string()),
            ..TimelineSummary::default()
        }],
        ..Summary::default()
    };
    let listing = Listing {
        archives: vec![archive],
        ..Listing::default()
    };
    format!("a line of progress\n{:#}\n", json!(listing))
}

#[tokio::test]
async fn backups_gives_the_time_of_the_data_and_names_a_deleted_store_only_if_there_was_one() {
    let world = &archiving(json!({})).await;
    let own = world.cluster()["metadata"]["uid"].take();
    for (name, uid) in [("own", own.as_str().unwrap()), ("earlier", "other")] {
        let mut object = json!(backup(name, uid, Some(true)));
        object["status"]["snapshotTime"] = json!("2026-03-01T00:01:07Z");
        world.kube.put(BACKUPS, object);

        let listed = run(world, "backups sample").await.unwrap();
        assert_has(&listed, "2026-03-01T00:01:07Z");
        assert_eq!(listed.contains("deleted"), name == "earlier", "{listed}");
    }
}

#[tokio::test]
async fn status_shows_the_problem_of_an_archiver_that_is_healthy() {
    let world = &archiving(json!({})).await;
    let mut state = current();
    state.problem = Some("the archive cannot be pruned".to_owned());
    report(world, state).await;
    let status = run(world, "status sample").await.unwrap();
    assert_has(&status, "but the archive cannot be pruned");
}

#[tokio::test]
async fn backups_and_status_show_the_archive_the_backups_and_what_is_wrong() {
    let world = &archiving(json!({})).await;
    world
        .kube
        .put(BACKUPS, json!(backup("b", "uid", Some(true))));
    let listed = run(world, "backups sample").await.unwrap();
    for fragment in [
        URI,
        "15m ago",
        "as the operator last recorded",
        "revision 5 in 3s",
        "pvc://",
    ] {
        assert_has(&listed, fragment);
    }
    let behind = State {
        healthy: false,
        problem: Some("AccessDenied".to_owned()),
        ..current()
    };
    report(world, behind).await;
    let status = run(world, "status sample -n default").await.unwrap();
    assert_has(
        &status,
        "ArchiveBehind: AccessDenied; see `kubectl logs sample-archive -n default`",
    );
    assert_has(&status, "Newest point:");
}

#[tokio::test(start_paused = true)]
async fn backups_lists_a_bucket_in_a_pod_and_quotes_its_error() {
    let (world, line) = (
        &World::new(),
        format!("backups --from s3://backups {ACCESS}"),
    );
    let (output, pod) = with_pod(world, &line, &listing(&Value::Null), 0).await;
    for fragment in [URI, "default/sample, stopped", "age1abc"] {
        assert_has(output.as_ref().unwrap(), fragment);
    }
    assert_eq!(pod["spec"]["containers"][0]["args"][2], "s3://backups/");
    assert_eq!(
        pod["spec"]["volumes"][1]["projected"]["sources"][0]["secret"]["name"],
        "s3"
    );
    let (output, _) = with_pod(world, &line, "retrying\nNoSuchBucket\n", 1).await;
    assert_eq!(output.unwrap_err(), "NoSuchBucket");
}

#[tokio::test(start_paused = true)]
async fn a_pod_gets_a_while_to_pull_its_image_again() {
    let line = format!("backups --from s3://backups {ACCESS}");
    for (outage_secs, succeeds) in [(35, true), (120, false)] {
        let world = &World::new();
        let kubelet = async {
            tokio::time::sleep(Duration::from_secs(1)).await;
            let name = &world.kube.names(PODS)[0];
            world.image_is_missing(name);

            tokio::time::sleep(Duration::from_secs(outage_secs)).await;
            if world.kube.get(PODS, name).is_some() {
                let annotations = json!({ LOG_ANNOTATION: listing(&Value::Null) });
                world.kube.change(
                    PODS,
                    name,
                    json!({ "metadata": { "annotations": annotations } }),
                );
                world.container_ends(name, 0, "");
            }
        };

        let (output, ()) = tokio::join!(run(world, &line), kubelet);

        assert_eq!(output.is_ok(), succeeds, "{output:?}");
        assert_has(
            &format!("{output:?}"),
            if succeeds { URI } else { "no such image" },
        );
    }
}

#[tokio::test(start_paused = true)]
async fn the_quotas_of_prefixes_come_back_from_the_archive() {
    let quotas = json!([{ "prefix": "/tenant/", "size": "100Mi" }]);
    let lost = &archiving(json!({})).await;
    lost.edit(json!({ "prefixQuotas": quotas }));
    lost.converge().await;
    let note = serde_json::from_str(&lost.flag(POD, "--note").unwrap()).unwrap();

    let line = format!("restore new --dry-run --from {URI} --at latest {ACCESS}");
    let (output, _) = with_pod(&World::new(), &line, &listing(&note), 0).await;

    let restored: Value = yaml_serde::from_str(&output.unwrap()).unwrap();
    assert_eq!(restored["spec"]["prefixQuotas"], quotas);
}

#[tokio::test(start_paused = true)]
async fn verify_proves_the_archive_with_its_key_and_fails_unless_the_proof_passes() {
    let keys = json!({ "encryption": { "identitySecretRef": { "name": "key" } } });
    let world = &archiving(keys).await;
    let log = |outcome| json!(proof(outcome, ago(0))).to_string();
    let (output, pod) = with_pod(world, "verify sample", &log(Outcome::Passed), 0).await;
    assert_has(
        &output.unwrap(),
        "restored revision 5 in 2.5s; its hash equals that of member 2",
    );
    let args = &pod["spec"]["containers"][0]["args"];
    assert_eq!(args[2], world.flag(POD, "--to").unwrap());
    assert_has(&args.to_string(), "--identity=");
    for (outcome, fragment) in [
        (Outcome::Failed, "failed: the cause"),
        (Outcome::CouldNotRun, "could not run: the cause"),
    ] {
        let (output, _) = with_pod(world, "verify sample", &log(outcome), 1).await;
        assert_has(&output.unwrap_err(), fragment);
    }
}

#[tokio::test(start_paused = true)]
async fn verify_waits_for_the_proof_of_a_backup_that_it_asked_for() {
    let world = &World::running(json!({})).await;
    assert_has(
        &run(world, "verify sample").await.unwrap_err(),
        "no archive and no backup",
    );
    let mut object = json!(backup("b", "uid", Some(true)));
    object["status"]["verified"] = json!({ "time": ago(60), "outcome": "Failed" });
    world.kube.put(BACKUPS, object);
    let operator = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        let object = world.kube.get(BACKUPS, "b").unwrap();
        let request = &object["metadata"]["annotations"]["ballast.dev/verify"];
        let proof = json!({ "outcome": "Passed", "durationSeconds": 4, "request": request });
        let change = json!({ "status": { "verified": proof } });
        world.kube.change(BACKUPS, "b", change);
    };
    let (output, ()) = tokio::join!(run(world, "verify sample"), operator);
    assert_has(&output.unwrap(), "backup b: restored in 4s");
}

#[tokio::test]
async fn a_drill_of_an_archive_gets_a_fixed_time_and_the_key_but_no_archive_of_its_own() {
    let keys = json!({ "encryption": { "identitySecretRef": { "name": "key" } } });
    let world = &archiving(keys).await;
    let earliest = ago(600);
    let spec = restored_spec(world, "--from sample --at 10m-ago").await;
    let (restore, source) = (
        &spec["bootstrap"]["restore"],
        &spec["bootstrap"]["restore"]["archive"],
    );
    let time = source["time"].as_str().unwrap().parse().unwrap();
    assert!((earliest..ago(599)).contains(&time), "{time}");
    assert_eq!(
        (&source["folder"], &source["storage"]["s3"]),
        (&json!(URI), &bucket())
    );
    assert_eq!(restore["identitySecretRef"]["name"], "key");
    assert!(spec["backup"].is_null());
    let spec = restored_spec(world, "--from sample --at revision:7 --with-backups").await;
    assert_eq!(spec["bootstrap"]["restore"]["archive"]["revision"], 7);
    assert!(spec["backup"]["archive"].is_object());
}

#[tokio::test(start_paused = true)]
async fn with_only_the_bucket_left_the_spec_comes_from_the_archive() {
    let world = &World::new();
    let line = format!("restore new --dry-run --from {URI} --at latest {ACCESS}");
    let note = json!({ "spec": { "replicas": 5, "storage": { "size": "9Gi" } } });
    let (output, _) = with_pod(world, &line, &listing(&note), 0).await;
    let spec = yaml_serde::from_str::<Value>(&output.unwrap()).unwrap()["spec"].take();
    assert_eq!(
        (&spec["replicas"], &spec["storage"]["size"]),
        (&json!(5), &json!("9Gi"))
    );
    assert_eq!(spec["bootstrap"]["restore"]["archive"]["folder"], URI);
    let (output, _) = with_pod(world, &line, &listing(&json!("another tool's")), 0).await;
    assert_has(&output.unwrap_err(), "give --size");

    // `--size` changes only the size, and suffices if nothing can be read.
    let line = format!("{line} --size 2Gi");
    let note = json!({ "spec": { "replicas": 5, "storage": { "size": "9Gi" } } });
    for (log, code, replicas) in [(listing(&note), 0, 5), ("AccessDenied".to_owned(), 1, 3)] {
        let (output, _) = with_pod(world, &line, &log, code).await;
        let store: Value = yaml_serde::from_str(&output.unwrap()).unwrap();
        assert_eq!(store["spec"]["replicas"], replicas);
        assert_eq!(store["spec"]["storage"]["size"], "2Gi");
    }
}

#[tokio::test(start_paused = true)]
async fn a_recorded_spec_backs_up_with_the_secrets_that_the_flags_name() {
    let s3 = |name| json!({ "s3": { "bucket": name, "credentialsSecretRef": { "name": "old" } } });
    let backup = json!({
        "storage": s3("elsewhere"),
        "archive": { "storage": s3("backups") },
        "encryption": { "identitySecretRef": { "name": "old" } },
    });
    let note = json!({ "spec": { "storage": { "size": "9Gi" }, "backup": backup } });
    let flags = "--with-backups --identity-secret new";
    let line = format!("restore new --dry-run --from {URI} --at latest {ACCESS} {flags}");
    let (output, _) = with_pod(&World::new(), &line, &listing(&note), 0).await;
    let spec = yaml_serde::from_str::<Value>(&output.unwrap()).unwrap()["spec"].take();
    let (backup, source) = (&spec["backup"], &spec["bootstrap"]["restore"]["archive"]);
    assert_eq!(backup["archive"]["storage"], source["storage"]);
    assert_ne!(backup["archive"]["storage"], s3("backups"));
    assert_eq!(backup["storage"], s3("elsewhere"));
    assert_eq!(backup["encryption"]["identitySecretRef"]["name"], "new");
}

#[tokio::test]
async fn a_mistake_about_an_archive_is_named_and_changes_nothing() {
    let world = &archiving(json!({})).await;
    world.kube.writes();
    for (line, error) in [
        ("restore new --from sample", "give --at latest"),
        (
            "restore new --from typo --at latest",
            "there is no store typo",
        ),
        (
            "restore new --from sample --at 2d-ago",
            "before the oldest point",
        ),
        (
            "restore new --from sample --at 2999-01-01T00:00:00Z",
            "in the future",
        ),
        (
            "restore new --from sample --at latest --region x",
            "need --from URL",
        ),
        ("backups sample --region x", "need --from URL"),
        ("backups --from /tmp/x", "s3://, gs:// or az://"),
        ("backups --from s3://b", "--credentials-secret"),
        ("backups --from az://b --service-account a", "--account"),
        ("backups --from gs://b --service-account a", "--image"),
        ("verify sample --backup typo", "no successful backup typo"),
    ] {
        assert_has(&run(world, line).await.unwrap_err(), error);
    }
    assert!(world.kube.writes().is_empty());
}

#[tokio::test(start_paused = true)]
async fn recover_reads_the_archive_before_anything_is_stopped() {
    const RECOVER: &str = "recover sample --yes --wait=false";
    let world = &archiving(json!({})).await;
    world.store.set_report(None);
    world.settle().await;

    let timeline = |name: &str| TimelineSummary {
        name: name.to_owned(),
        cluster_id: "abc".to_owned(),
        ..TimelineSummary::default()
    };
    let forked = Summary {
        timelines: vec![timeline("one"), timeline("two")],
        ..Summary::default()
    };
    let forked = json!({ "archives": [forked], "backups": [] }).to_string();
    for (log, code, cause) in [
        ("AccessDenied", 1, "AccessDenied"),
        (&forked, 0, "(one, two)"),
    ] {
        let error = with_pod(world, RECOVER, log, code).await.0.unwrap_err();
        assert_has(&error, cause);
        assert_has(&error, "recover sample --ignore-archive -n default`");
        assert!(world.kube.names(RESTORES).is_empty());
    }

    let (result, _) = with_pod(world, RECOVER, &listing(&json!({})), 0).await;
    assert_has(&result.unwrap(), "requested");
}

#[tokio::test(start_paused = true)]
async fn without_a_store_the_pod_adapts_to_the_policies_of_its_namespace() {
    let world = &World::new();
    world.kube.enforce(|pod| {
        let is_allowed = pod["securityContext"]["runAsUser"].is_null()
            && pod["serviceAccountName"] == "store"
            && pod["containers"][0]["resources"]["limits"]["memory"].is_string();
        (!is_allowed).then_some("a policy refuses the pod")
    });

    let line = format!("backups --from s3://backups {ACCESS} --service-account store");
    let (output, _) = with_pod(world, &line, &listing(&Value::Null), 0).await;
    assert_has(&output.unwrap(), URI);
}

#[tokio::test]
async fn a_time_before_a_change_of_the_prefix_leads_to_the_former_archive() {
    let world = &archiving(json!({})).await;
    let moved = State {
        uri: URI.replace("/all/", "/new/"),
        restorable_from: Some(ago(5)),
        ..current()
    };
    report(world, moved).await;
    assert_has(&run(world, "backups sample").await.unwrap(), URI);

    let line = "restore sample --in-place --at 5m-ago --dry-run";
    let advice = format!("--from {URI}");
    assert_has(&run(world, line).await.unwrap_err(), &advice);
    let plan = run(world, &format!("{line} {advice}")).await.unwrap();
    assert!(plan.contains(URI) && !plan.contains("ANOTHER"), "{plan}");
}

#[tokio::test(start_paused = true)]
async fn a_failed_test_of_the_archive_shows_in_the_status_until_a_later_one_passes() {
    let world = &archiving(json!({})).await;
    for (outcome, state) in [
        (Outcome::Failed, "False ProofFailed"),
        (Outcome::CouldNotRun, "False ProofFailed"),
        (Outcome::Passed, "True ProofPassed"),
        (Outcome::Failed, "False ProofFailed"),
    ] {
        let log = json!(proof(outcome, ago(60))).to_string();
        let (output, _) = with_pod(world, "verify sample", &log, 0).await;
        assert_eq!(output.is_ok(), outcome == Outcome::Passed);
        world.settle().await;
        assert_eq!(world.status_and_reason("BackupVerified"), state);
    }

    let mut state = current();
    state.last_passed_proof = Some(ago(5));
    report(world, state).await;
    assert_eq!(world.condition("BackupVerified")["status"], "True");
}
