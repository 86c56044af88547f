//! Tests the pods of a store under admission policies, and with the settings that those demand.

use serde_json::{Value, json};

use crate::archive;
use crate::support::world::{PODS, World};

const DUPLICATE: &str = r#".ports: duplicate entries for key [containerPort=2379,protocol="TCP"]"#;

fn server_side_apply(pod: &Value) -> Option<&'static str> {
    let ports = pod["containers"][0]["ports"].as_array()?.iter();
    (ports.filter(|port| port["containerPort"] == 2379).count() > 1).then_some(DUPLICATE)
}

fn port(world: &World, pod: &str, name: &str) -> Value {
    let pod = world.pod(pod);
    let mut ports = pod["spec"]["containers"][0]["ports"]
        .as_array()
        .unwrap()
        .iter();
    ports.find(|port| port["name"] == name).unwrap()["containerPort"].clone()
}

#[tokio::test]
async fn a_port_gets_two_names_only_where_admission_allows_it() {
    let world = World::running(json!({})).await;
    assert_eq!(port(&world, "sample-0", "client"), 2379);

    world.kube.enforce(server_side_apply);
    world.edit(json!({ "quota": "600Mi" }));
    world.converge().await;
    world.assert_up_to_date();
    assert_eq!(port(&world, "sample-0", "member-0"), 2379);
    assert_eq!(port(&world, "sample-0", "client"), 2382);
    let urls = world.flag("sample-0", "--listen-client-urls").unwrap();
    assert_eq!(urls, "http://0.0.0.0:2379,http://0.0.0.0:2382");
}

#[tokio::test]
async fn all_pods_get_the_settings_but_the_bucket_keeps_its_account() {
    let mut spec = archive::spec(json!({}));
    spec["serviceAccountName"] = json!("store");
    spec["schedulerName"] = json!("packer");
    spec["runtimeClassName"] = json!("sandboxed");
    let world = archive::single(spec).await;
    let account = |pod| world.pod(pod)["spec"]["serviceAccountName"].clone();

    let set_bucket = async |s3: Value| {
        world.edit(json!({ "backup": { "archive": { "storage": { "s3": s3 } } } }));
        world.kube.force_delete(PODS, archive::POD);
        world.settle().await;
    };
    set_bucket(json!({ "serviceAccountName": null, "credentialsSecretRef": { "name": "s3" } }))
        .await;
    assert_eq!(account(archive::POD), "store");

    set_bucket(json!({ "serviceAccountName": "bucket" })).await;
    assert_eq!(account(archive::POD), "bucket");
    assert_eq!(account("sample-0"), "store");
    for pod in world.kube.names(PODS) {
        let spec = &world.pod(&pod)["spec"];
        assert_eq!(spec["schedulerName"], "packer", "{pod}");
        assert_eq!(spec["runtimeClassName"], "sandboxed", "{pod}");
    }
}

#[tokio::test]
async fn the_archive_records_what_a_pod_needs_to_be_admitted() {
    let mut spec = archive::spec(json!({}));
    spec["security"] = json!({ "user": "Platform" });
    spec["tolerations"] = json!([{ "key": "stores" }]);
    spec["serviceAccountName"] = json!("store");
    let world = archive::single(spec).await;

    let note: Value = world.flag(archive::POD, "--note").unwrap().parse().unwrap();
    assert_eq!(note["spec"]["security"]["user"], "Platform");
    assert_eq!(note["spec"]["tolerations"][0]["key"], "stores");
    assert_eq!(note["spec"]["serviceAccountName"], "store");
}

#[tokio::test]
async fn a_pod_that_a_new_policy_cannot_read_is_named_and_holds_up_no_check() {
    let world = World::running(json!({})).await;
    world.kube.refuse_with("/pods/sample-0", 422, DUPLICATE);

    let metadata = json!({ "labels": { "team": "a" } });
    world.edit(json!({ "metadata": metadata, "options": { "max-txn-ops": "256" } }));
    world.settle().await;
    assert!(world.kube.get(PODS, "sample-check").is_some());
    assert!(
        world
            .message()
            .contains("`kubectl delete pod sample-0 -n default`"),
        "{}",
        world.message()
    );
}

#[tokio::test]
async fn a_scheduler_that_does_not_run_is_named() {
    let world = World::new();
    world.apply(json!({ "schedulerName": "packer" }));
    world.settle().await;
    world.never_starts("sample-0", 60);
    world.settle().await;
    world.assert_degraded("Overdue", &["the scheduler packer"]);
}
