//! Tests spec edits on a running store: no mistake may stop the store or its reconciliation.

use serde_json::{Value, json};

use crate::support::fake_store::StoreReport;
use crate::support::report;
use crate::support::world::{CLAIMS, PODS, World};

const DATA: &str = "data-sample-0";

fn quota_mib(world: &World) -> i64 {
    let bytes = world.flag("sample-0", "--quota-backend-bytes").unwrap();
    bytes.parse::<i64>().unwrap() >> 20
}

fn requested(world: &World, claim: &str) -> Value {
    world.kube.get(CLAIMS, claim).unwrap()["spec"]["resources"]["requests"]["storage"].clone()
}

fn set_capacity(world: &World, size: &str) {
    let status = json!({ "status": { "phase": "Bound", "capacity": { "storage": size } } });
    world.kube.change(CLAIMS, DATA, status);
}

#[tokio::test]
async fn a_mistake_in_the_spec_is_reported_and_the_store_is_still_managed() {
    for (mistake, reason, fragment) in [
        (
            json!({ "backup": { "schedule": "0 24 * * *" } }),
            "InvalidSpec",
            "0-23",
        ),
        (
            json!({ "backup": { "schedule": "@daily", "timeZone": "Oslo" } }),
            "InvalidSpec",
            "Europe/Oslo",
        ),
        (
            json!({ "quota": "4Gi" }),
            "InvalidSpec",
            "smaller than the volume",
        ),
        (json!({ "quota": "512m" }), "InvalidSpec", "at least 1 MiB"),
        (
            json!({ "compaction": { "mode": "Revision", "retention": "1h" } }),
            "InvalidSpec",
            "invalid in mode",
        ),
        (
            json!({ "fenced": ["0"] }),
            "InvalidSpec",
            "such as sample-0",
        ),
    ] {
        let world = World::running(json!({})).await;
        let pod = world.pod("sample-0");
        world.edit(mistake.clone());
        world.settle().await;
        assert_eq!(
            world.status_and_reason("Degraded"),
            format!("True {reason}")
        );
        assert!(world.message().contains(fragment), "{}", world.message());
        assert_eq!(
            world.status_and_reason("BackupReady") == "False InvalidSchedule",
            mistake["backup"].is_object()
        );
        assert_eq!(world.pod("sample-0"), pod, "{mistake}");

        world.kube.force_delete(PODS, "sample-0");
        world.settle().await;
        assert_eq!(
            world.status_and_reason("Ready"),
            "False PodStarting",
            "{mistake}"
        );
        assert_eq!(quota_mib(&world), 1024, "{mistake}");
    }
}

#[tokio::test]
async fn the_default_quota_is_lowered_to_fit_a_small_volume() {
    let world = World::running(json!({ "quota": null, "storage": { "size": "2Gi" } })).await;
    assert_eq!(quota_mib(&world), 1228);
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
    assert_eq!(world.status_and_reason("Progressing"), "False UpToDate");
}

#[tokio::test]
async fn a_full_disk_is_grown_while_the_store_crashes() {
    let world = World::running(json!({})).await;
    world.container_ends("sample-0", 1, "no space left on device");
    world.store.set_report(None);
    world.edit(json!({ "storage": { "size": "8Gi" } }));
    world.settle().await;
    assert_eq!(world.status_and_reason("Degraded"), "True PodFailing");
    assert_eq!(requested(&world, DATA), "8Gi");
}

#[tokio::test]
async fn the_quota_rises_only_when_the_volume_has_grown() {
    let world = World::running(json!({})).await;
    set_capacity(&world, "4Gi");
    let pod = world.pod("sample-0");
    world.edit(json!({ "storage": { "size": "20Gi" }, "quota": "16Gi" }));
    world.settle().await;
    assert_eq!(
        world.status_and_reason("Progressing"),
        "True VolumeResizing"
    );
    assert_eq!(world.pod("sample-0"), pod);
    set_capacity(&world, "20Gi");
    world.settle().await;
    assert_eq!(quota_mib(&world), 16 << 10);
}

#[tokio::test]
async fn claims_grow_with_the_spec_and_are_never_asked_to_shrink() {
    let world = World::running(json!({})).await;
    let by_hand = json!({ "spec": { "resources": { "requests": { "storage": "50Gi" } } } });
    world.kube.change(CLAIMS, DATA, by_hand);
    world.edit(json!({
        "storage": { "size": "8Gi", "whenDeleted": "Retain" },
        "backup": { "storage": { "pvc": { "size": "9Gi" } } },
    }));
    world.settle().await;
    assert_eq!(requested(&world, DATA), "50Gi");
    assert_eq!(requested(&world, "sample-backup"), "9Gi");
    assert!(!world.volume_is_owned());
}

#[tokio::test]
async fn a_refusal_stays_in_the_conditions_while_other_work_goes_on() {
    let world = World::running(json!({})).await;
    world.kube.refuse(DATA, 403);
    world.edit(json!({ "storage": { "size": "8Gi" } }));
    world.store.set_report(Some(StoreReport {
        db_size_in_use: 20 << 20,
        ..report()
    }));
    for _ in 0..5 {
        world.pass().await.unwrap();
        assert_eq!(
            world.status_and_reason("Degraded"),
            "True UpdateVolumeRefused"
        );
        assert_eq!(world.status_and_reason("Ready"), "True StoreReady");
    }
    assert_eq!(world.store.calls(), ["defragment"]);

    world.kube.allow_all();
    world.edit(json!({ "storage": { "size": "9Gi" } }));
    world.pass().await.unwrap();
    assert_eq!(
        world.status_and_reason("Degraded"),
        "False AsExpected",
        "an edit resets the backoff"
    );
}

#[tokio::test]
async fn the_pod_stays_until_the_new_image_has_run() {
    let world = World::running(json!({ "backup": null })).await;
    let pod = world.pod("sample-0");
    world.edit(json!({ "version": "9.9.9" }));
    world.settle().await;
    world.image_is_missing("sample-check");
    world.settle().await;
    assert_eq!(
        world.status_and_reason("Degraded"),
        "True UpdateCheckFailed"
    );
    assert!(world.message().contains("no such image"));

    world.edit(json!({ "version": "0.7.0" }));
    world.settle().await;
    assert_eq!(
        world.status_and_reason("Progressing"),
        "True CheckingUpdate"
    );
    assert_eq!(
        world.pod("sample-0")["metadata"]["uid"],
        pod["metadata"]["uid"]
    );
    world.container_ends("sample-check", 0, "");
    world.settle().await;
    assert_eq!(
        world.pod("sample-0")["spec"]["containers"][0]["image"],
        "ballast:0.7.0"
    );
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
}

#[tokio::test]
async fn the_pod_stays_if_kubernetes_would_refuse_its_successor() {
    let world = World::running(json!({})).await;
    let pod = world.pod("sample-0");
    world.kube.refuse("/pods", 403);
    world.edit(json!({ "priorityClassName": "missing" }));
    world.settle().await;
    assert_eq!(
        world.status_and_reason("Degraded"),
        "True CheckUpdateRefused"
    );
    assert_eq!(world.pod("sample-0"), pod);
}

#[tokio::test]
async fn a_pull_secret_replaces_only_a_pod_that_cannot_get_its_image() {
    let world = World::running(json!({})).await;
    let pod = world.pod("sample-0");
    world.edit(json!({ "imagePullSecrets": [{ "name": "key" }], "tolerations": [] }));
    world.settle().await;
    assert_eq!(world.pod("sample-0"), pod);
    assert_eq!(world.status_and_reason("Progressing"), "False UpToDate");
    world.image_is_missing("sample-0");
    world.settle().await;
    assert_eq!(
        world.pod("sample-0")["spec"]["imagePullSecrets"][0]["name"],
        "key"
    );
}
