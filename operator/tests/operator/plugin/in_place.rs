//! Tests `restore --in-place` and `recover`. The test writes the status of their StoreRestores.

use std::time::Duration;

use ballast_archive::report::{Gap, State};
use serde_json::{Value, json};

use super::{assert_has, run};
use crate::archive::{URI, ago, archiving, current, report};
use crate::support::backup;
use crate::support::world::{BACKUPS, CLAIMS, CLUSTERS, PODS, World};

const RESTORES: &str = "apis/ballast.dev/v1alpha1/namespaces/default/storerestores";
const FIRST: &str = "sample-restore-1";
const ROLL_BACK: &str = "restore sample --in-place --at 10m-ago";

fn spec(world: &World) -> Value {
    world.kube.get(RESTORES, FIRST).unwrap()["spec"].take()
}

fn set_status(world: &World, status: &Value) {
    let change = json!({ "status": status });
    world.kube.change(RESTORES, FIRST, change);
}

async fn request(world: &World, line: &str) {
    let line = format!("{line} --yes --wait=false");
    assert_has(&run(world, &line).await.unwrap(), "requested");
}

/// Runs a command, during which the first StoreRestore gets this status.
async fn ending_with(world: &World, line: &str, status: Value) -> Result<String, String> {
    let operator = async {
        tokio::time::sleep(Duration::from_secs(3)).await;
        set_status(world, &status);
    };
    tokio::join!(run(world, line), operator).0
}

/// Three members, of which the last two are on nodes that have stopped reporting.
async fn without_quorum() -> World {
    let world = World::replicated(json!({ "tls": { "mode": "Disabled" } })).await;
    for pod in ["sample-1", "sample-2"] {
        let container = json!({
            "name": "store", "ready": true, "restartCount": 0, "image": "i", "imageID": "i",
        });
        let status = json!({
            "conditions": [{ "type": "Ready", "status": "False" }],
            "containerStatuses": [container],
        });
        let change = json!({ "spec": { "nodeName": "far" }, "status": status });
        world.kube.change(PODS, pod, change);
    }
    let mut status = world.cluster()["status"].take();
    status["leader"].take();
    for member in status["members"].as_array_mut().unwrap() {
        member["ready"] = json!(false);
    }
    for condition in status["conditions"].as_array_mut().unwrap() {
        condition["status"] = json!("False");
    }
    let change = json!({ "status": status });
    world.kube.change(CLUSTERS, "sample", change);
    world
}

#[tokio::test]
async fn the_plan_fixes_an_age_and_says_what_is_lost() {
    let world = &archiving(json!({})).await;
    let earliest = ago(600);
    let printed = run(world, &format!("{ROLL_BACK} --dry-run")).await.unwrap();
    let spec = yaml_serde::from_str::<Value>(&printed).unwrap()["spec"].take();
    let time = spec["source"]["archive"]["time"].as_str().unwrap();
    assert!((earliest..ago(599)).contains(&time.parse().unwrap()));
    assert_eq!(spec["source"]["archive"]["folder"], URI);
    let status = &world.cluster()["status"];
    assert_eq!(spec["replacesClusterID"], status["clusterID"]);
    for fragment in [
        &format!("LOST: every write after {time} (10m ago)"),
        "the scheduler restart",
        "Restart all other controllers",
        "cloud resources are not rolled back",
        "Events fail",
    ] {
        assert_has(&printed, fragment);
    }
    assert!(world.kube.names(RESTORES).is_empty());
}

#[tokio::test]
async fn a_backup_a_file_and_an_old_volume_are_sources() {
    let world = &archiving(json!({})).await;
    let mut other = json!(backup("other", "uid", Some(true)));
    other["spec"]["clusterRef"]["name"] = json!("staging");
    world.kube.put(BACKUPS, other);
    let own = json!(backup("own", "uid", Some(true)));
    world.kube.put(BACKUPS, own);
    let old = json!({
        "name": "old",
        "labels": { "ballast.dev/cluster": "sample" },
        "annotations": { "ballast.dev/retired": ago(60) },
    });
    world.kube.put(CLAIMS, json!({ "metadata": old }));
    for (flags, field, value, warning) in [
        ("--from own", "/backupRef/name", "own", "after revision"),
        ("--from other", "/backupRef/name", "other", "ANOTHER STORE"),
        (
            "--from s3://backups/a/b",
            "/key",
            "a/b",
            "since that backup",
        ),
        ("--from-volume old", "/volume/claimName", "old", "stopped"),
        ("--at latest", "/archive/folder", URI, "newest point"),
    ] {
        let line = format!("restore sample --in-place --dry-run {flags}");
        let printed = run(world, &line).await.unwrap();
        assert_has(&printed, warning);
        let manifest: Value = yaml_serde::from_str(&printed).unwrap();
        assert_eq!(manifest["spec"]["source"].pointer(field).unwrap(), value);
    }
}

#[tokio::test]
async fn a_mistake_about_a_restore_in_place_is_named_and_creates_nothing() {
    let world = &archiving(json!({})).await;
    let stopped = State {
        healthy: false,
        restorable_to: Some(ago(400)),
        gaps: vec![Gap {
            from: ago(800),
            to: ago(700),
        }],
        ..current()
    };
    report(world, stopped).await;
    let refused = async |flags: &str, error: &str| {
        let line = format!("restore sample --in-place --yes --wait=false {flags}");
        assert_has(&run(world, &line).await.unwrap_err(), error);
    };
    for (flags, error) in [
        ("", "give --at POINT"),
        ("--abort", "no restore of sample is in progress"),
        ("--at 2d-ago", "before the oldest point"),
        ("--at 750s-ago", "in a gap"),
        ("--at 1s-ago", "after the archive's newest point"),
        ("--at 2999-01-01T00:00:00Z", "in the future"),
        ("--at latest --region x", "need --from URL"),
        ("--at latest --identity-secret typo", "Secret typo does not"),
        ("--at latest --stopped 7", "no member 7"),
        ("--at latest --stopped 0", "sample-0 runs"),
        ("--from typo", "StoreBackup typo does not exist"),
        ("--from s3://backups/", "one object"),
        ("--from-volume typo", "typo does not exist"),
    ] {
        refused(flags, error).await;
    }
    // The member's claim, and that of the backups.
    for claim in world.kube.names(CLAIMS) {
        refused(&format!("--from-volume {claim}"), "not a former volume").await;
    }
    for (line, error) in [
        ("restore typo --in-place --at latest", "typo does not exist"),
        ("recover sample --yes", "has a quorum"),
    ] {
        assert_has(&run(world, line).await.unwrap_err(), error);
    }
    // Rights are checked before the question.
    world.kube.refuse("/storerestores", 403);
    let error = run(world, ROLL_BACK).await.unwrap_err();
    assert_has(&error, "cannot create StoreRestore");
    world.edit(json!({ "fenced": ["sample-0"] }));
    refused("--at latest", "unfence sample 0").await;
    world.edit(json!({ "paused": true }));
    refused("--at latest", "is paused").await;
    assert!(world.kube.names(RESTORES).is_empty());
}

#[tokio::test(start_paused = true)]
async fn a_repeated_command_follows_its_restore_and_reports_the_loss() {
    let world = &archiving(json!({})).await;
    request(world, ROLL_BACK).await;
    // By now the age means another time.
    let earlier = json!({ "spec": { "source": { "archive": { "time": ago(700) } } } });
    world.kube.change(RESTORES, FIRST, earlier);
    set_status(world, &json!({ "phase": "Preparing", "message": "fills" }));
    let status = run(world, "status sample").await.unwrap();
    assert_has(&status, "StoreRestore sample-restore-1: Preparing: fills");
    let other = "restore sample --in-place --at 5m-ago --yes";
    for line in [other, "recover sample --yes"] {
        let error = run(world, line).await.unwrap_err();
        assert_has(&error, "another source, --at 10m-ago");
    }
    let done = json!({
        "phase": "Done",
        "restored": {
            "source": URI, "revision": 40, "time": "2027-01-05T14:02:00Z",
            "startRevision": 900, "clusterID": "abc", "warnings": ["old passwords"],
        },
        "knownRevision": 55,
        "servedUntil": "2027-01-05T14:12:30Z",
        "oldVolumes": ["old-0"],
    });
    let line = format!("{ROLL_BACK} -n default");
    let output = ending_with(world, &line, done).await.unwrap();
    for fragment in [
        "revision 40 as of 2027-01-05T14:02:00Z",
        "revision 55",
        "10m 30s",
        "old passwords",
        "`kubectl ballast restore sample --in-place --from-volume old-0 -n default`",
    ] {
        assert_has(&output, fragment);
    }
    assert_eq!(world.kube.names(RESTORES), [FIRST]);

    let restored = json!({ "status": { "clusterID": "abc" } });
    world.kube.change(CLUSTERS, "sample", restored);
    let recent = json!({ "metadata": { "creationTimestamp": ago(300) } });
    world.kube.change(RESTORES, FIRST, recent);
    let error = run(world, &format!("{ROLL_BACK} --yes")).await.unwrap_err();
    assert_has(&error, "has done this already");
    assert_eq!(world.kube.names(RESTORES), [FIRST]);
    request(world, &format!("{ROLL_BACK} --again")).await;
    assert_eq!(world.kube.names(RESTORES), [FIRST, "sample-restore-2"]);
}

#[tokio::test(start_paused = true)]
async fn a_failed_restore_fails_the_command_with_its_cause() {
    let world = &archiving(json!({})).await;
    let failed = json!({ "phase": "Failed", "message": "NoSuchKey" });
    let line = format!("{ROLL_BACK} --yes");
    let error = ending_with(world, &line, failed).await.unwrap_err();
    assert_has(&error, "Failed: NoSuchKey\nThe data of sample was not");
}

#[tokio::test(start_paused = true)]
async fn an_abort_is_waited_for_and_is_refused_after_the_switch() {
    let world = &archiving(json!({})).await;
    let abort = "restore sample --in-place --abort";
    request(world, ROLL_BACK).await;
    set_status(world, &json!({ "phase": "Growing", "oldVolumes": ["old"] }));
    assert_has(
        &run(world, abort).await.unwrap_err(),
        "--from-volume old -n default`",
    );
    assert!(spec(world)["abort"].is_null());

    set_status(world, &json!({ "phase": "Stopping" }));
    let output = ending_with(world, abort, json!({ "phase": "Aborted" })).await;
    assert_has(&output.unwrap(), "Aborted");
    assert_eq!(spec(world)["abort"], true);
}

#[tokio::test(start_paused = true)]
async fn recover_names_unreachable_members_and_takes_them_as_stopped_later() {
    let world = &without_quorum().await;
    world.silence_node("far");
    let plan = run(world, "recover sample --stopped 1 --dry-run").await;
    let plan = plan.unwrap();
    assert_has(
        &plan,
        "are stopped: sample-1. That gives up the volume data-sample-1",
    );
    assert!(plan.find("`kubectl taint node far ").unwrap() < plan.find("LOST").unwrap());
    assert_has(
        &plan,
        "sample-2 is on the node far, which looks unreachable",
    );
    assert_eq!(plan.matches("looks unreachable").count(), 1);

    request(world, "recover sample --stopped 1").await;
    assert_eq!(spec(world)["source"], json!({ "survivor": {} }));
    let waits = json!({ "phase": "Stopping", "unreachableMembers": ["sample-2"] });
    set_status(world, &waits);
    let error = run(world, "recover sample --timeout 2s").await.unwrap_err();
    assert_has(
        &error,
        "`kubectl ballast recover sample --stopped sample-2 -n default`",
    );
    assert_has(&error, "two stores accept writes");
    let error = run(world, "recover sample --ignore-archive --yes").await;
    assert_has(&error.unwrap_err(), "recover sample --abort -n default`");

    request(world, "recover sample --stopped sample-2").await;
    let stopped = json!(["sample-1", "sample-2"]);
    assert_eq!(spec(world)["stoppedMembers"], stopped);
    assert_eq!(world.kube.names(RESTORES), [FIRST]);
}

#[tokio::test(start_paused = true)]
async fn a_recovered_store_that_loses_its_quorum_while_it_grows_is_recovered_anew() {
    let world = &without_quorum().await;
    request(world, "recover sample").await;
    set_status(world, &json!({ "phase": "Growing" }));
    request(world, "recover sample").await;
    assert_eq!(world.kube.names(RESTORES), [FIRST]);

    let mut status = world.cluster()["status"].take();
    for condition in status["conditions"].as_array_mut().unwrap() {
        condition["reason"] = json!("QuorumLost");
    }
    let lost = json!({ "status": status });
    world.kube.change(CLUSTERS, "sample", lost);
    request(world, "recover sample").await;
    assert_eq!(world.kube.names(RESTORES), [FIRST, "sample-restore-2"]);
}

#[tokio::test]
async fn the_plan_warns_that_a_url_may_be_of_another_store() {
    let world = &archiving(json!({})).await;
    for (url, warns) in [(URI, false), ("s3://backups/all/default/staging", true)] {
        let plan = run(world, &format!("{ROLL_BACK} --from {url} --dry-run")).await;
        assert_eq!(plan.unwrap().contains("ANOTHER STORE"), warns, "{url}");
    }
}
