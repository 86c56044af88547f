//! Tests the operator's probes, its status writes from stale data, and its uninstall hook.

use ballast_operator::crd::StoreCluster;
use ballast_operator::objects::Objects;
use ballast_operator::{clock, release};
use serde_json::json;
use tower::ServiceExt;

use crate::support::world::{BACKUPS, CLUSTERS, World};
use crate::support::{UID, backup, cluster};

async fn probe(world: &World, path: &str) -> u16 {
    let request = http::Request::get(path).body(String::new()).unwrap();
    let routes = ballast_operator::http::routes(world.ctx.clone());
    routes.oneshot(request).await.unwrap().status().as_u16()
}

#[tokio::test]
async fn the_operator_is_ready_while_its_api_server_answers() {
    let world = World::new();
    assert_eq!(probe(&world, "/readyz").await, 200);
    world.kube.refuse("/version", 500);
    assert_eq!(probe(&world, "/readyz").await, 503);
}

#[tokio::test]
async fn the_operator_is_unhealthy_when_its_passes_have_stopped() {
    let world = World::running(json!({})).await;
    assert_eq!(probe(&world, "/healthz").await, 200);
    world
        .ctx
        .memory
        .begin_pass(&cluster(), clock::now().0.as_second() - 3600);
    assert_eq!(probe(&world, "/healthz").await, 503);
}

#[tokio::test]
async fn a_leader_that_wakes_up_late_cannot_write_its_old_status() {
    let world = World::new();
    world.apply(json!({}));
    world.settle().await;
    let read: StoreCluster = serde_json::from_value(world.cluster()).unwrap();
    world.kubelet_starts();
    world.settle().await;
    let objects = Objects {
        client: &world.ctx.client,
        namespace: "default",
    };
    let late =
        objects.write_status::<StoreCluster>(&read.metadata, json!(null), json!(read.status));
    assert!(late.await.unwrap_err().is_stale());
    assert_eq!(world.status_and_reason("Ready"), "True StoreReady");
}

#[tokio::test]
async fn status_fields_of_a_newer_release_are_kept() {
    let world = World::running(json!({})).await;
    world
        .kube
        .change(CLUSTERS, "sample", json!({ "status": { "epoch": 2 } }));
    world.store.set_report(None);
    world.settle().await;
    assert_eq!(world.status_and_reason("Ready"), "Unknown StoreUnreachable");
    assert_eq!(world.cluster()["status"]["epoch"], 2);
}

#[tokio::test]
async fn deletions_need_no_operator_after_the_uninstall_hook() {
    let world = World::running(json!({ "storage": { "whenDeleted": "Delete" } })).await;
    world.kube.put(BACKUPS, json!(backup("b", UID, Some(true))));
    world.settle_backup("b").await;
    world.edit(json!({ "storage": { "whenDeleted": "Retain" } }));
    release::release(&world.ctx.client, &[Some("default")])
        .await
        .unwrap();
    for (kind, name) in [(CLUSTERS, "sample"), (BACKUPS, "b")] {
        world.kube.delete(kind, name);
        assert!(world.kube.names(kind).is_empty(), "{kind}");
    }
    assert!(!world.volume_is_owned());
}
