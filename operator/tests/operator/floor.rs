//! Tests which evidence makes a store older than the floor, and what a spec may ask for.
//!
//! `released/jump.rs` has the objects that older operators really made.

use ballast_operator::cluster::version::FLOOR;
use ballast_operator::crd::StoreRestore;
use serde_json::json;

use crate::in_place::from_bucket;
use crate::support::fake_kube::LOG_ANNOTATION;
use crate::support::report;
use crate::support::world::{CLAIMS, CLUSTERS, PODS, RESTORES, World};

const DIGEST: &str = "ballast@sha256:00";

impl World {
    fn is_managed(&self) -> bool {
        self.condition("Unmanaged").is_null()
    }

    /// A store of one member, whose image has an older release although its name does not say so.
    async fn older_by_digest() -> Self {
        let world = Self::replicated(json!({ "replicas": 1, "image": DIGEST })).await;
        world.store.state().release = Some("0.5.0".to_owned());
        world.settle().await;
        world
    }
}

#[tokio::test]
async fn a_member_that_has_reported_an_older_release_stays_older_while_it_is_silent() {
    let world = World::older_by_digest().await;
    let pods = world.pod_uids();
    assert_eq!(world.status_and_reason("Unmanaged"), "True OlderRelease");
    let metrics = world.ctx.metrics.render();
    assert!(metrics.contains(r#"cluster_unmanaged{name="sample",namespace="default"} 1"#));

    world.store.set_report(None);
    world.container_ends("sample-0", 1, "");
    world.edit(json!({ "image": "ballast:0.7.0" }));
    world.settle().await;
    assert!(!world.is_managed());
    assert_eq!(world.pod_uids(), pods);
}

#[tokio::test]
async fn an_older_store_wakes_under_the_same_name_of_its_image() {
    let world = World::older_by_digest().await;
    world.edit(json!({ "replicas": 0 }));
    world.settle().await;

    world.store.set_report(None);
    world.edit(json!({ "replicas": 1 }));
    world.settle().await;
    assert!(world.is_managed());
    assert_eq!(world.kube.names(PODS), ["sample-0"]);
}

#[tokio::test]
async fn a_store_of_which_nothing_is_known_is_not_older() {
    let world = World::replicated(json!({ "replicas": 1, "image": DIGEST })).await;
    world.store.set_report(None);
    (world.kube).change(CLUSTERS, "sample", json!({ "status": null }));

    world.settle().await;
    assert!(world.is_managed());
}

#[tokio::test]
async fn what_the_members_have_reported_counts_before_a_tag_that_looks_older() {
    const MISLEADING: &str = "platform/store:0.3";
    let world = World::replicated(json!({ "replicas": 1 })).await;
    let mut pod = world.pod("sample-0");
    pod["spec"]["containers"][0]["image"] = json!(MISLEADING);
    world.kube.put(PODS, pod);
    let status = json!({ "image": MISLEADING, "stableInputs": { "image": MISLEADING } });
    let change = json!({ "spec": { "image": MISLEADING }, "status": status });
    world.kube.change(CLUSTERS, "sample", change);

    for (report, replicas) in [(Some(report()), 1), (None, 1), (None, 0), (None, 1)] {
        world.store.set_report(report);
        world.edit(json!({ "replicas": replicas }));
        world.settle().await;
        assert!(world.is_managed(), "{}", world.message());
    }
    assert_eq!(world.status_and_reason("Degraded"), "False AsExpected");
}

#[tokio::test]
async fn a_new_store_of_an_older_release_is_not_created() {
    let world = World::new();
    world.apply(json!({ "version": "0.5.0" }));
    world.settle().await;

    assert_eq!(world.status_and_reason("Degraded"), "True OlderRelease");
    assert!(world.message().contains("the spec asks for release 0.5.0"));
    assert!(world.kube.names(PODS).is_empty() && world.kube.names(CLAIMS).is_empty());
}

#[tokio::test]
async fn an_image_whose_check_shows_an_older_release_is_not_rolled_out() {
    let world = World::replicated(json!({ "replicas": 1 })).await;
    let pod = world.pod("sample-0");
    world.edit(json!({ "image": DIGEST, "update": { "allowAnyVersion": true } }));
    world.settle().await;

    let log = json!({ "annotations": { LOG_ANNOTATION: "Ballast Version: 0.5.0" } });
    (world.kube).change(PODS, "sample-check", json!({ "metadata": log }));
    world.converge().await;
    assert_eq!(
        world.status_and_reason("Degraded"),
        "True UpdateCheckFailed"
    );
    assert_eq!(
        world.pod("sample-0")["metadata"]["uid"],
        pod["metadata"]["uid"]
    );
}

#[tokio::test]
async fn a_restore_in_place_does_not_wait_for_an_older_store_to_be_upgraded() {
    let world = World::older_by_digest().await;
    world.ask_for(from_bucket()).await;

    let pass = world.reconcile::<StoreRestore>(RESTORES, "back");
    pass.await.unwrap();
    assert_eq!(world.request()["phase"], "Rejected");
}

#[test]
fn the_chart_and_the_manual_of_the_crds_name_the_same_floor() {
    let check = include_str!("../../../charts/ballast-operator/templates/older-stores.yaml");
    assert!(check.contains(&format!("$floor := \"{FLOOR}\"")));

    let fields = include_str!("../../../docs/reference/crds.md");
    assert!(fields.contains(&format!("refuses a release before {FLOOR}")));
}
