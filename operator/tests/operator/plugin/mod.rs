//! Tests `kubectl ballast` against the in-memory API server, with and without the operator.

mod archive;
mod clients;
mod erase;
mod fleet;
mod history;
mod in_place;
mod live;
mod moves;
mod proxy;
mod sides;
mod undelete;

use std::path::Path;
use std::process::Command;
use std::time::Duration;

use ballast_plugin::Cli;
use clap::Parser;
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::support::backup;
use crate::support::printed::{assert_commands_have_namespace, assert_commands_parse};
use crate::support::world::{BACKUPS, CLAIMS, CLUSTERS, PODS, World};

/// The command's output or its error, while the operator does nothing.
async fn run(world: &World, line: &str) -> Result<String, String> {
    run_with(world, Path::new("/nonexistent/kubectl"), line).await
}

async fn run_with(world: &World, kubectl: &Path, line: &str) -> Result<String, String> {
    let cli = Cli::try_parse_from(
        ["kubectl-ballast"]
            .into_iter()
            .chain(line.split_whitespace()),
    )
    .unwrap();
    let mut out = Vec::new();
    _ = cli
        .run(&world.kube.client(), kubectl, &mut out)
        .await
        .map_err(|error| error.to_string())
        .inspect_err(|error| assert_commands_have_namespace(error))
        .inspect_err(|error| assert_commands_parse(error))?;

    let output = String::from_utf8(out).unwrap();
    assert_commands_parse(&output);
    assert_commands_have_namespace(&output);
    Ok(output)
}

/// A new folder in which this script is the program `kubectl`.
fn folder_with_kubectl(script: &str) -> TempDir {
    let folder = TempDir::new().unwrap();
    std::fs::write(folder.path().join("script"), script).unwrap();

    // A file that this process had open for writing could be "busy" when it is run.
    let mut install = Command::new("install");
    let install = install.args(["script", "kubectl"]).current_dir(&folder);
    assert!(install.status().unwrap().success());
    folder
}

/// The command's output. The operator starts late, so a command that does not wait has no effect.
async fn carry_out(world: &World, line: &str) -> String {
    let operator = Box::pin(async {
        loop {
            tokio::time::sleep(Duration::from_secs(3)).await;
            world.converge().await;
        }
    });
    let line = format!("{line} --timeout=30s");
    tokio::select! {
        output = run(world, &line) => output.unwrap(),
        never = operator => never,
    }
}

#[track_caller]
fn assert_has(text: &str, fragment: &str) {
    assert!(text.contains(fragment), "no {fragment:?} in {text}");
}

#[tokio::test(start_paused = true)]
async fn member_commands_return_when_the_operator_has_carried_them_out() {
    let world = &World::replicated(json!({})).await;
    assert_eq!(
        carry_out(world, "move-leader sample 2").await,
        "sample-2 is the leader\n"
    );
    assert_eq!(world.cluster()["status"]["leader"], "sample-2");

    let before = world.pod_uids();
    carry_out(world, "restart sample sample-1").await;
    let kept: Vec<_> = world
        .pod_uids()
        .iter()
        .map(|uid| before.contains(uid))
        .collect();
    assert_eq!(kept, [true, false, true]);

    carry_out(world, "fence sample 1").await;
    assert_eq!(world.kube.names(PODS), ["sample-0", "sample-2"]);
    assert_has(&run(world, "members sample").await.unwrap(), "Fenced");
    carry_out(world, "unfence sample 1").await;
    assert_eq!(world.kube.names(PODS).len(), 3);

    let members = carry_out(world, "defrag sample -o yaml").await;
    assert_eq!(members.matches("lastDefragmentationTime").count(), 3);

    let before = world.member_ids();
    carry_out(world, "replace sample 0").await;
    assert_eq!(
        world
            .member_ids()
            .iter()
            .filter(|id| !before.contains(id))
            .count(),
        1
    );
}

#[tokio::test(start_paused = true)]
async fn a_mistake_is_named_and_changes_nothing() {
    let world = &World::running(json!({ "backup": null })).await;
    world
        .kube
        .put(BACKUPS, json!(backup("bad", "uid", Some(false))));
    world.kube.writes();
    for (line, error) in [
        (
            "status sample -n other",
            "does not exist in namespace other",
        ),
        ("restart sample 0 7", "no member 7; its members: sample-0"),
        ("fence sample x", "no member x"),
        ("move-leader sample", "no ready follower"),
        ("backup sample", "set spec.backup"),
        ("restore new --from typo", "StoreBackup typo does not exist"),
        ("restore new --from ./x.db", "upload a local file"),
        ("restore new --from bad", "backup bad failed"),
        ("restore new --from s3://b/k", "give --size"),
        ("restore new --from s3://b/ --size 1Gi", "one object"),
        ("restore new --from bad --yes", "need --in-place"),
        (
            "restore new --from s3://b/k --size 1Gi",
            "--credentials-secret",
        ),
    ] {
        assert_has(&run(world, line).await.unwrap_err(), error);
    }
    assert!(world.kube.writes().is_empty());
    assert_has(
        &run(world, "restart sample --timeout 3s").await.unwrap_err(),
        "timed out after 3s",
    );
    assert_eq!(
        run(world, "restart sample --wait=false").await.unwrap(),
        "requested\n"
    );
}

#[tokio::test]
async fn status_names_the_cause_and_the_command_for_a_stopped_operator_and_a_failed_backup() {
    let world = &World::running(json!({})).await;
    let deploy = |replicas: i32| {
        let labels = json!({ "app.kubernetes.io/name": "ballast-operator" });
        world.kube.put(
            "apis/apps/v1/deployments",
            json!({
                "metadata": { "name": "op", "namespace": "system", "labels": labels },
                "spec": { "replicas": replicas },
                "status": { "readyReplicas": replicas },
            }),
        );
    };
    let status = async || run(world, "status sample -n default").await.unwrap();
    assert_has(&status().await, "OperatorNotFound");
    deploy(0);
    assert_has(
        &status().await,
        "`kubectl scale deployment op --replicas=1 -n system`",
    );
    deploy(1);
    assert!(!status().await.contains("Problems"));

    let uid = world.cluster()["metadata"]["uid"].take();
    world.kube.put(
        BACKUPS,
        json!(backup("b", uid.as_str().unwrap(), Some(false))),
    );
    world.settle().await;
    assert_has(
        &status().await,
        "set by the test; see `kubectl describe stb b -n default`",
    );
    world.edit(json!({ "quota": "2Gi" }));
    assert_has(&status().await, "SpecNotObserved");
}

#[tokio::test]
async fn restore_copies_the_spec_but_not_what_stops_a_store() {
    let world = &World::new();
    world.apply(json!({ "replicas": 0, "paused": true, "fenced": ["sample-0"], "future": 1 }));
    world
        .kube
        .put(BACKUPS, json!(backup("b", "uid", Some(true))));
    let printed = run(world, "restore new --from b --dry-run").await.unwrap();
    assert_eq!(world.kube.names(CLUSTERS), ["sample"]);
    run(world, "restore new --from b --wait=false")
        .await
        .unwrap();
    let spec = &world.kube.get(CLUSTERS, "new").unwrap()["spec"];
    assert_eq!(
        yaml_serde::from_str::<Value>(&printed).unwrap()["spec"],
        *spec
    );
    assert_eq!(spec["bootstrap"]["restore"]["backupRef"]["name"], "b");
    let fields = ["replicas", "future", "paused", "fenced"].map(|field| &spec[field]);
    assert_eq!(json!(fields), json!([3, 1, null, null]));
    assert_has(
        &run(world, "restore sample --from b").await.unwrap_err(),
        "needs a new name",
    );
}

#[tokio::test]
async fn restore_refuses_a_field_that_the_api_server_would_drop() {
    let world = &World::new();
    world.apply(json!({ "future": 1 }));
    world
        .kube
        .put(BACKUPS, json!(backup("b", "uid", Some(true))));
    world.kube.lack_field("/spec/future");

    let result = run(world, "restore new --from b --wait=false").await;

    assert_has(&result.unwrap_err(), "spec.future");
}

#[tokio::test]
async fn a_creation_that_the_client_repeats_makes_one_object_and_succeeds() {
    let world = &World::running(json!({})).await;
    world.kube.repeat_creations();

    run(world, "backup sample --wait=false").await.unwrap();
    let [name] = &world.kube.names(BACKUPS)[..] else {
        panic!("there is not exactly one backup");
    };
    assert_has(name, "sample-manual-");

    let again = run(world, &format!("backup sample --name {name} --wait=false")).await;
    assert_has(&again.unwrap_err(), "already exists");
    let restore = format!("restore new --from {name} --wait=false");
    run(world, &restore).await.unwrap();
}

/// The spec of the store that `restore` would create.
async fn restored_spec(world: &World, flags: &str) -> Value {
    let printed = run(world, &format!("restore new --dry-run {flags}")).await;
    yaml_serde::from_str::<Value>(&printed.unwrap()).unwrap()["spec"].take()
}

#[tokio::test]
async fn a_copy_is_deleted_with_its_volumes_only_if_its_original_would_be() {
    for (is_retained, copied) in [("True", Value::Null), ("False", json!("Delete"))] {
        let world = &World::new();
        world.apply(json!({ "storage": { "whenDeleted": "Delete" } }));
        let conditions = json!([{ "type": "Retained", "status": is_retained }]);
        let status = json!({ "status": { "conditions": conditions } });
        world.kube.change(CLUSTERS, "sample", status);
        world
            .kube
            .put(BACKUPS, json!(backup("b", "uid", Some(true))));

        let spec = restored_spec(world, "--from b").await;

        assert_eq!(spec["storage"]["whenDeleted"], copied);
    }
}

#[tokio::test]
async fn a_copy_of_a_store_that_is_closed_by_default_is_closed() {
    let world = &World::new();
    world.apply(json!({}));
    world
        .kube
        .put(BACKUPS, json!(backup("b", "uid", Some(true))));
    assert!(restored_spec(world, "--from b").await["auth"].is_null());

    let status = json!({ "status": { "closedByDefault": true } });
    world.kube.change(CLUSTERS, "sample", status);
    let spec = restored_spec(world, "--from b").await;
    assert_eq!(spec["auth"]["mode"], "Enabled");
}

fn bucket(secret: &str) -> Value {
    let secret = json!({ "name": secret });
    json!({ "bucket": "b", "endpoint": "http://s3.test", "credentialsSecretRef": secret })
}

#[tokio::test]
async fn a_drill_shares_neither_the_bucket_nor_the_claim_of_the_real_backups() {
    for (storage, shared) in [
        (json!({ "pvc": null, "s3": bucket("s3") }), true),
        (json!({ "pvc": { "size": null, "claimName": "all" } }), true),
        (json!({ "pvc": { "size": "1Gi" } }), false),
    ] {
        let world = &World::new();
        world.apply(json!({ "backup": { "schedule": "@hourly", "storage": storage } }));
        world
            .kube
            .put(BACKUPS, json!(backup("b", "uid", Some(true))));
        assert_eq!(
            restored_spec(world, "--from b").await["backup"].is_null(),
            shared
        );
        let replacement = restored_spec(world, "--from b --with-backups").await;
        assert_eq!(replacement["backup"], world.cluster()["spec"]["backup"]);
    }
}

#[tokio::test]
async fn a_drill_reads_with_the_current_secret_and_has_a_backups_room() {
    let world = &World::new();
    let room = |size| json!({ "limits": { "ephemeral-storage": size } });
    world.apply(json!({
        "resources": room("256Mi"),
        "backup": { "resources": room("8Gi"), "storage": { "pvc": null, "s3": bucket("new") } },
    }));
    for (recorded, source) in [
        ("new", json!({ "backupRef": { "name": "new" } })),
        ("old", json!({ "s3": bucket("new"), "key": "k" })),
    ] {
        let mut object = json!(backup(recorded, "uid", Some(true)));
        object["status"]["artifact"] =
            json!({ "uri": "s3://b/k", "s3": bucket(recorded), "key": "k" });
        world.kube.put(BACKUPS, object);
        let spec = restored_spec(world, &format!("--from {recorded}")).await;
        assert_eq!(spec["bootstrap"]["restore"], source);
        assert_eq!(spec["resources"], room("8Gi"));
    }
}

#[tokio::test]
async fn a_store_without_a_model_gets_a_quota_that_leaves_room_to_defragment() {
    let flags = "--from s3://b/k --size 8Gi --credentials-secret s3 --proxy http://proxy.test";
    let spec = restored_spec(&World::new(), flags).await;
    assert_eq!(spec["quota"], "45%");
    assert_eq!(
        spec["bootstrap"]["restore"]["s3"]["proxy"]["url"],
        "http://proxy.test"
    );
}

#[tokio::test]
async fn a_report_has_the_objects_of_the_store_and_no_credentials() {
    let world =
        &World::running(json!({ "metadata": { "annotations": { "vault": "hunter2" } } })).await;
    world.edit(json!({ "options": { "auth-token": "hunter2" } }));
    let sidecar = json!({
        "name": "sidecar",
        "env": [{ "name": "KEY", "value": "hunter2" }],
        "command": ["sh", "-c", "A=1 login --password hunter2"],
        "args": ["--password", "hunter2", "--api-token=hunter2"],
    });
    world.kube.change(
        PODS,
        "sample-0",
        json!({ "spec": { "initContainers": [sidecar] } }),
    );
    let report = run(world, "report sample").await.unwrap();
    assert!(!report.contains("hunter2"), "{report}");
    for kept in [
        "--api-token=REDACTED",
        "--name=sample-0",
        "kind: PersistentVolumeClaim",
    ] {
        assert_has(&report, kept);
    }
}

#[tokio::test(start_paused = true)]
async fn a_replacement_that_waits_for_a_placement_is_withdrawn_at_its_timeout() {
    let world = &World::running(json!({})).await;
    world.edit(json!({ "nodeSelector": { "pool": "mistyped" } }));
    world.settle().await;

    let error = run(world, "replace sample 0 --timeout 2s")
        .await
        .unwrap_err();
    assert_has(&error, "sample-0 is not replaced, and keeps its volume");
    let claim = world.kube.get(CLAIMS, "data-sample-0").unwrap();
    assert!(claim["metadata"]["annotations"]["ballast.dev/replace"].is_null());
}
